"""Followed groups, whose files arrive by themselves."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Annotated

from cyclopts import Parameter

from peer.settings import PeerOptions
from trimaran.errors import usage_error
from trimaran.formatting import format_count, format_size
from trimaran.hints import command_line
from trimaran.reports import FollowReport
from trimaran.values import parse_size
from trimaran_cli.client import CommandClient, show_each_cluster
from trimaran_cli.commands.arguments import (
    Advertise,
    DownloadLimit,
    GroupName,
    Listen,
    UploadLimit,
    check_name,
)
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
    command: Annotated[
        str, Parameter(name="--exec", metavar="COMMAND", help="Run this after each version is complete.")
    ] = "",
    mirror: Annotated[
        bool, Parameter(help="The group's version wins; your changes go to the trash.")
    ] = False,
    foreground: Annotated[
        bool, Parameter(help="Be the peer until Ctrl-C, like `peer run`. For containers and services.")
    ] = False,
    listen: Listen = "",
    advertise: Advertise = "",
    up: UploadLimit = "",
    down: DownloadLimit = "",
    common: CommonOptions = DEFAULTS,
) -> int | Awaitable[None]:
    """Let the files of a group arrive by themselves, also their new versions.

    Smaller files come first. A new version changes only the files that differ. What it replaces or drops stays in the
    trash for 30 days (`trimaran trash`), which counts towards `--room`. Files that you add stay. If you have changed a
    file that the group changes, too, yours stays, and the group's is put beside it as `NAME.conflict.EXT`. A share that you
    deleted does not come back; `trimaran get GROUP/NAME --output DIR` brings it.

    With `--mirror`, what you edit, delete or add in a share is put right within a minute, and your changes go to the
    trash. DIR must be new or empty, or have only files of the group.

    Patterns also reach into folders. Before the disk is full, files are held back. So are shares with names that other
    programs obey, like `.git` and `.vscode`.

    The shell runs the command of `--exec` in `/`, with `TRIMARAN_EVENT_GROUP`, `_NAME`, `_VERSION` and `_PATH` in its
    environment. It runs at least once for each version, also for the files that are here already, and the next update waits
    for it. If it fails or takes an hour, it is tried again, and members can read its last line in `trimaran rollout`.

    `--listen`, `--advertise`, `--up` and `--down` count with `--foreground`. It prints a line on stderr for each version that
    arrives or cannot arrive, and for each run of the command.

    Without GROUP, this lists the followed groups, and which files are held back and why. To change the options of a
    followed group, follow it again with all options that it should have.
    """
    out = Output.of(common)
    if not group and foreground:
        raise usage_error(
            "--foreground needs a group.", f"To run the peer as it is: {command_line('peer run')}"
        )
    if not group:
        return show_each_cluster(
            common, out, lambda client: client.sync.list(), lambda reports: _print_reports(out, reports)
        )
    max_size_bytes, room_bytes = parse_size(max_size or "0"), parse_size(room or "0")

    def begin() -> None:
        with CommandClient(common) as client:
            if not foreground and not client.has_lasting_peer(group):
                client.start()
            report = client.sync.add(
                group,
                folder or None,
                include=only,
                exclude=exclude,
                max_size_bytes=max_size_bytes,
                quota_bytes=room_bytes,
                from_now=from_now,
                mode="mirror" if mirror else "receive-only",
                command=command,
            )
        out.answer(report, lambda: _print_reports(out, [report]))

    if not foreground:
        begin()
        return 0
    from trimaran_cli.own_peer import run_peer_for  # noqa: PLC0415 - the engine takes long to load

    return run_peer_for(
        common, PeerOptions(listen=listen, advertise=advertise, up=up, down=down), begin, out.note
    )


def unfollow(group: GroupName, /, *, common: CommonOptions = DEFAULTS) -> None:
    """Stop following a group. The files stay."""
    with CommandClient(common) as client:
        client.sync.remove(group)
    Output.of(common).answer(
        {"group": group}, f"The files of {group} do not arrive any more. Those here stay."
    )


def _print_reports(out: Output, reports: list[FollowReport]) -> None:
    if not reports:
        out.note(f"This peer follows no group. To follow one: {command_line('follow', 'GROUP')}")
    for report in reports:
        coming = f", {report.coming} coming" if report.coming else ""
        held = f", {len(report.held_back)} held back" if report.held_back else ""
        here = f"{format_count(report.here, 'file')} {'here' if report.reason else 'up to date'}"
        out.lines(f"{report.group} in {report.folder}: {here}{coming}{held}.")
        choices = [*(f"only {each}" for each in report.include), *(f"not {each}" for each in report.exclude)]
        if choices:
            out.lines(f"  which files: {', '.join(choices)}")
        if report.command:
            running = f" (runs now for {report.command_runs_for})" if report.command_runs_for else ""
            out.lines(f"  after each version: {report.command}{running}")
        for failure in report.command_failures[:HELD_BACK_SHOWN_MAX]:
            out.lines(f"  {failure.name}: {failure.why}")
        if (more := len(report.command_failures) - HELD_BACK_SHOWN_MAX) > 0:
            out.lines(f"  and {more} more; --json lists all")
        if report.why_unlisted:
            out.lines(f"  `rollout` does not show this computer: {report.why_unlisted}")
        if report.mode == "mirror":
            out.lines("  a mirror: changes on this computer go to the trash")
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
