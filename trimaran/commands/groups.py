"""Groups: their members, requests to join, and roles.

`cli/main.py` calls the function of the command that the user gave.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Annotated, Literal

from cyclopts import App, Parameter

from cluster.api.types import Done, GroupAnswer
from peer.home.account import Account
from state_machine.hints import command_line
from trimaran.common_options import DEFAULTS, CommonOptions
from trimaran.connections import signed_in
from trimaran.errors import usage_error
from trimaran.formatting import format_count
from trimaran.output import Output

from .arguments import GroupName, UserName, Yes
from .links.fallback import fallback, serve
from .questions import confirm

app = App(name="group", help="Create, join and manage groups.")


@app.command
async def create(group: GroupName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """Create a group. You become its owner."""
    await _write(
        common,
        ("create", group),
        lambda account, key: account.trackers.create_group(group, key=key),
        f"The group {group} is created. You are its owner.",
    )


@app.command(name="list")
async def list_groups(*, common: CommonOptions = DEFAULTS) -> None:
    """List all groups, with your role in each."""
    async with signed_in(common) as account:
        groups = (await account.trackers.list_groups()).groups
    out = Output.of(common)
    rows = [
        (group.name, group.owner, group.members, group.role or ("asked to join" if group.requested else "-"))
        for group in groups
    ]
    out.answer(
        groups,
        lambda: out.table(
            ("GROUP", "OWNER", "MEMBERS", "YOUR ROLE"),
            rows,
            empty=f"There are no groups yet. To create one: {command_line('group create', 'GROUP')}",
        ),
    )


@app.command
async def show(group: GroupName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """Show a group. Its members are shown only to members."""
    await _show(common, group, lambda account: account.trackers.show_group(group))


@app.command
async def members(group: GroupName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """List the members of a group in the order in which they joined (members)."""
    await _show(common, group, lambda account: account.trackers.list_members(group))


@app.command
async def join(group: GroupName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """Ask to join a group. An admin accepts or rejects the request."""
    await _write(
        common,
        ("join", group),
        lambda account, key: account.trackers.request_join(group, key=key),
        f"You asked to join {group}. An admin has to accept.",
    )


@app.command
async def withdraw(group: GroupName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """Withdraw your request to join a group."""
    await _write(
        common,
        ("withdraw", group),
        lambda account, key: account.trackers.delete_join_request(group, account.user, key=key),
        f"Your request to join {group} is withdrawn.",
    )


@app.command
async def leave(group: GroupName, /, *, yes: Yes = False, common: CommonOptions = DEFAULTS) -> None:
    """Leave a group.

    If you are the owner, the member who has been admin for longest becomes the owner, or the member who joined first
    if there is no admin. If you are the last member, the group is deleted.
    """
    confirm(
        f"Only an admin can let you in again, and a group without members is deleted. Leave {group}?", yes=yes
    )
    await _write(
        common,
        ("leave", group),
        lambda account, key: account.trackers.remove_member(group, account.user, key=key),
        f"You left {group}.",
    )


@app.command
async def requests(group: GroupName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """List the users who ask to join (admins)."""
    async with signed_in(common) as account:
        requests = (await account.trackers.list_join_requests(group)).requests
    out = Output.of(common)
    out.answer(
        requests,
        lambda: out.table(
            ("USER", "ASKED AT"),
            [(request.user, request.requested_at) for request in requests],
            empty=f"Nobody asks to join {group}.",
        ),
    )


@app.command
async def accept(group: GroupName, user: UserName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """Accept a user's request to join (admins)."""
    await _write(
        common,
        ("accept", group, user),
        lambda account, key: account.trackers.put_member(group, user, "accept", key=key),
        f"{user} is a member of {group}.",
    )


