"""Uploads: sending pieces and manifests to other peers, within the upload limit.

`server.py` checks the requests and grants the slots. An upload ends early when its token expires, when the right to it
is withdrawn, or when the other peer stops reading. For use in the event loop only; threads read the files.
"""

from __future__ import annotations

import asyncio
import os
import socket
import struct
from collections.abc import AsyncIterator, Callable
from concurrent.futures import Executor
from contextlib import aclosing, suppress
from pathlib import Path
from typing import Final

from aiohttp import web

from cluster.api.network.abort import abort
from cluster.api.tokens import Claims
from peer.storage.content import SourceChangedError
from peer.strategy.bandwidth import RateLimiter, ShownRate
from peer.strategy.upload_slots import UploadSlots
from peer.swarm.swarm import Swarm

READ_BYTES: Final = 1 << 20  # read from the disk at once, if there is no upload limit
WRITE_BYTES: Final = 256 << 10  # written to a connection at once
WRITE_SECONDS_MAX: Final = 30.0  # a peer that does not read for so long loses its slot
# With an upload limit, blocks are smaller and come more often, so that the receiver does not take a slow peer for a
# dead one.
BLOCK_BYTES_MAX: Final = 64 << 10
BLOCK_BYTES_MIN: Final = 1 << 10
BLOCK_SECONDS: Final = 0.1
RATE_UNKNOWN: Final = 1e6  # bytes per second
_LINGER_RESET: Final = struct.pack("ii", 1, 0)  # SO_LINGER: on, no time


class Uploads:
    """All running uploads. `seconds_left` returns how long a token is valid. `source_changed` is called when a file is
    found to have changed since it was shared. `executor` runs the threads that read."""

    def __init__(
        self,
        *,
        seconds_left: Callable[[Claims], float],
        executor: Executor,
        source_changed: Callable[[Swarm, SourceChangedError], None],
        slots: UploadSlots,
    ) -> None:
        self.limiter = RateLimiter()  # of all uploads together
        self._seconds_left = seconds_left
        self._executor = executor
        self._source_changed = source_changed
        self._slots = slots
        self._loop = asyncio.get_running_loop()
        # The token claims and manifest id of each upload.
        self._rights: dict[asyncio.Transport, tuple[Claims, str]] = {}

    def __len__(self) -> int:
        return len(self._rights)

    def recheck(self, is_allowed: Callable[[Claims, str], bool]) -> None:
        """End the uploads for which `is_allowed(claims, manifest_id)` returns False."""
        for transport, (claims, manifest_id) in list(self._rights.items()):
            if not is_allowed(claims, manifest_id):
                reset(transport)

    def stop(self) -> None:
        """End all uploads."""
        self.recheck(lambda claims, manifest_id: False)

    async def send_piece(
        self,
        request: web.BaseRequest,
        claims: Claims,
        swarm: Swarm,
        index: int,
        part: tuple[int, int],
        status: int,
    ) -> web.StreamResponse:
        """Send a part (start, bytes) of a piece. Raises SourceChangedError before the answer has begun; later errors
        end the connection."""
        start, length = part
        now = self._loop.time()
        rate = self.limiter.bytes_per_second or self._slots.bytes_per_second(now) or RATE_UNKNOWN
        swarm.seed_picker.send_started(claims.peer_id, index, now, length / rate)
        response = web.StreamResponse(status=status, headers={"Trimaran-Piece": str(index)})
        blocks = self._read_piece(swarm, index * swarm.manifest.layout.piece_bytes + start, length)
        is_trial = claims.peer_id == swarm.own_peer_id  # `trial_fetch.py`; it is not shown as an upload
        shown = None if is_trial else swarm.upload_rate
        try:
            await self._send(request, response, claims, swarm.manifest_id, length, blocks, shown)
        except BaseException as error:
            swarm.seed_picker.send_failed(claims.peer_id, index)
            if isinstance(error, SourceChangedError):
                self._source_changed(swarm, error)
            raise
        if not is_trial:
            swarm.uploaded_bytes += length
        return response

    async def send_manifest(
        self, request: web.BaseRequest, claims: Claims, manifest_id: str, file: Path
    ) -> web.StreamResponse:
        """Send the file of a manifest. Errors end the connection."""
        descriptor = await asyncio.to_thread(os.open, file, os.O_RDONLY | os.O_CLOEXEC)
        try:
            length = os.fstat(descriptor).st_size
            response = web.StreamResponse(headers={"Content-Type": "application/msgpack"})
            blocks = self._read_manifest(descriptor, length)
            await self._send(request, response, claims, manifest_id, length, blocks)
            return response
        finally:
            os.close(descriptor)

    async def _send(
        self,
        request: web.BaseRequest,
        response: web.StreamResponse,
        claims: Claims,
        manifest_id: str,
        length: int,
        blocks: AsyncIterator[bytes | bytearray],
        shown: ShownRate | None = None,
    ) -> None:
        transport = request.transport
        if transport is None or transport.is_closing():
            raise ConnectionResetError("the peer closed the connection")
        response.content_length = length
        expiry = self._loop.call_later(self._seconds_left(claims), reset, transport)
        self._rights[transport] = claims, manifest_id
        try:
            async with aclosing(blocks):  # type: ignore[type-var]
                async for block in blocks:
                    if not response.prepared:
                        await response.prepare(request)
                    left = memoryview(block)  # not bytes, which asyncio would copy again and again
                    while left:
                        data, left = left[:WRITE_BYTES], left[WRITE_BYTES:]
                        length -= len(data)
                        if shown is not None:
                            shown.add(len(data), self._loop.time())
                        async with asyncio.timeout(WRITE_SECONDS_MAX):
                            await response.write(data)
                            if not length:
                                await response.write_eof()
                        self._slots.add_bytes(len(data), self._loop.time())
        except BaseException:
            # The answer has begun, so only the end of the connection can report the error.
            if response.prepared:
                reset(transport)
            raise
        finally:
            expiry.cancel()
            del self._rights[transport]

    async def _read_piece(self, swarm: Swarm, start: int, length: int) -> AsyncIterator[bytes | bytearray]:
        """Yield bytes of the concatenated files, from `start` on, as fast as the limit allows."""
        end = start + length
        while start < end:
            count = await self.wait_for_limit(end - start)
            spans = swarm.manifest.layout.spans_of(start, count)
            yield await self._loop.run_in_executor(self._executor, swarm.content.read, spans)
            start += count

    async def _read_manifest(self, descriptor: int, length: int) -> AsyncIterator[bytes | bytearray]:
        """Yield the bytes of an open file, as fast as the limit allows."""
        offset = 0
        while offset < length:
            count = await self.wait_for_limit(length - offset)
            data = await asyncio.to_thread(os.pread, descriptor, count, offset)
            if not data:
                raise OSError("the manifest is shorter than it was")
            yield data
            offset += len(data)

    async def wait_for_limit(self, bytes_left: int) -> int:
        """Wait until the upload limit allows the next block. Return how many bytes it may have."""
        rate = self.limiter.bytes_per_second
        if not rate:
            return min(bytes_left, READ_BYTES)
        count = min(bytes_left, BLOCK_BYTES_MAX, max(BLOCK_BYTES_MIN, int(rate * BLOCK_SECONDS)))
        await asyncio.sleep(self.limiter.take(count, self._loop.time()))
        return count


def reset(transport: asyncio.Transport) -> None:
    """End a connection, and drop the bytes that the kernel has not sent yet."""
    with suppress(AttributeError, OSError):  # a lost TLS connection has no socket
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_RESET)
    abort(transport)
