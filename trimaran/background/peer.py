"""The background peer of a home: starting it, finding it and stopping it.

`trimaran start` starts it and writes the mark `HOME/keep-running`; `trimaran stop` deletes the mark. While there is a
mark, commands start the peer again if it does not run, for example after the machine was switched off.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from trimaran.common_options import CommonOptions
from trimaran.processes import BackgroundCommand

STOP_SECONDS_MAX = 20.0
POLL_SECONDS = 0.02
LOG = "background.log"
_MARK = "keep-running"


@dataclass(frozen=True, slots=True)
class RunningPeer:
    pid: int
    since_seconds: float  # Unix time


async def running_peer(home: Path) -> RunningPeer | None:
    """The `trimaran peer run` of this home; None if there is none."""
    from peer.home.home import lock_holder
    from peer.session.local import is_peer_run_alive

    holder = lock_holder(home)
    if holder is None or not await is_peer_run_alive(home):
        return None
    return RunningPeer(*holder)


def is_kept_running(home: Path) -> bool:
    return (home / _MARK).exists()


async def start_peer(common: CommonOptions, listen: str = "") -> dict[str, Any]:
    """Start the background peer, and wait until it serves. Returns what it prints when it is ready.

    Without `listen` it has the address in its settings.
    """
    home = common.home_folder
    environment = {name: value for name, value in common.cluster_environment().items() if value}
    command = BackgroundCommand(
        "peer",
        "run",
        *(["--listen", listen] if listen else []),
        log=home / LOG,
        environment=environment | {"TRIMARAN_HOME": str(home)},
    )
    ready = await asyncio.to_thread(command.wait_until_ready)
    (home / _MARK).touch()
    return ready


async def ensure_running(common: CommonOptions) -> None:
    """Start the background peer again if the user wants one and it does not run."""
    from peer.home.home import lock_holder

    home = common.home_folder
    if is_kept_running(home) and lock_holder(home) is None:
        await start_peer(common)


async def stop_peer(home: Path) -> bool:
    """Stop the background peer, and wait until it has ended. Returns whether one ran.

    The process unlocks the home first, and then stops the home's tracker. A new start must wait for both.
    """
    (home / _MARK).unlink(missing_ok=True)
    peer = await running_peer(home)
    if peer is None:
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
