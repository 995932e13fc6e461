"""A download by BitTorrent, as its caller sees it: progress, the result, errors. `get` calls `download`.

libtorrent runs in another process, which `download` starts and ends (`downloader.py`).
"""

from __future__ import annotations

import asyncio
import sys
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import Callable
from importlib.util import find_spec
from typing import Final

import msgspec

from peer.extras import install_command
from peer.torrent.messages import LINE_BYTES_MAX, Answer, Complete, Download, Failed, Running
from trimaran.child_processes import child_options, module_command
from trimaran.errors import TrimaranError, UnfinishedError, UsageError

END_SECONDS_MAX: Final = 10.0  # for writing what has arrived, after an interruption


async def download(request: Download, on_progress: Callable[[Running], None]) -> Complete:
    """Download a magnet link or torrent file. Cancelling it keeps what has arrived, for the next call.

    Raises TrimaranError, also if libtorrent is not installed.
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
        await _end(process)


async def _result(process: Process, request: Download, on_progress: Callable[[Running], None]) -> Complete:
    assert process.stdin is not None
    assert process.stdout is not None
    process.stdin.write(msgspec.json.encode(request) + b"\n")
    async for line in process.stdout:
        answer = msgspec.json.decode(line, type=Answer)
        if isinstance(answer, Complete):
            return answer
        if isinstance(answer, Failed):
            raise answer.error()
        on_progress(answer)
    raise UnfinishedError(
        f"The BitTorrent process ended unexpectedly (exit code {await process.wait()}).",
        code="torrent-process-ended",
        hint="What has arrived is kept. Run the same command again to continue.",
    )


async def _end(process: Process) -> None:
    """Let the process write what it has, and wait for its end."""
    assert process.stdin is not None
    process.stdin.close()
    try:
        async with asyncio.timeout(END_SECONDS_MAX):
            await process.wait()
    finally:
        if process.returncode is None:
            process.kill()


def _not_installed() -> TrimaranError:
    if sys.version_info >= (3, 14):
        hint = "libtorrent is not available for this version of Python. Install Trimaran with Python 3.11 to 3.13, and with the extra `torrent`."
    else:
        hint = f"Install it: {install_command('torrent')}"
    return UsageError("BitTorrent needs libtorrent, which is not installed.", code="no-libtorrent", hint=hint)
