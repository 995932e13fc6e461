"""Runs a BitTorrent download for `get`: starts the libtorrent subprocess, and relays its progress and result."""

from __future__ import annotations

import asyncio
from asyncio.subprocess import DEVNULL, PIPE, Process
from contextlib import suppress
from importlib.util import find_spec
from typing import Final

import msgspec

from peer.torrent.messages import LINE_BYTES_MAX, Complete, Crashed, Download, Failed, Response, Running
from trimaran.errors import TrimaranError, UnfinishedError, UsageError
from trimaran.reports import OnProgress, TorrentResult
from trimaran.system.child_processes import child_options, module_command

END_SECONDS_MAX: Final = 10.0  # How long the subprocess may take to flush its data before it is killed.


async def download(request: Download, on_progress: OnProgress) -> TorrentResult:
    """Download a magnet link or torrent file. After a cancellation, the next call resumes from the received data.

    Raises TrimaranError, including when libtorrent is not installed.
    """
    if find_spec("libtorrent") is None:
        raise _not_installed()
    process = await asyncio.create_subprocess_exec(
        *module_command("peer.torrent.downloader"),
        stdin=PIPE,
        stdout=PIPE,
        stderr=DEVNULL,
        limit=LINE_BYTES_MAX,
        **child_options(),
    )
    try:
        return await _result(process, request, on_progress)
    finally:
        await _stop(process)


async def _result(process: Process, request: Download, on_progress: OnProgress) -> TorrentResult:
    assert process.stdin is not None
    assert process.stdout is not None
    process.stdin.write(msgspec.json.encode(request) + b"\n")
    async for line in process.stdout:
        response: Response = msgspec.json.decode(line, type=Response)
        match response:
            case Running():
                on_progress(response.progress)
            case Complete():
                return response.result
            case Failed():
                raise response.error.to_error(response.exit_code)
            case Crashed():
                raise RuntimeError(f"the BitTorrent process failed:\n{response.traceback}")
    raise UnfinishedError(
        f"The BitTorrent process ended unexpectedly (exit code {await process.wait()}).",
        code="torrent-process-ended",
        hint="Downloaded data is kept. Run the same command again to resume.",
    )


async def _stop(process: Process) -> None:
    """Ask the subprocess to exit by closing its stdin, and kill it if it does not within `END_SECONDS_MAX`."""
    assert process.stdin is not None
    process.stdin.close()
    try:
        with suppress(TimeoutError):  # It must not replace the result of the download.
            await asyncio.wait_for(process.wait(), END_SECONDS_MAX)
    finally:
        if process.returncode is None:
            process.kill()


def _not_installed() -> TrimaranError:
    hint = "libtorrent is not available for this version of Python. Install Trimaran with Python 3.11 to 3.13, and with the extra `torrent`."
    return UsageError("BitTorrent needs libtorrent, which is not installed.", code="no-libtorrent", hint=hint)
