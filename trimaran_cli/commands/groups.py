"""Groups: their members, requests to join, and roles."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import Annotated, Literal, TypeVar

from cyclopts import App, Parameter

from trimaran.errors import TrimaranError, usage_error
from trimaran.formatting import format_count, format_names, format_parameters, format_period, format_time
from trimaran.hints import command_line
from trimaran.reports import Group, GroupInfo, UnawarePeers
from trimaran.values import parse_time
from trimaran.verbs.groups import Groups
from trimaran_cli.client import CommandClient, show_each_cluster
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.output import Output

from .arguments import GroupName, UserName, Yes
from .keys import ending_keys, foresee
from .questions import confirm

R = TypeVar("R")
app = App(name="group", help="Create, join and manage groups.")


@app.command
def create(group: GroupName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """Create a group. You become its owner."""
    Output.of(common).answer(
        _call(common, lambda groups: groups.create(group)),
        f"The group {group} is created. You are its owner.",
    )


@app.command(name="list")
def list_groups(*, common: CommonOptions = DEFAULTS) -> int:
    """List all groups, with your role in each."""
    out = Output.of(common)

    def show(groups: list[Group]) -> None:
        out.table(
            ("GROUP", "OWNER", "MEMBERS", "YOUR ROLE"),
            [
                (
                    each.name,
                    each.owner,
                    each.members,
                    each.role or ("asked to join" if each.requested else "-"),
                )
                for each in groups
            ],
            empty=f"There are no groups yet. To create one: {command_line('group create', 'GROUP')}",
        )

    return show_each_cluster(common, out, lambda client: client.groups.list(), show)


@app.command
def show(group: GroupName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """Show a group. Its members are shown only to members."""
    _print_group(Output.of(common), _call(common, lambda groups: groups.show(group)))


@app.command
def members(group: GroupName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """List the members of a group in the order in which they joined (members)."""
    _print_group(Output.of(common), _call(common, lambda groups: groups.members(group)))


@app.command
def join(group: GroupName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """Ask to join a group. An admin accepts or rejects the request."""
    Output.of(common).answer(
        _call(common, lambda groups: groups.join(group)),
        f"You asked to join {group}. An admin has to accept.",
    )


@app.command
def withdraw(group: GroupName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """Withdraw your request to join a group."""
    Output.of(common).answer(
        _call(common, lambda groups: groups.withdraw(group)), f"Your request to join {group} is withdrawn."
    )


@app.command
def leave(group: GroupName, /, *, yes: Yes = False, common: CommonOptions = DEFAULTS) -> None:
    """Leave a group.

    If you are the owner, the member who has been admin for longest becomes the owner, or the member who joined first
    if there is no admin. Readers come last. If you are the last member, the group is deleted.
    """
    out = Output.of(common)
    with CommandClient(common) as client:
        ending = foresee(out, lambda: client.groups.consequences(group, "leave"), yes=yes)
        question = (
            f"Only an admin can let you in again, and a group without members is deleted. Leave {group}?"
        )
        with ending_keys(out, ending.keys, yes=yes, question=question):
            out.answer(client.groups.leave(group), f"You left {group}.")


@app.command
def requests(group: GroupName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """List the users who ask to join (admins)."""
    requests = _call(common, lambda groups: groups.requests(group))
    rows = [(request.user, request.role, format_time(request.requested_at)) for request in requests]
    Output.of(common).answer_table(
        requests, ("USER", "ROLE", "ASKED AT"), rows, empty=f"Nobody asks to join {group}."
    )


@app.command
def accept(
    group: GroupName,
    user: UserName,
    role: Annotated[Literal["member", "reader"], Parameter(help="The role to grant.")] = "member",
    /,
    *,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Accept a user's request to join, as a member or a reader (admins)."""
    Output.of(common).answer(
        _call(common, lambda groups: groups.accept(group, user, role)), f"{user} is a {role} of {group}."
    )


