"""Streams response bodies to other peers under the upload rate limit.

An upload is aborted when its token expires or is revoked, or when the receiver stops reading. Use only from the
event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Final

from aiohttp import web

from cluster.api.tokens import Claims
from peer.strategy.bandwidth import RateLimiter
from peer.swarm.swarm import Swarm
from trimaran.network.abort import abort
from trimaran.system.sockets import limit_unsent_bytes, reset_on_close

WRITE_BYTES: Final = 256 << 10  # The size of one write without a rate limit.
# The unsent bytes that the kernel buffers per socket. More would delay other responses on a slow link. A fast link gets
# enough for `UNSENT_SECONDS`, because it would otherwise be idle at times, most of all with a long round trip.
UNSENT_BYTES: Final = 128 << 10
UNSENT_BYTES_MAX: Final = 4 << 20
UNSENT_SECONDS: Final = 0.25
WRITE_SECONDS_MAX: Final = 30.0  # A peer that does not read for this long loses its slot.
# Under a rate limit, blocks are smaller and more frequent, so that the receiver does not mistake this peer
# for dead.
BLOCK_BYTES_MAX: Final = 64 << 10
BLOCK_BYTES_MIN: Final = 1 << 10
BLOCK_SECONDS: Final = 0.1


async def _no_check() -> None:
    pass


class Uploads:
    """Sends and tracks all running uploads. `seconds_left` returns the remaining lifetime of a token."""

    def __init__(self, *, seconds_left: Callable[[Claims], float]) -> None:
        self.limiter = RateLimiter()  # Shared by all uploads.
        # Awaited before an upload sends anything. `recheck` can abort the upload meanwhile.
        self.before_upload: Callable[[], Awaitable[None]] = _no_check
        self._seconds_left = seconds_left
        self._loop = asyncio.get_running_loop()
        # The token claims of each upload, and the ids of the manifests whose content it reveals.
        self._active: dict[asyncio.Transport, tuple[Claims, set[str]]] = {}

    def __len__(self) -> int:
        return len(self._active)

    def recheck(self, is_allowed: Callable[[Claims, str], bool]) -> None:
        """Abort the uploads for which `is_allowed(claims, manifest_id)` returns False."""
        for transport, (claims, manifest_ids) in list(self._active.items()):
            if not all(is_allowed(claims, manifest_id) for manifest_id in manifest_ids):
                reset(transport)

    def stop(self) -> None:
        self.recheck(lambda claims, manifest_id: False)

    async def send(
        self,
        request: web.BaseRequest,
        claims: Claims,
        swarm: Swarm,
        body: bytes | memoryview,
        headers: Mapping[str, str],
        base_id: str | None = None,
    ) -> web.StreamResponse:
        """Send a 200 response with a non-empty body, which may be a delta against the manifest `base_id`.

        Any error resets the connection.
        """
        transport = request.transport
        if transport is None or transport.is_closing():
            raise ConnectionResetError("the peer closed the connection")
        response = web.StreamResponse(headers=headers)
        response.content_length = len(body)
        is_piece = "Trimaran-Piece" in headers
        expiry = self._loop.call_later(self._seconds_left(claims), reset, transport)
        self._active[transport] = claims, {swarm.manifest_id, base_id or swarm.manifest_id}
        try:
            await self.before_upload()
            unsent_bytes = int(swarm.upload_rate.bytes_per_second(self._loop.time()) * UNSENT_SECONDS)
            if opened := transport.get_extra_info("socket"):
                limit_unsent_bytes(opened, min(max(unsent_bytes, UNSENT_BYTES), UNSENT_BYTES_MAX))
            await response.prepare(request)
            remaining = memoryview(body)  # Slicing a memoryview does not copy, unlike slicing bytes.
            while remaining:
                count = await self.wait_for_limit(len(remaining))
                data, remaining = remaining[:count], remaining[count:]
                async with asyncio.timeout(WRITE_SECONDS_MAX):
                    await response.write(data)
                    if not remaining:
                        await response.write_eof()
                if is_piece:
                    swarm.upload_rate.add(count, self._loop.time())
        except BaseException:
            reset(transport)  # The headers may be sent already, so only a reset can signal the error.
            raise
        finally:
            expiry.cancel()
            del self._active[transport]
        if is_piece:
            swarm.uploaded_bytes += len(body)
        return response

    async def wait_for_limit(self, bytes_left: int) -> int:
        """Wait until the rate limit allows the next block, and return the block's size in bytes."""
        rate = self.limiter.bytes_per_second
        if not rate:
            return min(bytes_left, WRITE_BYTES)
        count = min(bytes_left, BLOCK_BYTES_MAX, max(BLOCK_BYTES_MIN, int(rate * BLOCK_SECONDS)))
        await asyncio.sleep(self.limiter.take(count, self._loop.time()))
        return count


def reset(transport: asyncio.Transport) -> None:
    """Abort a connection with a TCP reset, which discards the bytes that the kernel has not sent yet."""
    with suppress(AttributeError, OSError):  # A closed TLS connection has no socket.
        reset_on_close(transport.get_extra_info("socket"))
    abort(transport)
