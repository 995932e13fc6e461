"""The background peer of a home: giving it a port of its own, and stopping it. `trimaran/processes.py` starts its process."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
import zlib
from contextlib import suppress
from pathlib import Path

from cluster.api.network.ports import free_port
from peer.home.home import HomeInUseError
from peer.home.settings_file import save_settings
from trimaran.connection import has_background_peer
from trimaran.home import CHOSEN_ADDRESS, KEEP_RUNNING, home_folder, lock_holder
from trimaran.processes import start_peer
from trimaran.settings import HomeOptions

STOP_SECONDS_MAX = 20.0
POLL_SECONDS = 0.02
FIRST_PEER_PORT = 7300
OTHER_HOMES_PORTS = range(7400, 9900)


async def start_with_own_port(options: HomeOptions, listen: str | None = None) -> None:
    """Start the background peer for good. At the first start it gets a port, which it keeps, so that firewalls can allow it.

    While another program has that port, the peer takes the next free one. Any other port, which the user has named, is never replaced.
    """
    home, saved = options.home_folder, options.entries()["listen"].value
    if not listen and not saved:
        listen = f"0.0.0.0:{free_port(_first_port(home))}"
        (home / CHOSEN_ADDRESS).write_text(listen, encoding="utf-8")
    await asyncio.to_thread(start_peer, options, listen)
    if not await asyncio.to_thread(has_background_peer, home):
        raise HomeInUseError(home, "a command")
    (home / KEEP_RUNNING).touch()
    if listen and listen != saved:  # only an address that works is kept
        save_settings(home, listen=listen)


def _first_port(home: Path) -> int:
    """Return where a home looks for a free port. Homes begin at different ports, because that of a stopped home looks free."""
    if home == home_folder(""):
        return FIRST_PEER_PORT
    return OTHER_HOMES_PORTS[zlib.crc32(bytes(home)) % len(OTHER_HOMES_PORTS)]


async def stop_peer(home: Path) -> bool:
    """Stop the background peer, of any version, and wait until it has ended. Returns whether one ran."""
    (home / KEEP_RUNNING).unlink(missing_ok=True)
    peer = lock_holder(home)
    if peer is None or not await asyncio.to_thread(has_background_peer, home):
        return False
    deadline = time.monotonic() + STOP_SECONDS_MAX
    with suppress(ProcessLookupError):
        os.kill(peer.pid, signal.SIGTERM)
        while _is_running(peer.pid):
            if time.monotonic() >= deadline:
                os.kill(peer.pid, signal.SIGKILL)
            await asyncio.sleep(POLL_SECONDS)
    return True


def _is_running(pid: int) -> bool:
    """Whether a process runs. A process that has ended keeps its id until its parent collects it (a zombie)."""
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] != "Z"
    if sys.platform == "darwin":
        state = subprocess.run(["/bin/ps", "-o", "stat=", "-p", str(pid)], capture_output=True, check=False)  # noqa: S603
        return state.stdout.strip()[:1] not in (b"", b"Z")
    return False
