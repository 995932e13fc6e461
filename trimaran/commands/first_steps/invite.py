"""Links to a group: making, listing and revoking them. `cli/main.py` calls the function."""

from __future__ import annotations

import sys
from datetime import datetime
from typing import TYPE_CHECKING, Annotated

from cyclopts import Parameter

from cluster.api.types import INVITE_SECONDS
from state_machine.hints import command_line
from trimaran.commands.arguments import OperatorFolder, check_name, check_not_empty
from trimaran.common_options import DEFAULTS, CommonOptions
from trimaran.connections import signed_in
from trimaran.errors import usage_error
from trimaran.formatting import format_count
from trimaran.output import Output
from trimaran.values import parse_time

from .more_trackers import invite_tracker, list_tracker_links, revoke_tracker_link

if TYPE_CHECKING:
    from peer.home.account import Account
    from peer.home.invitations import NewLink


async def invite(
    group: Annotated[str, Parameter(help="The group's name.")] = "",
    /,
    *,
    uses: Annotated[int, Parameter(metavar="N", help="How many people can use it (1).")] = 1,
    valid: Annotated[
        str | None,
        Parameter(
            name="--for",
            metavar="TIME",
            help="How long it can be used, like 12h or 7d (7d; 1h with --tracker).",
        ),
    ] = None,
    ask: Annotated[
        bool | None,
        Parameter(
            negative="--no-ask",
            help="Whoever uses it only asks to join, and an admin accepts. The default for more than one person.",
        ),
    ] = None,
    list_links: Annotated[
        bool, Parameter(name="--list", help="List the links that can still be used.")
    ] = False,
    revoke: Annotated[
        str | None,
        Parameter(metavar="ID", help="End a link; `all` ends every one.", validator=check_not_empty),
    ] = None,
    tracker: Annotated[
        bool,
        Parameter(
            negative="", help="Make a link that gives another machine a tracker. Use it without a GROUP."
        ),
    ] = False,
    operator: OperatorFolder = "",
    common: CommonOptions = DEFAULTS,
) -> None:
    """Make a link with which another person can enter a group (admins).

    The other person needs Trimaran, and types `trimaran join`. The link is as good as a key to the group: send it only
    to the person it is for. Removing a member also ends all links that can still be used.

    With `--tracker`, the link is for another machine, which then has a tracker too. With three trackers, any one of them
    may fail.
    """
    if tracker:
        if group or uses != 1 or ask is not None:
            raise usage_error(
                "--tracker is used alone, or with --for, --list or --revoke.",
                f"Try: {command_line('invite', tracker=True)}",
            )
        if list_links:
            await list_tracker_links(common, operator)
        elif revoke is not None:
            await revoke_tracker_link(common, operator, revoke)
        else:
            await invite_tracker(common, operator, INVITE_SECONDS if valid is None else parse_time(valid))
        return
    if not group:
        raise usage_error("Which group?", f"Name it: {command_line('invite', 'GROUP')}")
    check_name(str, group)
    async with signed_in(common) as account:
        if list_links:
            await _print_links(common, account, group)
        elif revoke is not None:
            done = await account.write(
                ("unlink", group, revoke), lambda key: account.trackers.revoke_link(group, revoke, key=key)
            )
            ended = format_count(done.links_ended, "link")
            Output.of(common).answer(
                {"links_ended": done.links_ended, "revision": done.revision},
                f"{ended} to {group} can no longer be used.",
            )
        else:
            await _make_link(
                common,
                account,
                group,
                uses,
                parse_time("7d" if valid is None else valid),
                uses > 1 if ask is None else ask,
            )


async def _make_link(
    common: CommonOptions, account: Account, group: str, uses: int, valid_seconds: int, ask: bool
) -> None:
    from peer.home.invitations import make_link

    made = await make_link(account, group, uses=uses, valid_seconds=valid_seconds, ask=ask)
    out = Output.of(common)
    document = {
        "id": made.link_id,
        "link": str(made.link),
        "group": group,
        "uses": uses,
        "expires_at": made.expires_at,
        "makes_accounts": made.makes_accounts,
    }
    out.answer(document, lambda: _print_link(out, made, uses, ask))


def _print_link(out: Output, made: NewLink, uses: int, ask: bool) -> None:
    link, link_id, expires_at, makes_accounts = made
    until = f"{datetime.fromisoformat(expires_at).astimezone():%A %d %B, %H:%M}"
    to, count = ("one person", "once") if uses == 1 else (f"up to {uses} people", f"{uses} times")
    out.lines(f"Send this to {to}. It works {count}, until {until}:", "", f"  {link}", "")
    if not makes_accounts:
        out.lines(
            "It works only for people who have an account at this tracker.",
            "New people first need a link from the tracker's owner, or from one of the owner's admins.",
        )
    if ask:
        out.lines(
            f"You or another admin then accept each of them: {command_line('group requests', link.group)}"
        )
    out.lines(
        f"They install Trimaran and type: {command_line('join')}",
        f"To take it back: {command_line('invite', link.group, revoke=link_id)}",
    )
    if sys.stdout.isatty() and not out.quiet:
        import segno

        segno.make(str(link), error="l").terminal(sys.stdout, compact=True, border=2)


async def _print_links(common: CommonOptions, account: Account, group: str) -> None:
    links = (await account.trackers.list_links(group)).links
    out = Output.of(common)
    rows = [
        (link.link_id, link.made_by, link.uses_left, "ask" if link.ask else "enter", link.expires_at)
        for link in links
    ]
    documents = [
        {
            "id": link.link_id,
            "link": None,  # the trackers know only the hash of its secret
            "group": group,
            "uses": link.uses_left + link.used,
            "used": link.used,
            "ask": link.ask,
            "made_by": link.made_by,
            "expires_at": link.expires_at,
        }
        for link in links
    ]
    out.answer(
        documents,
        lambda: out.table(
            ("ID", "MADE BY", "USES LEFT", "LETS PEOPLE", "UNTIL"),
            rows,
            empty=f"No link to {group} can be used now. To make one: {command_line('invite', group)}",
        ),
    )
