"""Links to a group: making, listing and revoking them."""

from __future__ import annotations

import sys
from collections.abc import Awaitable
from typing import Annotated

import segno
from cyclopts import Parameter

from trimaran.errors import usage_error
from trimaran.formatting import format_count, format_time
from trimaran.hints import command_line
from trimaran.reports import GroupLink
from trimaran.values import parse_time
from trimaran_cli.client import CommandClient
from trimaran_cli.commands.arguments import OperatorFolder, check_name, check_not_empty
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.output import Output


def invite(
    group: Annotated[str | None, Parameter(help="The group's name.", validator=check_name)] = None,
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
) -> Awaitable[None] | None:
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
        from trimaran_cli.commands.operating import tracker_links  # noqa: PLC0415 - an operator's command

        if list_links:
            return tracker_links.list_tracker_links(common, operator)
        if revoke is not None:
            return tracker_links.revoke_tracker_link(common, operator, revoke)
        return tracker_links.invite_tracker(common, operator, None if valid is None else parse_time(valid))
    if not group:
        raise usage_error("Which group?", f"Name it: {command_line('invite', 'GROUP')}")
    out = Output.of(common)
    with CommandClient(common) as client:
        if list_links:
            _print_links(out, group, client.group_links.list(group))
        elif revoke is not None:
            done = client.group_links.revoke(group, revoke)
            out.answer(done, f"{format_count(done.links_ended, 'link')} to {group} can no longer be used.")
        else:
            seconds = parse_time("7d" if valid is None else valid)
            made = client.group_links.create(group, uses=uses, valid_seconds=seconds, ask=ask)
            out.answer(made, lambda: _print_link(out, made))
    return None


def _print_link(out: Output, made: GroupLink) -> None:
    to, count = (
        ("one person", "once") if made.uses == 1 else (f"up to {made.uses} people", f"{made.uses} times")
    )
    out.lines(
        f"Send this to {to}. It works {count}, until {format_time(made.expires_at)}:",
        "",
        f"  {made.link}",
        "",
    )
    if not made.makes_accounts:
        out.lines(
            "It works only for people who have an account at this tracker.",
            "New people first need a link from the tracker's owner, or from one of the owner's admins.",
        )
    if made.ask:
        out.lines(
            f"You or another admin then accept each of them: {command_line('group requests', made.group)}"
        )
    out.lines(
        f"They install Trimaran and type: {command_line('join')}",
        f"To take it back: {command_line('invite', made.group, revoke=made.id)}",
    )
    if sys.stdout.isatty() and not out.quiet:
        segno.make(str(made.link), error="l").terminal(sys.stdout, compact=True, border=2)


def _print_links(out: Output, group: str, links: list[GroupLink]) -> None:
    out.answer_table(
        links,
        ("ID", "MADE BY", "USES LEFT", "LETS PEOPLE", "UNTIL"),
        [
            (
                link.id,
                link.made_by,
                link.uses - link.used,
                "ask" if link.ask else "enter",
                format_time(link.expires_at),
            )
            for link in links
        ],
        empty=f"No link to {group} can be used now. To make one: {command_line('invite', group)}",
    )
