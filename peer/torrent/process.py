"""Runs libtorrent in a subprocess, with a Python of its own.

libtorrent parses untrusted network input in native code, and the daemon must survive and report a crash. It also has no
build for the Python that Trimaran requires, so uv provides the environment that the script `session.py` declares.
"""

from __future__ import annotations

import asyncio
import json
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Final

import msgspec

from trimaran.errors import UnfinishedError, UsageError
from trimaran.extras import install_command
from trimaran.system.child_processes import child_options

SCRIPT: Final = Path(__file__).with_name("session.py")
END_SECONDS_MAX: Final = 10.0  # How long the subprocess may take to flush its data before it is killed.
LINE_BYTES_MAX: Final = 256 << 20  # One line lists all files of a torrent.
# These say where uv may download and store. Its other variables, like Python's, are meant for other projects.
UV_VARIABLE_PREFIXES: Final = (
    "UV_CACHE_DIR",
    "UV_DEFAULT_INDEX",
    "UV_HTTP_",
    "UV_INDEX",
    "UV_NATIVE_TLS",
    "UV_OFFLINE",
    "UV_PYTHON_DOWNLOADS",
    "UV_PYTHON_INSTALL_",
    "UV_SYSTEM_CERTS",
)


@dataclass
class SessionProcess:
    _process: Process

    async def call[T](self, result_type: type[T], method: str, *arguments: object) -> T:
        """Call a method of the script's `Session`. Raises `OSError`, and `UnfinishedError` if the process has ended."""
        assert self._process.stdin is not None and self._process.stdout is not None
        self._process.stdin.write(json.dumps([method, *arguments]).encode() + b"\n")
        if not (line := await self._process.stdout.readline()).endswith(b"\n"):
            raise UnfinishedError(
                f"The BitTorrent process ended unexpectedly (exit code {await self._process.wait()}).",
                code="torrent-process-ended",
                hint="Downloaded data is kept. Run the same command again to resume.",
            )
        response: dict[str, Any] = await asyncio.to_thread(json.loads, line)
        if "error" in response:
            raise OSError(*response["error"])
        return msgspec.convert(response["result"], result_type)


@asynccontextmanager
async def session_process() -> AsyncIterator[SessionProcess]:
    """Run the script inside the block. Raises like `libtorrent_python`."""
    command = await libtorrent_python(), "-I", SCRIPT
    process = await asyncio.create_subprocess_exec(
        *command, stdin=PIPE, stdout=PIPE, stderr=DEVNULL, limit=LINE_BYTES_MAX, **child_options()
    )
    try:
        yield SessionProcess(process)
    finally:
        assert process.stdin is not None
        process.stdin.close()
        try:
            with suppress(TimeoutError):  # It must not replace the result of the download.
                await asyncio.wait_for(process.wait(), END_SECONDS_MAX)
        finally:
            if process.returncode is None:
                process.kill()
                # The caller may then reuse the descriptors that the process has written through.
                await process.wait()


async def libtorrent_python() -> str:
    """Return a Python that has libtorrent. The first call downloads what is missing. Raises `TrimaranError`."""
    if find_spec("uv") is None:
        hint = f"Install it: {install_command('torrent')}"
        raise UsageError("BitTorrent support is not installed.", code="no-libtorrent", hint=hint)
    import uv  # noqa: PLC0415 - it is an extra

    options = child_options()
    options["env"] = {
        name: value
        for name, value in options["env"].items()
        if name.startswith(UV_VARIABLE_PREFIXES) or not name.startswith(("PYTHON", "UV_"))
    }
    # uv would read its configuration from each folder above the script, where a download may have put a file.
    flags = "--quiet", "--no-config", "--no-build"
    command = uv.find_uv_bin(), "run", *flags, "--script", SCRIPT, "--interpreter"
    process = await asyncio.create_subprocess_exec(
        *command, stdin=DEVNULL, stdout=PIPE, stderr=PIPE, **options
    )
    try:
        output, errors = await process.communicate()
    finally:
        if process.returncode is None:
            process.kill()
    if process.returncode:
        raise UnfinishedError(
            "libtorrent could not be installed.",
            code="no-libtorrent",
            details=tuple(errors.decode(errors="replace").splitlines()[-5:]),
            hint="It needs access to PyPI, a writable cache, and Python 3.10 to 3.13, which uv tries to download.",
        )
    return output.decode().removesuffix("\n")