@app.command
def reject(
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
    out = Output.of(common)
    if user is None:
        out.answer(
            _call(common, lambda groups: groups.reject_all(group)),
            f"All requests to join {group} are rejected.",
        )
    else:
        out.answer(
            _call(common, lambda groups: groups.reject(group, user)),
            f"{user}'s request to join {group} is rejected.",
        )


def note_unaware_peers(out: Output, unaware: UnawarePeers | None, removed: str) -> None:
    if unaware is None:
        out.note("The trackers did not say which peers have not heard of it yet.")
    elif unaware.peers and unaware.until:
        names = format_names([f"{peer.user} ({peer.peer_id[:12]})" for peer in unaware.peers], shown=10)
        out.note(
            f"These peers have not heard of it: {names}. Until they reach a tracker they may send files to {removed}, "
            f"at the longest until {format_time(unaware.until)}."
        )


@app.command
def kick(group: GroupName, user: UserName, /, *, yes: Yes = False, common: CommonOptions = DEFAULTS) -> None:
    """Remove a member from a group (admins). The other members' running peers stop sending to that user at once.

    It names the peers that have not confirmed this. They stop when they reach a tracker, at the latest after the group's
    offline time. The member's access keys end; if computers run with them, it asks first. So it does if the member has
    the last copy of a file.
    """
    out, unaware = Output.of(common), None
    with CommandClient(common) as client:
        ending = foresee(out, lambda: client.groups.consequences(group, "kick", user), yes=yes)
        with ending_keys(out, ending.keys, yes=yes, question=f"Remove {user}?" if ending.last_copies else ""):
            done = client.groups.kick(group, user)
        with suppress(TrimaranError):  # the member is removed anyway
            unaware = client.groups.unaware_peers(group, user)
    out.answer({"revision": done.revision, "unaware": unaware}, f"{user} is no longer a member of {group}.")
    note_unaware_peers(out, unaware, user)
    if done.links_ended:
        links = format_count(done.links_ended, "link")
        out.note(
            f"{links} to {group} can no longer be used. To make a new one: {command_line('invite', group)}"
        )


@app.command
def promote(group: GroupName, user: UserName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """Make a member an admin (owner)."""
    Output.of(common).answer(
        _call(common, lambda groups: groups.promote(group, user)), f"{user} is an admin of {group}."
    )


@app.command
def demote(
    group: GroupName, user: UserName, /, *, yes: Yes = False, common: CommonOptions = DEFAULTS
) -> None:
    """Make an admin a plain member (owner).

    The admin's invites and access keys are revoked, and the replicas that the admin accepted must be accepted again.
    If devices use the keys, the command asks first.
    """
    out = Output.of(common)
    with CommandClient(common) as client:
        ending = foresee(out, lambda: client.groups.consequences(group, "demote", user), yes=yes)
        with ending_keys(out, ending.keys, yes=yes):
            out.answer(client.groups.demote(group, user), f"{user} is a plain member of {group}.")


@app.command(name="role")
def set_role(
    group: GroupName,
    user: UserName,
    role: Annotated[Literal["member", "reader"], Parameter(help="The new role.")],
    /,
    *,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Make a plain member a reader, or a reader a plain member (admins).

    A reader downloads and passes pieces on, and changes nothing. A reader's copies do not count, and its keepers end.
    The links that make members end, too, so that the reader cannot come back with one.
    """
    out, links = Output.of(common), ""
    with CommandClient(common) as client:
        if role == "reader":
            ending = foresee(out, lambda: client.groups.consequences(group, "reader", user), yes=True)
            links = " Earlier links that make members do not count any more." * bool(ending.links)
        out.answer(client.groups.set_role(group, user, role), f"{user} is a {role} of {group}.{links}")


@app.command
def transfer(
    group: GroupName, user: UserName, /, *, yes: Yes = False, common: CommonOptions = DEFAULTS
) -> None:
    """Make another member the owner of a group (owner). You become an admin."""
    confirm(f"Only {user} can give it back. Make {user} the owner of {group}?", yes=yes)
    Output.of(common).answer(
        _call(common, lambda groups: groups.transfer(group, user)), f"{user} is the owner of {group}."
    )


@app.command
def delete(group: GroupName, /, *, yes: Yes = False, common: CommonOptions = DEFAULTS) -> None:
    """Delete a group with its list of files (owner). Downloaded copies stay on the members' computers."""
    out, question = Output.of(common), f"Delete the group {group} for all members, with its list of files?"
    with CommandClient(common) as client:
        ending = foresee(out, lambda: client.groups.consequences(group, "delete"), yes=yes)
        with ending_keys(out, ending.keys, yes=yes, question=question):
            out.answer(client.groups.delete(group), f"The group {group} is deleted.")


@app.command
def links(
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

    It is off until you allow it. A member makes a guest link with `trimaran link create GROUP/NAME`.
    """
    out = Output.of(common)
    if allowed is None:
        is_on = _call(common, lambda groups: groups.settings(group)).guest_links
        out.answer({"guest_links": is_on}, f"Guest links to {group} are {'on' if is_on else 'off'}.")
        return
    if allowed == "off":
        confirm(f"End all guest links to {group} for good?", yes=yes)
    out.answer(
        _call(common, lambda groups: groups.allow_guest_links(group, allowed == "on")),
        f"Members of {group} may make guest links: {command_line('link create', f'{group}/NAME')}"
        if allowed == "on"
        else f"All guest links to {group} have ended, and no new ones can be made.",
    )


@app.command
def log(group: GroupName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """List all changes of members and roles, with their time and the user who made them (admins)."""
    entries = _call(common, lambda groups: groups.log(group))
    rows = [
        (
            entry.revision,
            format_time(entry.at),
            entry.actor,
            entry.action,
            format_parameters(entry.parameters),
        )
        for entry in entries
    ]
    Output.of(common).answer_table(
        entries, ("REVISION", "TIME", "BY", "ACTION", "DETAILS"), rows, empty="The log is empty."
    )


@app.command
def quarantine(
    group: GroupName,
    /,
    *,
    lift: Annotated[str, Parameter(metavar="PEER", help="Let this peer serve again (admins).")] = "",
    common: CommonOptions = DEFAULTS,
) -> None:
    """List the peers in quarantine, or let one serve again (admins).

    A peer is in quarantine when several members have received wrong pieces from it. It then gets and sends nothing in this group.
    """
    out = Output.of(common)
    if lift:
        out.answer(
            _call(common, lambda groups: groups.lift_quarantine(group, lift)), f"{lift} may serve again."
        )
        return
    peers = _call(common, lambda groups: groups.quarantine(group))
    rows = [(peer.peer_id, peer.user, ", ".join(peer.witnesses)) for peer in peers]
    out.answer_table(peers, ("PEER", "USER", "REPORTED BY"), rows, empty="No peer is in quarantine.")


@app.command
def copies(
    group: GroupName,
    count: Annotated[int | None, Parameter(name="NUMBER", help="Without it, show what is set.")] = None,
    /,
    *,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Set how many keepers should hold each version (admins).

    The default is 2. While the group has fewer keepers, all of them hold it.
    """
    with CommandClient(common) as client:
        if count is not None:
            client.replicas.set(group, count)
        listed = client.replicas.list(group)
    text = f"{format_count(listed.copies, 'keeper')} should hold each version in {group}."
    if listed.wanted < listed.copies:
        text += f" It has {listed.wanted} now."
    Output.of(common).answer({"copies": listed.copies, "wanted": listed.wanted}, text)


@app.command
def editors(
    group: GroupName,
    who: Annotated[
        Literal["all", "sharers"] | None, Parameter(name="all|sharers", help="Without it, show what is set.")
    ] = None,
    /,
    *,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Let all members replace the files of a group, or only those who shared them (owner).

    Admins always may. Who replaces a file does not get the right to remove or rename it.
    """
    with CommandClient(common) as client:
        if who is not None:
            client.groups.set_editors(group, who)
        who = client.groups.settings(group).editors
    Output.of(common).answer(
        {"editors": who},
        f"All members of {group} may replace its files."
        if who == "all"
        else f"A file of {group} may be replaced by the member who shared it, and by admins.",
    )


@app.command
def offline(
    group: GroupName,
    time: Annotated[str | None, Parameter(help="From 1m to 3d. Without it, show what is set.")] = None,
    /,
    *,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Choose how long members get files from each other while no tracker answers (owner).

    It is three days in a cluster that `trimaran start` made, and usually 30 minutes in others. For as long, a peer that
    has not heard of a removal may send to the removed member. A shorter time does not shorten the tokens that exist.
    """
    with CommandClient(common) as client:
        if time is not None:
            client.groups.set_offline_time(group, parse_time(time, "a group"))
        seconds = client.groups.settings(group).offline_seconds
    Output.of(common).answer(
        {"offline_seconds": seconds},
        f"While no tracker answers, the members of {group} get files from each other for {format_period(seconds)}.",
    )


def _call(common: CommonOptions, call: Callable[[Groups], R]) -> R:
    with CommandClient(common) as client:
        return call(client.groups)


def _print_group(out: Output, group: GroupInfo) -> None:
    out.answer_table(
        group,
        ("MEMBER", "ROLE", "SINCE"),
        [(member.user, member.role, format_time(member.since)) for member in group.members],
        empty=f"The owner of {group.name} is {group.owner}, and it has {format_count(group.member_count, 'member')}. "
        "Only members can see the list of members.",
    )
