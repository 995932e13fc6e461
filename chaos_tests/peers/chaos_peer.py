"""One peer of a chaos run: a real peer behind a proxy, which may lie and may have a small disk."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable, Sequence
from pathlib import Path

from chaos_tests.history import Life
from peer.verbs.host import call_peer
from testkit.peers.processes import CommandFailed, Peer
from testkit.tcp_proxy import NetworkLink
from trimaran.connection import has_background_peer
from trimaran.errors import TrimaranError
from trimaran.reports import Progress
from trimaran.settings import HomeOptions

PROGRAM = ("-m", "chaos_tests.peers.peer_entry")
LIE_CHANCE = 0.05  # of each block that a lying peer sends
SILENT_SECONDS = 60.0  # after which a peer whose download reports no progress prints what its tasks wait for


class ChaosPeer(Peer):
    def __init__(
        self, name: str, folder: Path, trackers: Sequence[str], ca: Path, *, port: int, seed: int
    ) -> None:
        self.folder = folder / name
        self.target = self.folder / "got"
        self.target.mkdir(parents=True, exist_ok=True)
        log = folder / f"{name}.log"  # beside the folder, whose disk may be full
        super().__init__(name, self.folder / "home", trackers, ca, log=log, program=PROGRAM)
        self.port = port
        self.link = NetworkLink(name, ("127.0.0.1", port), seed)
        self.lies = False
        self.has_small_disk = False
        self.running = asyncio.Event()
        self.life: Life | None = None

    async def serve(self, upload_rate: str) -> None:
        """Start the peer behind its link."""
        await self.start(
            "--limit-upload", upload_rate, "--listen", f"127.0.0.1:{self.port}", "--advertise", f"https://127.0.0.1:{self.link.port}",
            environment={"TRIMARAN_RIG_LIE": str(LIE_CHANCE)} if self.lies else {},
        )  # fmt: skip

    async def get(
        self, group: str, name: str, seconds: float, on_progress: Callable[[Progress], None]
    ) -> None:
        """Download a file into `target`. Raises `CommandFailed`.

        A running peer is asked through its control socket, as the command does: a process for each of dozens of downloads
        would be the heaviest load of a run.
        """
        if self.process is None:
            await self.run("get", f"{group}/{name}", "-o", str(self.target), "--replace", seconds=seconds)
            return
        if not has_background_peer(self.home):  # A call would start a daemon, and so undo the kill.
            raise CommandFailed(f"{self.name}: the daemon is not running", -1)
        loop = asyncio.get_running_loop()
        has_progress = False

        def follow(progress: Progress) -> None:
            nonlocal has_progress
            has_progress = True
            loop.call_soon_threadsafe(on_progress, progress)

        def print_tasks_if_silent() -> None:
            if not has_progress and self.process is not None:
                self.process.send(signal.SIGUSR2)

        timer = loop.call_later(SILENT_SECONDS, print_tasks_if_silent)
        try:
            async with asyncio.timeout(seconds):
                await call_peer(
                    HomeOptions(home=str(self.home)),
                    lambda peer: peer.get(f"{group}/{name}", self.target, replace=True, on_progress=follow),
                )
        except TrimaranError as error:
            raise CommandFailed(str(error), int(error.exit_code)) from None
        except (OSError, TimeoutError) as error:
            raise CommandFailed(f"{self.name}: {error!r}", -1) from None
        finally:
            timer.cancel()
