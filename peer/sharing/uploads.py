"""Uploads: sending answers to other peers, within the upload limit.

`server.py` checks the requests and grants the slots. An upload ends early when its token expires, when the right to it
is withdrawn, or when the other peer stops reading. For use in the event loop only.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Final

from aiohttp import web

from cluster.api.network.abort import abort
from cluster.api.tokens import Claims
from peer.strategy.bandwidth import RateLimiter
from peer.strategy.upload_slots import UploadSlots
from peer.swarm.swarm import Swarm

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
    """All running uploads. `seconds_left` returns how long a token is valid."""

    def __init__(self, *, seconds_left: Callable[[Claims], float], slots: UploadSlots) -> None:
        self.limiter = RateLimiter()  # of all uploads together
        self._seconds_left = seconds_left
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

    def seconds_for(self, size_bytes: int) -> float:
        """Estimate how long it takes to send so many bytes."""
        rate = (
            self.limiter.bytes_per_second or self._slots.bytes_per_second(self._loop.time()) or RATE_UNKNOWN
        )
        return size_bytes / rate

    async def send(
        self,
        request: web.BaseRequest,
        claims: Claims,
        swarm: Swarm,
        body: bytes | memoryview,
        headers: Mapping[str, str],
    ) -> web.StreamResponse:
        """Send an answer that is not empty. Errors end the connection."""
        transport = request.transport
        if transport is None or transport.is_closing():
            raise ConnectionResetError("the peer closed the connection")
        response = web.StreamResponse(headers=headers)
        response.content_length = len(body)
        is_piece = "Trimaran-Piece" in headers
        expiry = self._loop.call_later(self._seconds_left(claims), reset, transport)
        self._rights[transport] = claims, swarm.manifest_id
        try:
            await response.prepare(request)
            left = memoryview(body)  # not bytes, which asyncio would copy again and again
            while left:
                count = await self.wait_for_limit(len(left))
                data, left = left[:count], left[count:]
                async with asyncio.timeout(WRITE_SECONDS_MAX):
                    await response.write(data)
                    if not left:
                        await response.write_eof()
                self._slots.add_bytes(count, self._loop.time())
                if is_piece:
                    swarm.upload_rate.add(count, self._loop.time())
        except BaseException:
            reset(transport)  # the answer has begun, so only the end of the connection can report the error
            raise
        finally:
            expiry.cancel()
            del self._rights[transport]
        swarm.uploaded_bytes += len(body) if is_piece else 0
        return response

    async def wait_for_limit(self, bytes_left: int) -> int:
        """Wait until the upload limit allows the next block. Return how many bytes it may have."""
        rate = self.limiter.bytes_per_second
        if not rate:
            return min(bytes_left, WRITE_BYTES)
        count = min(bytes_left, BLOCK_BYTES_MAX, max(BLOCK_BYTES_MIN, int(rate * BLOCK_SECONDS)))
        await asyncio.sleep(self.limiter.take(count, self._loop.time()))
        return count


def reset(transport: asyncio.Transport) -> None:
    """End a connection, and drop the bytes that the kernel has not sent yet."""
    with suppress(AttributeError, OSError):  # a lost TLS connection has no socket
        transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _LINGER_RESET)
    abort(transport)
