"""The users of the cluster, for its operators. `cluster.py` adds these commands as `cluster users`."""

from __future__ import annotations

from typing import Annotated

from cyclopts import App, Parameter

from cluster.api.group_links import DeviceLink, hash_of, new_secret, pin_of
from cluster.api.types import RecoveryBody
from cluster.client.link_addresses import addresses_for_link
from peer.home.device_links import check_device_link_seconds
from trimaran.formatting import format_time
from trimaran.hints import command_line
from trimaran.values import parse_time
from trimaran_cli.commands.arguments import OperatorFolder, UserName, Yes
from trimaran_cli.commands.questions import confirm
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.operator_access import operator_client
from trimaran_cli.output import Output

app = App(name="users", help="See the users of the cluster, disable or delete them, and let them in again.")


@app.command(name="list")
async def list_(*, operator: OperatorFolder = "", common: CommonOptions = DEFAULTS) -> None:
    """List all users."""
    async with operator_client(common, operator) as client:
        users = (await client.list_users()).users
    rows = [
        (
            user.user,
            format_time(user.registered_at),
            "DISABLED" if user.disabled else "enabled",
            len(user.groups),
            sum(user.peers.values()),
        )
        for user in users
    ]
    heads = ("USER", "REGISTERED", "STATE", "GROUPS", "RUNNING PEERS")
    Output.of(common).answer_table(users, heads, rows, empty="The cluster has no users.")


@app.command
async def show(user: UserName, /, *, operator: OperatorFolder = "", common: CommonOptions = DEFAULTS) -> None:
    """Show a user with groups and peers."""
    async with operator_client(common, operator) as client:
        shown = (await client.show_user(user)).user
    out = Output.of(common)
    out.answer(
        shown,
        lambda: out.lines(
            f"{shown.user} registered on {format_time(shown.registered_at)}, and is {'DISABLED' if shown.disabled else 'enabled'}.",
            *(f"group {group}: {role}" for group, role in shown.groups.items()),
            *(
                f"peer {peer_id}: {'runs' if runs else 'does not run'}"
                for peer_id, runs in shown.peers.items()
            ),
        ),
    )


@app.command
async def export(
    user: UserName, /, *, operator: OperatorFolder = "", common: CommonOptions = DEFAULTS
) -> None:
    """Print what the cluster stores about a user, as JSON: groups, peers, addresses, shared files and log entries.

    It has no password hash, and nothing from groups that the user has left.
    """
    async with operator_client(common, operator) as client:
        exported = await client.export_user(user)
    Output(json=True, quiet=common.quiet).answer(exported, "")


@app.command
async def link(
    user: UserName,
    /,
    *,
    valid: Annotated[
        str, Parameter(name="--for", metavar="TIME", help="How long it can be used; at most a day.")
    ] = "1d",
    operator: OperatorFolder = "",
    yes: Yes = False,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Make a link with which a user who has lost the only computer signs in on a new one.

    The password of the user ends at once, and all computers of the user are locked out. Groups and files stay.
    """
    seconds, secret = parse_time(valid, "--for"), new_secret()
    check_device_link_seconds(seconds)
    confirm(f"End the password of {user}, and lock out all computers of {user}?", yes=yes)
    async with operator_client(common, operator) as client:
        tracker, *others = await addresses_for_link(client)
        made = DeviceLink(tracker, user, secret, pin_of(await client.show_ca()), tuple(others))
        done = await client.recover_user(
            user, RecoveryBody(secret_hash=hash_of(secret), valid_seconds=seconds)
        )
    out = Output.of(common)
    out.answer(
        {"link": str(made), "user": user, "expires_at": done.expires_at},
        lambda: out.lines(
            f"All computers of {user} are locked out. This link works once, until {format_time(done.expires_at)}:",
            "",
            f"  {made}",
            "",
            f"Who uses it is signed in as {user}, so make sure that it is {user} who has asked you.",
            f"{user} types on the new computer: {command_line('join')}",
        ),
    )


@app.command
async def disable(
    user: UserName, /, *, operator: OperatorFolder = "", common: CommonOptions = DEFAULTS
) -> None:
    """Keep a user from signing in, and end all sessions and transfers of the user at once.

    The user stays in all groups. To undo it: `trimaran cluster users enable USER`
    """
    async with operator_client(common, operator) as client:
        done = await client.disable_user(user)
    Output.of(common).answer(
        {"revision": done.revision}, f"{user} is disabled. All sessions and transfers of {user} have ended."
    )


@app.command
async def enable(
    user: UserName, /, *, operator: OperatorFolder = "", common: CommonOptions = DEFAULTS
) -> None:
    """Let a disabled user sign in again."""
    async with operator_client(common, operator) as client:
        done = await client.enable_user(user)
    Output.of(common).answer({"revision": done.revision}, f"{user} can sign in again.")


@app.command
async def delete(
    user: UserName, /, *, operator: OperatorFolder = "", yes: Yes = False, common: CommonOptions = DEFAULTS
) -> None:
    """Delete a user for good, and end all sessions and transfers of the user at once.

    A group that the user owns goes to its next admin, and without admins to its oldest member. A group without other
    members is deleted. Files that the user shared stay in the groups, with the user's name, which also stays in the
    groups' logs. Nobody can register the name again.
    """
    confirm(f"Delete the user {user} for good?", yes=yes)
    async with operator_client(common, operator) as client:
        done = await client.delete_user(user)
    Output.of(common).answer(
        {"revision": done.revision},
        f"{user} is deleted. The name stays reserved, and still appears on shared files, in audit logs and in snapshots.",
    )