@app.command
async def reject(
    group: GroupName,
    user: UserName | None = None,
    /,
    *,
    every: Annotated[bool, Parameter(name="--all", negative="", help="Reject all requests.")] = False,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Reject a user's request to join, or all requests (admins). A rejected user can ask again after a day."""
    if every == (user is not None):
        raise usage_error("Name one user, or reject all requests with --all.", "Nothing was done.")
    if user is None:
        await _write(
            common,
            ("reject-all", group),
            lambda account, key: account.trackers.reject_all_requests(group, key=key),
            f"All requests to join {group} are rejected.",
        )
        return
    await _write(
        common,
        ("reject", group, user),
        lambda account, key: account.trackers.delete_join_request(group, user, key=key),
        f"{user}'s request to join {group} is rejected.",
    )


@app.command
async def kick(group: GroupName, user: UserName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """Remove a member from a group (admins). The other members' peers stop sending to that user at once."""
    async with signed_in(common) as account:
        if user == account.user:
            raise usage_error(
                "You cannot remove yourself. Nothing was changed.",
                f"To leave the group: {command_line('group leave', group)}",
            )
        done = await account.write(
            ("kick", group, user), lambda key: account.trackers.remove_member(group, user, key=key)
        )
    out = Output.of(common)
    out.answer({"revision": done.revision}, f"{user} is no longer a member of {group}.")
    if done.links_ended:
        links = format_count(done.links_ended, "link")
        out.note(
            f"{links} to {group} can no longer be used. To make a new one: {command_line('invite', group)}"
        )


@app.command
async def promote(group: GroupName, user: UserName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """Make a member an admin (owner)."""
    await _write(
        common,
        ("promote", group, user),
        lambda account, key: account.trackers.put_member(group, user, "promote", key=key),
        f"{user} is an admin of {group}.",
    )


@app.command
async def demote(group: GroupName, user: UserName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """Make an admin a plain member (owner)."""
    await _write(
        common,
        ("demote", group, user),
        lambda account, key: account.trackers.put_member(group, user, "demote", key=key),
        f"{user} is a plain member of {group}.",
    )


@app.command
async def transfer(
    group: GroupName, user: UserName, /, *, yes: Yes = False, common: CommonOptions = DEFAULTS
) -> None:
    """Make another member the owner of a group (owner). You become an admin."""
    confirm(f"Only {user} can give it back. Make {user} the owner of {group}?", yes=yes)
    await _write(
        common,
        ("transfer", group, user),
        lambda account, key: account.trackers.put_member(group, user, "transfer", key=key),
        f"{user} is the owner of {group}.",
    )


@app.command
async def delete(group: GroupName, /, *, yes: Yes = False, common: CommonOptions = DEFAULTS) -> None:
    """Delete a group with its list of files (owner). Downloaded copies stay on the members' machines."""
    confirm(f"Delete the group {group} for all members, with its list of files?", yes=yes)
    await _write(
        common,
        ("delete", group),
        lambda account, key: account.trackers.delete_group(group, key=key),
        f"The group {group} is deleted.",
    )


@app.command
async def links(
    group: GroupName,
    allowed: Annotated[
        Literal["on", "off"] | None, Parameter(name="on|off", help="Without it, show what is set.")
    ] = None,
    /,
    *,
    yes: Yes = False,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Let the members give files of a group to people outside it, or end all their guest links (owner).

    It is off until you allow it. A member makes a guest link with `trimaran link GROUP/NAME`.
    """
    if allowed is None:
        async with signed_in(common) as account:
            answer = await account.trackers.list_revocations(group)
        is_on = answer.guest_links
        Output.of(common).answer(
            {"guest_links": is_on}, f"Guest links to {group} are {'on' if is_on else 'off'}."
        )
        return
    is_on = allowed == "on"
    if not is_on:
        confirm(f"End all guest links to {group} for good?", yes=yes)
    await _write(
        common,
        ("guest-links", group, allowed),
        lambda account, key: account.trackers.allow_guest_links(group, is_on, key=key),
        f"Members of {group} may make guest links: {command_line('link', f'{group}/NAME')}"
        if is_on
        else f"All guest links to {group} have ended, and no new ones can be made.",
    )


@app.command
async def log(group: GroupName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """List all changes of members and roles, with their time and the user who made them (admins)."""
    async with signed_in(common) as account:
        entries = (await account.trackers.group_log(group)).entries
    out = Output.of(common)
    out.answer(
        entries,
        lambda: out.table(
            ("REVISION", "TIME", "BY", "ACTION", "USER"),
            [(entry.revision, entry.at, entry.actor, entry.action, entry.subject) for entry in entries],
            empty="The log is empty.",
        ),
    )


@app.command
async def quarantine(
    group: GroupName,
    /,
    *,
    lift: Annotated[str, Parameter(metavar="PEER", help="Let this peer serve again (admins).")] = "",
    common: CommonOptions = DEFAULTS,
) -> None:
    """List the peers in quarantine, or let one serve again (admins).

    A peer is in quarantine when several members have received wrong pieces from it. It then gets and sends nothing in this group.
    """
    if lift:
        await _write(
            common,
            ("quarantine", group, lift),
            lambda account, key: account.trackers.lift_quarantine(group, lift, key=key),
            f"{lift} may serve again.",
        )
        return
    async with signed_in(common) as account:
        peers = (await account.trackers.list_quarantine(group)).peers
    out = Output.of(common)
    out.answer(
        peers,
        lambda: out.table(
            ("PEER", "USER", "REPORTED BY"),
            [(peer.peer_id, peer.user, ", ".join(peer.witnesses)) for peer in peers],
            empty="No peer is in quarantine.",
        ),
    )


async def _write(
    common: CommonOptions,
    action: tuple[str, ...],
    call: Callable[[Account, str], Awaitable[Done]],
    message: str,
) -> None:
    """Change a group: `call` gets the account and the idempotency key of `action`. Then print `message`."""
    async with signed_in(common) as account:
        done = await account.write(action, lambda key: call(account, key))
    Output.of(common).answer({"revision": done.revision}, message)


async def _show(common: CommonOptions, group: str, call: Callable[[Account], Awaitable[GroupAnswer]]) -> None:
    async with signed_in(common) as account:
        answer = await call(account)
    out = Output.of(common)
    document = {
        "name": answer.name,
        "owner": answer.owner,
        "members": answer.members,
        "role": answer.role,
        "member_count": answer.member_count,
    }
    out.answer(
        document,
        lambda: out.table(
            ("MEMBER", "ROLE", "SINCE"),
            [(member.user, member.role, member.since) for member in answer.members],
            empty=f"The owner of {group} is {answer.owner}, and it has {format_count(answer.member_count, 'member')}. "
            "Only members can see the list of members.",
        ),
    )


app.command(fallback)
app.command(serve)
