"""`get` for magnet links and torrent files, which BitTorrent downloads (`peer/torrent/`).

`commands/files.py` calls `get_torrent`.
"""

from __future__ import annotations

import time
from pathlib import Path
from urllib.parse import parse_qs

from peer.api import Progress, ShareReport
from peer.errors import path_as_utf8
from peer.torrent.messages import Complete, Download, Running
from peer.torrent.process import download
from state_machine.hints import command_line
from trimaran.common_options import peer_settings
from trimaran.connections import peer_session, serve_until_stopped, signed_in
from trimaran.errors import usage_error
from trimaran.formatting import format_duration, format_size
from trimaran.output import Output
from trimaran.progress import ProgressDisplay
from trimaran.values import parse_rate

from .sources import GetOptions


async def get_torrent(source: str, options: GetOptions) -> None:
    """Download a magnet link or torrent file. With a group, share it there when it is complete."""
    _check_options(options)
    out = Output.of(options.common)
    if options.group:
        async with signed_in(options.common) as account:
            await account.trackers.list_files(options.group)  # fails if the user is no member
    request = Download(
        source=source if source.startswith("magnet:") else path_as_utf8(Path(source).expanduser().absolute()),
        folder=path_as_utf8(Path(options.output).expanduser().absolute()),
        home=path_as_utf8(options.common.home_folder),
        down_bytes_per_second=parse_rate(options.down) if options.down else 0,
        up_bytes_per_second=parse_rate(options.up) if options.up else 0,
    )
    out.note("BitTorrent is public: everyone who takes part in this download sees this machine's address.")
    started = time.monotonic()
    name = _name(source)
    with ProgressDisplay(out) as display:
        complete = await download(request, lambda running: display.update(_progress(name, running)))
    seconds = time.monotonic() - started
    if options.group:
        await _share(complete, seconds, options.group, options)
    else:
        _print_answer(out, complete, seconds, None)


async def _share(complete: Complete, seconds: float, group: str, options: GetOptions) -> None:
    out = Output.of(options.common)
    settings = peer_settings(
        options.common, listen=options.listen, advertise=options.advertise, up=options.up
    )
    out.note(
        f"{complete.path} is complete. If sharing it fails, use: {command_line('share', 'PATH', group=group)}"
    )
    async with peer_session(options.common, settings) as session:
        with ProgressDisplay(out) as display:
            report = await session.share(
                Path(complete.path),
                group,
                None,
                replace=False,
                algorithm=None,
                on_progress=display.update,
            )
        _print_answer(out, complete, seconds, report)
        if session.is_peer_run:
            return
        if options.seed:
            out.note("Sharing until Ctrl-C.")
            await serve_until_stopped(session)
        else:
            out.note(f"The group can get it while this peer runs: {command_line('peer run')}")


def _check_options(options: GetOptions) -> None:
    impossible = {
        "only": bool(options.only),
        "replace": options.replace,
        "checksum": options.checksum,
        "seed": options.seed and not options.group,
    }
    for name, is_given in impossible.items():
        if is_given:
            raise usage_error(
                f"--{name} is not possible for magnet links and torrent files"
                f"{' without --group' if name == 'seed' else ''}.",
                "Leave it out.",
            )


def _name(source: str) -> str:
    """Return the name under which the progress is shown."""
    if not source.startswith("magnet:"):
        return Path(source).name
    query = parse_qs(source.partition("?")[2])
    return query.get("dn", ["magnet link"])[0]


def _progress(name: str, running: Running) -> Progress:
    rate, missing = running.rate_bytes_per_second, running.size_bytes - running.done_bytes
    return Progress(
        group="",
        name=name,
        state=running.state,
        done_bytes=running.done_bytes,
        size_bytes=running.size_bytes,
        rate_bytes_per_second=rate,
        seconds_left=missing / rate if rate else None,
        peers=running.peers,
        sources=[],
        message=running.message,
    )


def _print_answer(out: Output, complete: Complete, seconds: float, report: ShareReport | None) -> None:
    document = {
        "path": complete.path,
        "size_bytes": complete.size_bytes,
        "verified": True,
        "seconds": seconds,
        "received_bytes": complete.received_bytes,
        "info_hash": complete.info_hash,
    }
    lines = [f"{complete.path}: {format_size(complete.size_bytes)}, verified, in {format_duration(seconds)}"]
    if report is not None:
        document |= {"group": report.group, "name": report.name, "manifest_id": report.manifest_id}
        lines.append(f"  shared as {report.group}/{report.name}")
    out.answer(document, lambda: out.lines(*lines))
