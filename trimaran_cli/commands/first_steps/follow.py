"""Followed groups, whose files arrive by themselves."""

from __future__ import annotations

from typing import Annotated

from cyclopts import Parameter

from trimaran.client import Client
from trimaran.formatting import format_count, format_size
from trimaran.hints import command_line
from trimaran.reports import FollowReport
from trimaran.values import parse_size
from trimaran_cli.client import CommandClient, show_each_cluster
from trimaran_cli.commands.arguments import GroupName, check_name
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.output import Output

HELD_BACK_SHOWN_MAX = 10


def follow(
    group: Annotated[
        str | None, Parameter(help="The group. Without it, list the followed groups.", validator=check_name)
    ] = None,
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
    from_now: Annotated[bool, Parameter(help="Only what is shared from now on.")] = False,
    common: CommonOptions = DEFAULTS,
) -> int:
    """Let the files of a group arrive by themselves, also their new versions.

    Smaller files come first. A new version changes only the files that differ. What it replaces or drops stays in the
    trash for 30 days (`trimaran trash`), which counts towards `--room`. Files that you add stay. If you have changed a
    file that the group changes, too, yours stays, and the group's is put beside it as `NAME.conflict.EXT`. A share that you
    deleted does not come back; `trimaran get GROUP/NAME --output DIR` brings it.

    Patterns also reach into folders. Before the disk is full, files are held back. So are shares with names that other
    programs obey, like `.git` and `.vscode`.

    Without GROUP, this lists the followed groups, and which files are held back and why. To change the options of a
    followed group, follow it again with all options that it should have.
    """
    out = Output.of(common)
    if not group:
        return show_each_cluster(common, out, Client.followed, lambda reports: _print_reports(out, reports))
    max_size_bytes, room_bytes = parse_size(max_size or "0"), parse_size(room or "0")
    with CommandClient(common) as client:
        if not client.has_lasting_peer(group):
            client.start()
        report = client.follow(
            group,
            folder or None,
            only=only,
            exclude=exclude,
            max_size_bytes=max_size_bytes,
            room_bytes=room_bytes,
            from_now=from_now,
        )
    out.answer(report, lambda: _print_reports(out, [report]))
    return 0


def unfollow(group: GroupName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """Stop following a group. The files stay."""
    with CommandClient(common) as client:
        client.unfollow(group)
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
        if choices:
            out.lines(f"  which files: {', '.join(choices)}")
        if report.old_versions:
            kept = f"{format_count(report.old_versions, 'file')}, {format_size(report.old_versions_bytes)}"
            out.lines(f"  in the trash: {kept}")
        if report.reason:
            out.lines(f"  Nothing arrives now: {report.reason}")
        for conflict in report.conflicts[:HELD_BACK_SHOWN_MAX]:
            out.lines(f"  conflict: {conflict.path}: {conflict.why}")
        for held_back in report.held_back[:HELD_BACK_SHOWN_MAX]:
            out.lines(f"  held back: {held_back.name}: {held_back.why}")
        if (more := len(report.held_back) - HELD_BACK_SHOWN_MAX) > 0:
            out.lines(f"  and {more} more; --json lists all")
