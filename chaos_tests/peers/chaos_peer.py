"""One peer of a chaos run: a real daemon behind a proxy. It can be malicious, or have a small disk."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable, Sequence
from pathlib import Path

from chaos_tests.history import Uptime
from peer.rpc.host import call_daemon
from testkit.network.tcp_proxy import NetworkLink
from testkit.peers.processes import CommandFailed, Peer
from trimaran.daemon.lifecycle import has_daemon
from trimaran.errors import TrimaranError
from trimaran.reports import Progress
from trimaran.settings import HomeOptions

PROGRAM = ("-m", "chaos_tests.peers.peer_entry")
CORRUPTION_PROBABILITY = 0.05  # Per block that a malicious peer sends.
STALL_SECONDS = 60.0  # A download without progress for this long triggers a task dump.


class ChaosPeer(Peer):
    def __init__(
        self, name: str, folder: Path, trackers: Sequence[str], ca: Path, *, port: int, seed: int
    ) -> None:
        self.folder = folder / name
        self.target = self.folder / "got"
        self.target.mkdir(parents=True, exist_ok=True)
        log = folder / f"{name}.log"  # Outside the peer's disk, which may be full.
        super().__init__(name, self.folder / "home", trackers, ca, log=log, program=PROGRAM)
        self.port = port
        self.link = NetworkLink(name, ("127.0.0.1", port), seed)
        self.is_malicious = False  # Sends corrupt blocks.
        self.has_small_disk = False
        self.running = asyncio.Event()  # Set while the daemon is up.
        self.life: Uptime | None = None  # The current uptime interval, which is not yet in the history.

    async def serve(self, upload_rate: str) -> None:
        """Start the daemon, advertising the address of its proxy."""
        await self.start(
            "--limit-upload", upload_rate, "--listen", f"127.0.0.1:{self.port}", "--advertise", f"https://127.0.0.1:{self.link.port}",
            environment={"TRIMARAN_RIG_LIE": str(CORRUPTION_PROBABILITY)} if self.is_malicious else {},
        )  # fmt: skip

    async def get(
        self, group: str, name: str, seconds: float, on_progress: Callable[[Progress], None]
    ) -> None:
        """Download a file into `target`. Raises `CommandFailed`.

        A running daemon is called through its control socket, because starting a process for each of dozens of
        downloads would dominate the load of a run.
        """
        if self.process is None:
            await self.run("get", f"{group}/{name}", "-o", str(self.target), "--replace", seconds=seconds)
            return
        if not has_daemon(self.home):  # A call would start a daemon, and so undo the kill.
            raise CommandFailed(f"{self.name}: the daemon is not running", -1)
        loop = asyncio.get_running_loop()
        has_progress = False

        def relay_progress(progress: Progress) -> None:
            nonlocal has_progress
            has_progress = True
            loop.call_soon_threadsafe(on_progress, progress)

        def dump_tasks_if_stalled() -> None:
            if not has_progress and self.process is not None:
                self.process.send(signal.SIGUSR2)

        timer = loop.call_later(STALL_SECONDS, dump_tasks_if_stalled)
        try:
            async with asyncio.timeout(seconds):
                await call_daemon(
                    HomeOptions(home=str(self.home)),
                    lambda peer: peer.get(
                        f"{group}/{name}", self.target, replace=True, on_progress=relay_progress
                    ),
                )
        except TrimaranError as error:
            raise CommandFailed(str(error), int(error.exit_code)) from None
        except (OSError, TimeoutError) as error:
            raise CommandFailed(f"{self.name}: {error!r}", -1) from None
        finally:
            timer.cancel()
