"""Fault injection for the demo: kills the Raft leader and then a seeder as the download progresses.

ana and ben are the demo's two seeders, so the download survives both kills.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from trimaran.reports import Progress, SwarmSnapshot
from trimaran_cli.progress import ProgressDisplay

from .narrator import Narrator
from .network import Network

LEADER_DIES_AT, SEEDER_DIES_AT = 0.30, 0.55  # These are fractions of the download.


class FaultInjector:
    """Triggers each kill once the download reaches its threshold. Each kill runs in its own thread."""

    def __init__(self, network: Network, narrator: Narrator, display: ProgressDisplay) -> None:
        self._network = network
        self._narrator = narrator
        self._display = display
        self._swarm: SwarmSnapshot | None = None  # The latest one.
        # The kills that have not started yet, in ascending order of their fractions.
        self._planned: list[tuple[float, Callable[[], None]]] = [
            (LEADER_DIES_AT, self._kill_leader),
            (SEEDER_DIES_AT, self._kill_seeder),
        ]
        self._started: list[Future[None]] = []
        self.report: dict[str, Any] = {}  # What was killed, for the `--json` output.

    def on_progress(self, progress: Progress) -> None:
        if progress.size_bytes <= 0:  # The size is not known yet.
            return
        self._swarm = progress.swarm or self._swarm
        while self._planned:
            fraction, kill = self._planned[0]
            if progress.done_bytes < fraction * progress.size_bytes:
                break
            del self._planned[0]
            self._started.append(self._network.threads.submit(kill))

    def finish(self) -> None:
        for kill in self._started:
            kill.result()
        if self._planned:
            self._tell("The file was complete before all processes were killed.", style="yellow")

    def _tell(self, line: str, *, style: str = "", swarm: SwarmSnapshot | None = None) -> None:
        """Print a line, and optionally a still of the swarm, above the live view."""
        with self._display.hidden():
            self._narrator.say(line, style=style)
            if swarm is not None:
                self._narrator.show(swarm)

    def _kill_leader(self) -> None:
        old_leader = self._network.kill_leader()
        killed_at = time.monotonic()
        self.report["leader_killed"] = old_leader
        self._tell(f"kill -9 of {old_leader}, the leader. The download continues.", style="red")
        status = self._network.wait_for_election(old_leader)
        seconds = time.monotonic() - killed_at
        self.report |= {"new_leader": status.leader, "new_leader_seconds": seconds}
        self._tell(
            f"After {seconds:.1f} s {status.leader} is the new leader, in term {status.term}.", style="green"
        )

    def _kill_seeder(self) -> None:
        self._tell("cho fetches the rarest pieces first: those that dan lacks.", swarm=self._swarm)
        self._network.kill_peer("ben")
        self.report["seeder_killed"] = "ben"
        self._tell("kill -9 of ben's peer, a seeder. Every piece loses a copy.", style="red")
