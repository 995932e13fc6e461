"""Links to a group, and for one's own next computer: making, listing and revoking them."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Awaitable
from typing import Annotated

import segno
from cyclopts import Parameter

from trimaran.errors import usage_error
from trimaran.formatting import format_count, format_time
from trimaran.hints import command_line
from trimaran.home import other_homes
from trimaran.reports import GroupLink
from trimaran.values import parse_time
from trimaran_cli.client import CommandClient
from trimaran_cli.commands.arguments import OperatorFolder, check_name, check_not_empty
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.output import Output

TEXT_ROWS_MAX = 15  # that the text above a QR code takes, with the prompt below it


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
            help="How long it can be used, like 12h or 7d (7d; 1h with --tracker; 15m with --device).",
        ),
    ] = None,
    ask: Annotated[
        bool | None,
        Parameter(
            negative="--no-ask",
            help="Whoever uses it only asks to join, and an admin accepts. The default for more than one person.",
        ),
    ] = None,
    read_only: Annotated[
        bool, Parameter(help="Make readers, who can download but cannot change anything.")
    ] = False,
    list_links: Annotated[
        bool, Parameter(name="--list", help="List the links that can still be used.")
    ] = False,
    revoke: Annotated[
        str | None,
        Parameter(metavar="ID", help="End a link; `all` ends every one.", validator=check_not_empty),
    ] = None,
    device: Annotated[
        bool,
        Parameter(negative="", help="Make a link for your own next computer. Use it without a GROUP."),
    ] = False,
    tracker: Annotated[
        bool,
        Parameter(
            negative="", help="Make a link that gives another computer a tracker. Use it without a GROUP."
        ),
    ] = False,
    operator: OperatorFolder = "",
    common: CommonOptions = DEFAULTS,
) -> Awaitable[None] | None:
    """Make a link with which another person can enter a group (admins).

    The other person needs Trimaran, and types `trimaran join`. The link is as good as a key to the group: send it only
    to the person it is for. Removing a member also ends all links that can still be used.

    With `--device`, the link is for your own next computer, which then signs in as you.

    With `--tracker`, the link is for another computer, which then has a tracker too. With three trackers, any one of them
    may fail. A computer without an account also signs in as you, so that it can keep your groups.
    """
    if read_only and (device or tracker):
        raise usage_error(
            "--read-only is only for a link to a group.",
            f"Try: {command_line('invite', 'GROUP', read_only=True)}",
        )
    if device:
        if group or tracker or list_links or uses != 1 or ask is not None or revoke not in (None, "all"):
            raise usage_error(
                "--device is used alone, or with --for or --revoke all.",
                f"Try: {command_line('invite', device=True)}",
            )
        if revoke:
            _revoke_device_links(common)
        else:
            _invite_device(common, valid or "15m")
        return None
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
        return tracker_links.invite_tracker(
            common, operator, None if valid is None else parse_time(valid, "--for")
        )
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
            seconds = parse_time("7d" if valid is None else valid, "--for")
            made = client.group_links.create(
                group, uses=uses, valid_seconds=seconds, ask=ask, read_only=read_only
            )
            out.answer(made, lambda: _print_link(out, made))
            if made.warning:
                out.note(made.warning)
    return None


def _invite_device(common: CommonOptions, valid: str) -> None:
    out = Output.of(common)
    with CommandClient(common) as client:
        made = client.peers.create_link(valid_seconds=parse_time(valid, "--for"))
    out.answer(
        made,
        lambda: out.lines(
            f"Use this on your next computer. It works once, until {format_time(made.expires_at)}:",
            "",
            f"  {made.link}",
            "",
            f"Type there: {command_line('join')}",
            f"Give it to nobody else: who uses it is signed in as {made.user}.",
            f"To take it back: {command_line('invite', device=True, revoke='all')}",
        ),
    )
    for other in other_homes(common.home_folder):
        out.note(
            f"Your account in another cluster needs its own link: {command_line('invite', device=True, home=other)}"
        )


def _revoke_device_links(common: CommonOptions) -> None:
    with CommandClient(common) as client:
        done = client.peers.revoke_links()
    Output.of(common).answer(
        done, f"{format_count(done.links_ended, 'link')} for a next computer can no longer be used."
    )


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
    if made.read_only:
        out.lines("The link makes readers: they can download, but cannot change anything.")
    if made.ask:
        out.lines(f"You or another admin then accept each of them: {command_line('member list', made.group)}")
    out.lines(
        "Tell them where you got Trimaran: the name on PyPI is not ours.",
        f"They install it, and paste the link after typing: {command_line('join')}",
        f"To take it back: {command_line('invite', made.group, revoke=made.id)}",
    )
    if sys.stdout.isatty() and not out.quiet:
        _print_qr_code(str(made.link))


def _print_qr_code(link: str) -> None:
    """Print it only if the link stays on the screen."""
    code = segno.make(link, error="l")
    width, height = code.symbol_size(border=2)
    screen = shutil.get_terminal_size()
    if width <= screen.columns and height / 2 + TEXT_ROWS_MAX <= screen.lines:  # a row shows two of the code
        code.terminal(sys.stdout, compact=True, border=2)


def _print_links(out: Output, group: str, links: list[GroupLink]) -> None:
    out.answer_table(
        links,
        ("ID", "MADE BY", "USES LEFT", "LETS PEOPLE", "UNTIL"),
        [
            (
                link.id,
                link.made_by,
                link.uses - link.used,
                ("ask" if link.ask else "enter") + (", to read" if link.read_only else ""),
                format_time(link.expires_at),
            )
            for link in links
        ],
        empty=f"No link to {group} can be used now. To make one: {command_line('invite', group)}",
    )
