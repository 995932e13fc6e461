"""The interface of the programs that the swarm benchmark compares.

`Contender.start` does all untimed preparation, such as starting processes and hashing the source. `Contender.go`
starts all downloads at once, and returns when the last one is complete.
"""

from __future__ import annotations

import sys
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path

from testkit.network.ports import free_ports
from testkit.network_namespaces import Host
from testkit.processes import Process, wait_until


@dataclass(frozen=True)
class WanLink:
    """An emulated WAN link in front of the first seeder."""

    round_trip_seconds: float
    bytes_per_second: int


@dataclass
class Work:
    """The transfer to measure: its data and its hosts."""

    source: Path  # A file or a directory.
    size_bytes: int
    folder: Path  # An empty directory for this run.
    seeders: Sequence[Host]
    leechers: Sequence[Host]
    tracker: Host
    seconds_max: float = 600.0
    distance: WanLink | None = None


@dataclass
class Run:
    """The measurements of one transfer."""

    last_seconds: float  # Until the last leecher finished.
    first_seconds: float  # Until the first leecher finished.
    cpu_seconds: float  # Of all processes, during the transfer.
    peak_bytes: int  # The peak resident set size of the largest process.
    notes: dict[str, float] = field(default_factory=dict)  # Extra columns for the result table.


class Contender(ABC):
    """One program in one configuration. Each run uses a new instance."""

    name: str

    def __init__(self, work: Work) -> None:
        self.work = work
        self.processes: list[Process] = []
        self.helpers: list[Process] = []  # Not measured, such as the WAN emulator.

    @staticmethod
    @abstractmethod
    def missing() -> str | None:
        """Return the reason why this program cannot run on this machine, or None."""

    @abstractmethod
    def start(self) -> None: ...

    @abstractmethod
    def go(self) -> Run: ...

    def targets(self) -> list[Path]:
        """Return the path of each leecher's download, for verification after the run."""
        return [
            self.work.folder / f"leecher-{i}" / self.work.source.name for i in range(len(self.work.leechers))
        ]

    def stop(self) -> None:
        for process in [*self.processes, *self.helpers]:
            process.kill()

    def start_wan_emulator(self, host: Host, port: int) -> int:
        """Start a WAN emulator in front of a host's port, and return the emulator's port."""
        distance = self.work.distance
        assert distance is not None
        (proxy_port,) = free_ports(1)
        proxy = Process(
            [sys.executable, "-m", "benchmarks.wan_emulator", host.address, str(proxy_port), host.address, str(port),
             str(distance.round_trip_seconds), str(distance.bytes_per_second)],
            self.work.folder / "distance.log", prefix=host.prefix,
        )  # fmt: skip
        self.helpers.append(proxy)
        wait_until(lambda: "ready" in proxy.output(), 10, "the WAN emulator", [proxy])
        return proxy_port

    def cpu_seconds(self) -> float:
        return sum(process.cpu_seconds() for process in self.processes)

    def peak_bytes(self) -> int:
        return max((process.peak_bytes() for process in self.processes), default=0)
