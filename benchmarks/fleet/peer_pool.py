"""Runs thousands of simulated peers in a few worker processes.

`PeerPool` starts the workers, and calls the methods of each worker's `PeerWorker` over a pipe.
"""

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
from typing import Any, Concatenate

from benchmarks.fleet.simulated_peer import SimulatedPeer, count_received_traffic
from cluster.node.process import raised_gc_thresholds
from peer.home.records import ShareKey
from peer.settings import PeerSettings
from trimaran.network.tls_buffers import use_small_tls_buffers
from trimaran.system.resource_limits import raise_descriptor_limit

PEERS_PER_PROCESS = 500  # More peers get another process, up to one process per core.
# Concurrent sign-ins per process. With more, the TLS handshakes would delay each other until they time out.
CONCURRENT_SIGN_INS = 6
# The same limit for peers that start or finish a download.
CONCURRENT_DOWNLOAD_CALLS = 24


class PeerWorker:
    """The simulated peers of one worker process."""

    def __init__(self, homes: list[PeerSettings]) -> None:
        self._homes = homes
        self._turn = asyncio.Semaphore(CONCURRENT_DOWNLOAD_CALLS)
        self._devices: list[SimulatedPeer] = []
        self._starting: list[asyncio.Task[None]] = []

    async def start_in_background(self, access_key: str, download_seconds_max: float | None) -> None:
        """Start signing in all peers in the background. `count_started` reports the progress."""
        turn = asyncio.Semaphore(CONCURRENT_SIGN_INS)

        async def start(settings: PeerSettings) -> None:
            async with turn:
                device = SimulatedPeer(settings, self._turn)
                await device.sign_in(access_key)
                await device.start()
                if download_seconds_max is not None:
                    device.follow(download_seconds_max)
                self._devices.append(device)

        self._starting = [asyncio.create_task(start(settings)) for settings in self._homes]

    async def count_started(self) -> int:
        """Return how many peers have started. Raises the error of a peer that failed to start."""
        for task in self._starting:
            if task.done():
                task.result()
        gc.freeze()  # A full collection over a thousand peers would pause them all for a second.
        return len(self._devices)

    async def follow(self, download_seconds_max: float) -> None:
        for device in self._devices:
            device.follow(download_seconds_max)

    async def count_acknowledged(self, manifest_id: str) -> int:
        """Return how many peers have announced the version. Raises the error of a peer that has failed."""
        for device in self._devices:
            if device.failure is not None:
                raise device.failure
        return sum(manifest_id in device.acknowledged for device in self._devices)

    async def take_counts(self) -> list[Counter[str]]:
        """Return each peer's counters, and reset them."""
        counts = [device.counts.copy() for device in self._devices]
        for device in self._devices:
            device.counts.clear()
        return counts

    async def revoked_at(self) -> float:
        return max(device.revoked_at for device in self._devices)

    async def cpu_seconds(self) -> float:
        return time.process_time()

    async def offer(self, keys: list[ShareKey]) -> None:
        await asyncio.gather(*(device.offer(keys) for device in self._devices))

    async def stop(self) -> None:
        await asyncio.gather(*(device.stop() for device in self._devices))

    async def start_again(self) -> None:
        await asyncio.gather(*(device.start() for device in self._devices))


def _serve(homes: list[Path], trackers: tuple[str, ...], ca: Path | None, calls: Connection) -> None:
    """Run a worker: execute the calls that arrive over the pipe, until the parent process exits."""

    async def serve() -> None:
        part = PeerWorker([PeerSettings(home=home, trackers=trackers, ca=ca) for home in homes])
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
        os.nice(5)  # Real peers would not compete with the trackers for CPU time.
    use_small_tls_buffers()
    count_received_traffic()
    with raised_gc_thresholds():
        asyncio.run(serve())


class PeerPool:
    """A pool of worker processes that simulate `size` peers. Make one call at a time, and `close` it afterwards."""

    def __init__(self, folder: Path, size: int, trackers: list[str], ca: Path | None) -> None:
        self.size = size
        homes = [folder / str(index) for index in range(size)]
        count = min(-(-size // PEERS_PER_PROCESS), os.cpu_count() or 1)
        context = multiprocessing.get_context("spawn")
        self._calls: list[Connection] = []
        self._processes = []
        for number in range(count):
            parent_end, child_end = context.Pipe()
            arguments = homes[number::count], tuple(trackers), ca, child_end
            process = context.Process(target=_serve, args=arguments, daemon=True)
            process.start()
            child_end.close()
            self._calls.append(parent_end)
            self._processes.append(process)

    async def call[**P, T](
        self,
        method: Callable[Concatenate[PeerWorker, P], Coroutine[Any, Any, T]],
        *arguments: P.args,
        **named: P.kwargs,
    ) -> list[T]:
        """Call a `PeerWorker` method in every worker, and return the results. Raises `EOFError` if a worker has crashed."""
        for calls in self._calls:
            calls.send((method, arguments, named))
        return [await asyncio.to_thread(calls.recv) for calls in self._calls]

    async def take_counts(self) -> list[Counter[str]]:
        return [counts for part in await self.call(PeerWorker.take_counts) for counts in part]

    def close(self) -> None:
        for process in self._processes:
            process.kill()
            process.join()
