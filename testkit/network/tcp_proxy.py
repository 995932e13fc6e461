"""A fault-injecting TCP proxy, similar to Toxiproxy. It needs no root privileges.

Each direction of a link can be partitioned, delayed or throttled, and can reset the connection or duplicate or
corrupt a chunk. Faults take effect immediately, also on open connections. All objects belong to one event loop.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
import struct
from dataclasses import dataclass, field

CHUNK_BYTES = 64 * 1024
# A partitioned direction buffers at most this much, and then stops reading.
HELD_BYTES_MAX = 4 << 20


@dataclass
class Direction:
    """The faults and counters of one direction of a link. Probabilities apply to each chunk that is read."""

    held: bool = False  # Partitioned: data is buffered, and neither side is notified.
    delay_seconds: float = 0.0
    bytes_per_second: float = 0.0  # 0 is unlimited.
    corrupt_chance: float = 0.0  # Flips one bit.
    duplicate_chance: float = 0.0  # Sends the chunk twice.
    reset_chance: float = 0.0  # Resets the connection instead of sending the chunk.
    passed_bytes: int = 0
    fault_hits: int = 0  # Counts how often a fault affected traffic.
    _changed: asyncio.Event = field(default_factory=asyncio.Event)

    def set(self, **faults: float) -> None:
        """Set fault fields by name. Raises `ValueError` for an unknown name."""
        for name, value in faults.items():
            if name not in (
                "held",
                "delay_seconds",
                "bytes_per_second",
                "corrupt_chance",
                "duplicate_chance",
                "reset_chance",
            ):
                raise ValueError(f"unknown fault {name!r}")
            setattr(self, name, value)
        self._changed.set()

    def heal(self) -> None:
        self.set(
            held=False,
            delay_seconds=0.0,
            bytes_per_second=0.0,
            corrupt_chance=0.0,
            duplicate_chance=0.0,
            reset_chance=0.0,
        )

    async def until_open(self) -> None:
        while self.held:
            self.fault_hits += 1
            self._changed.clear()
            await self._changed.wait()


class NetworkLink:
    """A proxy from one loopback port to `target`. `forward` is the direction from the client to the target."""

    def __init__(self, name: str, target: tuple[str, int], seed: int) -> None:
        self.name, self.target = name, target
        self.forward, self.backward = Direction(), Direction()
        self._random = random.Random(f"{name}/{seed}")
        self._server: asyncio.Server | None = None
        self._open: set[tuple[asyncio.StreamWriter, asyncio.StreamWriter]] = set()
        self._dropped: set[asyncio.StreamWriter] = set()  # The ends of connections that discard their data.
        self._tasks: set[asyncio.Task[None]] = set()
        self.port = 0

    async def start(self, port: int = 0) -> int:
        """Listen on loopback, and return the port."""
        self._server = await asyncio.start_server(self._accepted, "127.0.0.1", port, limit=CHUNK_BYTES)
        self.port = int(self._server.sockets[0].getsockname()[1])
        return self.port

    async def stop(self) -> None:
        if self._server:
            self._server.close()
        self.reset()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def cut(self, *, forward: bool = True, backward: bool = True) -> None:
        """Partition the link. Connections stay open, but no data passes."""
        if forward:
            self.forward.set(held=True)
        if backward:
            self.backward.set(held=True)

    def heal(self) -> None:
        self.forward.heal()
        self.backward.heal()

    def reset(self) -> int:
        """Reset all open connections with RST, and return their number."""
        pairs = list(self._open)
        for pair in pairs:
            for writer in pair:
                _reset(writer)
        return len(pairs)

    def drop_silently(self) -> int:
        """Discard all further data of the open connections, and return their number. New connections work."""
        for pair in self._open:
            self._dropped.update(pair)
        return len(self._open)

    async def _accepted(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            # A partitioned link also stalls new connections, until the client gives up or the link heals.
            await self.forward.until_open()
            await self.backward.until_open()
            target_reader, target_writer = await asyncio.open_connection(*self.target, limit=CHUNK_BYTES)
        except OSError:
            _reset(writer)
            return
        pair = (writer, target_writer)
        self._open.add(pair)
        tasks = [
            asyncio.ensure_future(self._relay(reader, target_writer, self.forward)),
            asyncio.ensure_future(self._relay(target_reader, writer, self.backward)),
        ]
        self._tasks.update(tasks)
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
            self._tasks.difference_update(tasks)
            self._open.discard(pair)
            self._dropped.difference_update(pair)
            for end in pair:
                end.close()

    async def _relay(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, direction: Direction
    ) -> None:
        """Relay one direction of a connection. The queue keeps a delay from also limiting the bandwidth."""
        queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(maxsize=HELD_BYTES_MAX // CHUNK_BYTES)
        loop = asyncio.get_running_loop()
        sender = asyncio.ensure_future(self._send(queue, writer, direction))
        try:
            while data := await reader.read(CHUNK_BYTES):
                if sender.done():
                    return
                await queue.put((loop.time(), data))
            await queue.put((loop.time(), b""))
            await sender
        finally:
            sender.cancel()
            with contextlib.suppress(asyncio.CancelledError, OSError):
                await sender

    async def _send(
        self, queue: asyncio.Queue[tuple[float, bytes]], writer: asyncio.StreamWriter, direction: Direction
    ) -> None:
        loop = asyncio.get_running_loop()
        while True:
            received_at, data = await queue.get()
            if direction.delay_seconds:
                direction.fault_hits += 1
                await asyncio.sleep(max(0.0, received_at + direction.delay_seconds - loop.time()))
            await direction.until_open()
            if not data:
                if writer.can_write_eof():
                    writer.write_eof()
                return
            if writer in self._dropped:
                direction.fault_hits += 1
                continue
            if direction.reset_chance and self._random.random() < direction.reset_chance:
                direction.fault_hits += 1
                _reset(writer)
                return
            if direction.corrupt_chance and self._random.random() < direction.corrupt_chance:
                direction.fault_hits += 1
                data = _flip_random_bit(data, self._random)
            repeat = 1
            if direction.duplicate_chance and self._random.random() < direction.duplicate_chance:
                direction.fault_hits += 1
                repeat = 2
            for _ in range(repeat):
                writer.write(data)
                direction.passed_bytes += len(data)
            try:
                await writer.drain()
            except ConnectionError:
                return
            if direction.bytes_per_second:
                direction.fault_hits += 1
                await asyncio.sleep(len(data) * repeat / direction.bytes_per_second)


def _flip_random_bit(data: bytes, rng: random.Random) -> bytes:
    index = rng.randrange(len(data))
    return data[:index] + bytes([data[index] ^ (1 << rng.randrange(8))]) + data[index + 1 :]


def _reset(writer: asyncio.StreamWriter) -> None:
    """Close with RST instead of FIN."""
    sock = writer.get_extra_info("socket")
    if sock is not None and sock.fileno() >= 0:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    writer.transport.abort()
