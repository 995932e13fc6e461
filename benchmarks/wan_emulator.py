"""A WAN emulator: a TCP proxy that adds latency and limits bandwidth. It avoids netem, which some kernels lack.

    python -m benchmarks.wan_emulator LISTEN_HOST LISTEN_PORT TARGET_HOST TARGET_PORT ROUND_TRIP_SECONDS BYTES_PER_SECOND

All connections share the bandwidth of each direction, and every byte is delayed by half the round-trip time. Like a
router, the proxy queues at most a quarter of a second of traffic, and then applies backpressure to the sender.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from collections import deque

QUEUE_SECONDS = 0.25
READ_BYTES = 128 * 1024


class Direction:
    """The transmission schedule of one direction of the link. Times are event loop times."""

    def __init__(self, delay_seconds: float, bytes_per_second: float) -> None:
        self.delay_seconds = delay_seconds
        self.bytes_per_second = bytes_per_second
        self._free_at = 0.0

    def schedule(self, count: int, now: float) -> float:
        """Reserve the link for `count` bytes, and return the time at which they arrive."""
        self._free_at = max(self._free_at, now) + count / self.bytes_per_second
        return self._free_at + self.delay_seconds

    def backlog_seconds(self, now: float) -> float:
        return self._free_at - now


async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, direction: Direction) -> None:
    """Relay one direction of a connection, delivering each chunk at its scheduled time."""
    loop = asyncio.get_running_loop()
    in_flight: deque[tuple[float, bytes]] = deque()
    has_data = asyncio.Event()

    async def deliver() -> None:
        while True:
            while not in_flight:
                has_data.clear()
                await has_data.wait()
            deliver_at, data = in_flight.popleft()
            if (wait := deliver_at - loop.time()) > 0:
                await asyncio.sleep(wait)
            if not data:
                return
            writer.write(data)
            await writer.drain()

    delivering = asyncio.create_task(deliver())
    try:
        while not delivering.done():
            data = await reader.read(READ_BYTES)
            in_flight.append((direction.schedule(len(data), loop.time()), data))
            has_data.set()
            if not data:
                await delivering
                return
            if (backlog := direction.backlog_seconds(loop.time())) > QUEUE_SECONDS:
                await asyncio.sleep(backlog - QUEUE_SECONDS)
    except ConnectionError:
        return
    finally:
        delivering.cancel()
        writer.close()


async def main() -> None:
    host, port, target_host, target_port, round_trip, rate = sys.argv[1:7]
    forward, backward = (Direction(float(round_trip) / 2, float(rate)) for _ in range(2))
    tasks: set[asyncio.Task[None]] = set()

    async def accepted(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            target_reader, target_writer = await asyncio.open_connection(
                target_host, int(target_port), limit=READ_BYTES
            )
        except OSError:
            writer.close()
            return
        for coroutine in (relay(reader, target_writer, forward), relay(target_reader, writer, backward)):
            task = asyncio.create_task(coroutine)
            tasks.add(task)
            task.add_done_callback(tasks.discard)

    server = await asyncio.start_server(accepted, host, int(port), limit=READ_BYTES)
    print("ready", flush=True)
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    await stopping.wait()
    server.close()


asyncio.run(main())
