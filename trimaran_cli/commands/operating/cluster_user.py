from __future__ import annotations

from cyclopts import App

from cluster.api.invite_links import hash_secret
from cluster.client.link_addresses import new_invite_link
from trimaran.formatting import format_names, format_time
from trimaran.hints import command_line
from trimaran.values import parse_time
from trimaran_cli.commands.common.arguments import Duration, OperatorFolder, PasswordFromStdin, UserName, Yes
from trimaran_cli.commands.common.passwords import new_password
from trimaran_cli.commands.common.prompts import confirm
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.operator_access import operator_client

app = App(name="user", help="List, disable and delete the users of the cluster, and reset their credentials.")


@app.command(name="list")
async def list_users(
    name: UserName | None = None, /, *, operator: OperatorFolder = "", common: CommonOptions = DEFAULTS
) -> None:
    """List all users, or one.

    With a name, `--json` exports the user's groups, devices, addresses, shared files and audit log entries. The export
    has no password hash, and nothing from groups that the user has left.

    For example:

        trimaran cluster user list
        trimaran cluster user list ben --json
    """
    async with operator_client(common, operator) as client:
        exported = await client.export_user(name) if name else None
        users = [exported.user] if exported else (await client.list_users()).users
    rows = [
        (
            user.user,
            format_time(user.registered_at),
            "DISABLED" if user.disabled else "enabled",
            f"{sum(user.peers.values())} of {len(user.peers)}",
            format_time(user.newest_device_at) if user.newest_device_at else "-",
            format_names([f"{group} ({role})" for group, role in user.groups.items()]) or "-",
        )
        for user in users
    ]
    heads = ("USER", "REGISTERED", "STATE", "DEVICES ONLINE", "NEWEST DEVICE", "GROUPS")
    common.output.result_table(exported or users, heads, rows, empty="The cluster has no users.")


@app.command
async def disable(
    user: UserName, /, *, operator: OperatorFolder = "", common: CommonOptions = DEFAULTS
) -> None:
    """Block a user from logging in, and stop all of the user's logins and transfers. The user stays in all groups.

    For example:

        trimaran cluster user disable ben
    """
    async with operator_client(common, operator) as client:
        done = await client.disable_user(user)
    common.output.result(
        {"revision": done.revision}, f"Disabled {user}, and stopped all logins and transfers."
    )


@app.command
async def enable(
    user: UserName, /, *, operator: OperatorFolder = "", common: CommonOptions = DEFAULTS
) -> None:
    """Let a disabled user log in again.

    For example:

        trimaran cluster user enable ben
    """
    async with operator_client(common, operator) as client:
        done = await client.enable_user(user)
    common.output.result({"revision": done.revision}, f"{user} can log in again.")


@app.command
async def delete(
    user: UserName, /, *, operator: OperatorFolder = "", yes: Yes = False, common: CommonOptions = DEFAULTS
) -> None:
    """Permanently delete a user, and stop all of the user's logins and transfers.

    A group that the user owns passes to its longest-serving admin, or else member, and is deleted if it has no other
    members. The user's files stay in their groups. The name can never be registered again.

    For example:

        trimaran cluster user delete ben
    """
    confirm(f"Permanently delete the user {user}?", yes=yes)
    async with operator_client(common, operator) as client:
        done = await client.delete_user(user)
    common.output.result(
        {"revision": done.revision},
        f"{user} is deleted. The name stays reserved, and still appears on shared files, in audit logs and in snapshots.",
    )


@app.command
async def reset(
    user: UserName,
    /,
    *,
    expires: Duration = "1d",
    set_password: bool = False,
    password_stdin: PasswordFromStdin = False,
    operator: OperatorFolder = "",
    yes: Yes = False,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Restore the access of a user who lost their password or their only device. Groups and files are unaffected.

    The user's password and logins are revoked, which locks out all of their devices. The command prints a device invite
    with which the user logs in again. With `--set-password`, it instead prompts for a new password, or reads it from
    TRIMARAN_NEW_PASSWORD. `--password-stdin` implies `--set-password`.

    For example:

        trimaran cluster user reset ben
        trimaran cluster user reset ben --set-password

    Args:
        expires: The invite's lifetime; at most a day (1d).
        set_password: Set a new password instead of creating an invite.
    """
    out = common.output
    seconds = parse_time(expires, "--expires")
    confirm(f"Revoke the password of {user}, and lock out all of their devices?", yes=yes)
    password = new_password(password_stdin) if set_password or password_stdin else None
    async with operator_client(common, operator) as client:
        if password is not None:
            done = await client.reset_password(user, password)
            out.result({"revision": done.revision}, f"{user} must log in again with the new password.")
            return
        link = await new_invite_link(client, "device", user)
        expires_at = (await client.recover_user(user, hash_secret(link.secret), seconds)).invite.expires_at
    assert expires_at is not None, "a device invite always expires"
    out.result(
        {"link": str(link), "user": user, "expires_at": expires_at},
        [
            f"All devices of {user} are locked out. This invite works once, until {format_time(expires_at)}:",
            "",
            f"  {link}",
            "",
            f"Anyone who uses it is logged in as {user}, so verify who asked for it.",
            f"On the new device, {user} runs: {command_line('join')}",
        ],
    )
