"""Followed groups, whose files arrive by themselves. `cli/main.py` calls the function of the command."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

from cyclopts import Parameter, validators

from peer.api import FollowOptions, FollowReport
from state_machine.hints import command_line
from trimaran.background.peer import running_peer
from trimaran.commands.arguments import GroupName, check_name
from trimaran.common_options import DEFAULTS, CommonOptions
from trimaran.connections import peer_session
from trimaran.formatting import format_count, format_size
from trimaran.output import Output
from trimaran.values import parse_size

from .start import start_with_own_port

HELD_BACK_SHOWN_MAX = 10


async def follow(
    group: Annotated[str, Parameter(help="The group. Without it, list the followed groups.")] = "",
    folder: Annotated[str, Parameter(name="DIR", help="Where the files arrive; else ~/Trimaran/GROUP.")] = "",
    /,
    *,
    only: Annotated[
        tuple[str, ...],
        Parameter(metavar="PATTERN", help="Only these files, as in a .gitignore. May be repeated."),
    ] = (),
    exclude: Annotated[
        tuple[str, ...],
        Parameter(metavar="PATTERN", help="Not these files, as in a .gitignore. May be repeated."),
    ] = (),
    max_size: Annotated[str, Parameter(metavar="SIZE", help="No file larger than this, like 20G.")] = "",
    room: Annotated[
        str, Parameter(metavar="SIZE", help="At most this much for all files of the group, like 50G.")
    ] = "",
    keep: Annotated[
        int,
        Parameter(
            metavar="N",
            help="Keep so many old versions of each file after their 30 days, too (1).",
            validator=validators.Number(gte=0),
        ),
    ] = 1,
    from_now: Annotated[bool, Parameter(help="Only what is shared from now on.")] = False,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Let the files of a group arrive by themselves, also their new versions.

    Smaller files come first. A new version takes the place of the old one, which stays in `DIR/.trimaran/versions` for
    30 days. What you changed in DIR is not replaced, and what you deleted there does not come back; `trimaran get`
    brings it. Before the disk is full, files are held back. So are shares with names that other programs obey, like
    `.git` and `.vscode`.

    Without GROUP, this lists the followed groups, and which files are held back and why. To change the options of a
    followed group, follow it again with all options that it should have.
    """
    if not group:
        async with peer_session(common) as session:
            reports = await session.followed()
        out = Output.of(common)
        out.answer(reports, lambda: _print_reports(out, reports))
        return
    check_name(str, group)
    options = FollowOptions(
        only=only,
        exclude=exclude,
        max_size_bytes=parse_size(max_size or "0"),
        room_bytes=parse_size(room or "0"),
        keep_versions=keep,
        from_now=from_now,
    )
    if await running_peer(common.home_folder) is None:
        await start_with_own_port(common)
    async with peer_session(common) as session:
        present = {report.group: report.folder for report in await session.followed()}
        place = Path(folder or present.get(group, f"~/Trimaran/{group}")).expanduser()
        report = await session.follow(group, place, options)
    out = Output.of(common)
    out.answer(report, lambda: _print_reports(out, [report]))


async def unfollow(group: GroupName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """Stop following a group. The files stay."""
    async with peer_session(common) as session:
        await session.unfollow(group)
    Output.of(common).answer(
        {"group": group}, f"The files of {group} do not arrive any more. Those here stay."
    )


def _print_reports(out: Output, reports: list[FollowReport]) -> None:
    if not reports:
        out.note(f"This peer follows no group. To follow one: {command_line('follow', 'GROUP')}")
    for report in reports:
        coming = f", {report.coming} coming" if report.coming else ""
        out.lines(f"{report.group} in {report.folder}: {format_count(report.here, 'file')} here{coming}.")
        choices = [*(f"only {each}" for each in report.only), *(f"not {each}" for each in report.exclude)]
        out.lines(f"  takes: {', '.join(choices) or 'all names'}")
        if report.old_versions:
            kept = f"{format_count(report.old_versions, 'old version')}, {format_size(report.old_versions_bytes)}"
            out.lines(f"  kept for 30 days in .trimaran/versions: {kept}")
        if report.reason:
            out.lines(f"  Nothing arrives now: {report.reason}")
        for held_back in report.held_back[:HELD_BACK_SHOWN_MAX]:
            out.lines(f"  held back: {held_back.name}: {held_back.why}")
        if (more := len(report.held_back) - HELD_BACK_SHOWN_MAX) > 0:
            out.lines(f"  and {more} more; --json lists all")
