"""The downloads of one `get` command: their progress, their reports, and what happens at Ctrl-C.

`get` (`files.py`) calls `download` for names in groups, and `links/receive.py` for links.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Mapping
from pathlib import Path

import msgspec

from peer.api import Exit, GetReport, PeerSession, TrimaranError
from state_machine.hints import command_line
from trimaran.formatting import format_count, format_duration, format_rate, format_size
from trimaran.output import Output
from trimaran.progress import ProgressDisplay
from trimaran.values import parse_rate


async def download(
    session: PeerSession,
    names: Mapping[tuple[str, str], tuple[str, ...]],
    *,
    output: str,
    down: str,
    replace: bool,
    checksum: bool,
    out: Output,
) -> int:
    """Download files into the folder `output`. `names` maps group and name of each to the patterns for what to take of a
    folder. Return the exit code."""
    down_bytes_per_second = parse_rate(down) if down else 0
    exit_code = Exit.DONE
    os.umask(umask := os.umask(0o077))  # the peer may run in another process
    with ProgressDisplay(out) as display:
        downloads = [
            asyncio.create_task(
                session.get(
                    group,
                    name,
                    Path(output).expanduser(),
                    down_bytes_per_second=down_bytes_per_second,
                    checksum=checksum,
                    replace=replace,
                    umask=umask,
                    only=patterns,
                    on_progress=display.update,
                )
            )
            for (group, name), patterns in names.items()
        ]
        try:
            for (group, name), task in zip(names, downloads, strict=True):
                try:
                    report = await task
                    with display.hidden():
                        _print_report(out, group, name, report)
                except TrimaranError as error:
                    out.error(error)
                    exit_code = exit_code or error.exit_code
        except asyncio.CancelledError:
            for task in downloads:
                task.cancel()
            await asyncio.gather(*downloads, return_exceptions=True)
            display.close()
            raise TrimaranError(
                "Interrupted; progress is kept.",
                exit_code=Exit.INTERRUPTED,
                code="interrupted",
                hint="Run the same command again: it downloads only what is missing.",
            ) from None
    return exit_code


def _print_report(out: Output, group: str, name: str, report: GetReport) -> None:
    document = {"group": group, "name": name} | msgspec.to_builtins(report)
    if report.sha256 is None:
        del document["sha256"]
    if not report.is_own_copy:
        del document["is_own_copy"]
    if report.kept_path is None:
        del document["kept_path"]
    lines = [
        f"{report.path}: {format_size(report.size_bytes)}, verified, in {format_duration(report.seconds)}"
    ]
    if report.is_own_copy and group:
        sharing = command_line("share", report.path, group=group)
        lines.append(f"  It was here already, and is not offered to the group. To offer it: {sharing}")
    if report.kept_path:
        lines.append(f"  what was there before is kept as {report.kept_path}")
    if report.received_bytes and report.seconds > 0:
        rate = format_rate(report.received_bytes / report.seconds)
        lines.append(f"  received {format_size(report.received_bytes)} at {rate}")
    if report.reused_bytes:
        lines.append(f"  reused {format_size(report.reused_bytes)} from files on this machine")
    for source in sorted(report.sources, key=lambda source: -source.bytes):
        percentage = f"{source.bytes / max(1, report.received_bytes):.0%}"
        lines.append(
            f"  from {source.user or source.peer_id[:12]}: {format_size(source.bytes)} ({percentage}), "
            f"{format_count(source.pieces, 'piece')}"
        )
    if report.sha256:
        lines.append(f"  sha256 {report.sha256}")
    out.answer(document, lambda: out.lines(*lines))
