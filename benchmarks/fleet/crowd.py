"""Many computers (`computer.py`) in a few processes. `Crowd` starts the processes, and calls the methods of each `Part`."""

from __future__ import annotations

import asyncio
import gc
import multiprocessing
import os
import time
from collections import Counter
from collections.abc import Callable, Coroutine
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, Concatenate, ParamSpec, TypeVar

from benchmarks.fleet.computer import Computer, count_what_arrives
from cluster.api.network.descriptors import raise_descriptor_limit
from cluster.node.process import rare_collections, use_small_tls_buffers
from peer.home.records import ShareKey
from peer.settings import PeerSettings

PEERS_PER_PROCESS = 500  # another process begins above this number, while there are cores
SIGN_INS = (
    6  # at the same time in one process; with more, its handshakes would delay each other until they time out
)
TURNS = 24  # the same for computers that begin or end a download

P = ParamSpec("P")
T = TypeVar("T")


class Part:
    """The computers of one process."""

    def __init__(self, homes: list[PeerSettings]) -> None:
        self._homes = homes
        self._turn = asyncio.Semaphore(TURNS)
        self._computers: list[Computer] = []
        self._starting: list[asyncio.Task[None]] = []

    async def begin_to_start(self, access_key: str, download_seconds_max: float | None) -> None:
        turn = asyncio.Semaphore(SIGN_INS)

        async def start(settings: PeerSettings) -> None:
            async with turn:
                computer = Computer(settings, self._turn)
                await computer.sign_in(access_key)
                await computer.start()
                if download_seconds_max is not None:
                    computer.follow(download_seconds_max)
                self._computers.append(computer)

        self._starting = [asyncio.create_task(start(settings)) for settings in self._homes]

    async def count_started(self) -> int:
        """Raises the error of a computer that could not start."""
        for task in self._starting:
            if task.done():
                task.result()
        gc.freeze()  # a collection over a thousand peers would stop them all for a second
        return len(self._computers)

    async def follow(self, download_seconds_max: float) -> None:
        for computer in self._computers:
            computer.follow(download_seconds_max)

    async def count_acknowledged(self, manifest_id: str) -> int:
        """Raises the error of a computer whose download failed."""
        for computer in self._computers:
            if computer.failure is not None:
                raise computer.failure
        return sum(manifest_id in computer.acknowledged for computer in self._computers)

    async def take_counts(self) -> list[Counter[str]]:
        """Return what each computer has counted since the last call."""
        counts = [computer.counts.copy() for computer in self._computers]
        for computer in self._computers:
            computer.counts.clear()
        return counts

    async def revoked_at(self) -> float:
        return max(computer.revoked_at for computer in self._computers)

    async def cpu_seconds(self) -> float:
        return time.process_time()

    async def offer(self, keys: list[ShareKey]) -> None:
        await asyncio.gather(*(computer.offer(keys) for computer in self._computers))

    async def stop(self) -> None:
        await asyncio.gather(*(computer.stop() for computer in self._computers))

    async def start_again(self) -> None:
        await asyncio.gather(*(computer.start() for computer in self._computers))


def _serve(homes: list[Path], trackers: tuple[str, ...], ca: Path | None, calls: Connection) -> None:
    """Answer calls until the benchmark's process ends."""

    async def serve() -> None:
        part = Part([PeerSettings(home=home, trackers=trackers, ca=ca) for home in homes])
        is_called = asyncio.Event()
        asyncio.get_running_loop().add_reader(calls.fileno(), is_called.set)
        while await is_called.wait():
            is_called.clear()
            if not calls.poll():
                continue
            try:
                method, arguments, named = calls.recv()
            except EOFError:
                os._exit(0)
            calls.send(await method(part, *arguments, **named))

    raise_descriptor_limit(1024 + 8 * len(homes))
    if len(homes) >= PEERS_PER_PROCESS:
        os.nice(5)  # real peers take no processor time from their trackers
    use_small_tls_buffers()
    count_what_arrives()
    with rare_collections():
        asyncio.run(serve())


class Crowd:
    """`close` it. One call at a time."""

    def __init__(self, folder: Path, size: int, trackers: list[str], ca: Path | None) -> None:
        self.size = size
        homes = [folder / str(n) for n in range(size)]
        count = min(-(-size // PEERS_PER_PROCESS), os.cpu_count() or 1)
        context = multiprocessing.get_context("spawn")
        self._calls: list[Connection] = []
        self._processes = []
        for number in range(count):
            ours, theirs = context.Pipe()
            arguments = homes[number::count], tuple(trackers), ca, theirs
            process = context.Process(target=_serve, args=arguments, daemon=True)
            process.start()
            theirs.close()
            self._calls.append(ours)
            self._processes.append(process)

    async def call(
        self,
        method: Callable[Concatenate[Part, P], Coroutine[Any, Any, T]],
        *arguments: P.args,
        **named: P.kwargs,
    ) -> list[T]:
        """Return the result of each process. Raises EOFError if one has failed; it has printed why."""
        for calls in self._calls:
            calls.send((method, arguments, named))
        return [await asyncio.to_thread(calls.recv) for calls in self._calls]

    async def take_counts(self) -> list[Counter[str]]:
        return [counts for part in await self.call(Part.take_counts) for counts in part]

    def close(self) -> None:
        for process in self._processes:
            process.kill()
            process.join()
