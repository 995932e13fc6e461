"""The HTTP handler for `GET /v1/watch`, which streams state changes as server-sent events (SSE).

The hub checks who may see each event, and closes the stream when its login ends. Peers learn of revoked permissions
through this stream, so it must not be delayed by buffering.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from aiohttp import web

from cluster.api import problems as kinds
from cluster.api import types as t
from cluster.api.positions import POSITION_COMMENT
from cluster.http.handlers import handler
from cluster.service.problems import ProblemError
from cluster.service.rate_limits import SLICE_BYTES
from cluster.service.request import Request
from cluster.service.service import Service
from cluster.service.watch.history import HistoryGoneError
from cluster.service.watch.hub import normalize_prefix
from trimaran.network.abort import abort
from trimaran.system.sockets import limit_unsent_bytes

PREFIXES_MAX: Final = 256
_HEARTBEAT_SECONDS_MAX: Final = 10.0  # Only a write detects that a client has disappeared.
_LINGER_SECONDS: Final = 5.0  # The time that a slow client gets to read the final `end` event.


class StreamSink:
    """The hub's `Sink` for one HTTP connection.

    If nothing is queued, a small event is written directly to the transport, without waking a task. All other
    data is queued, and `send_until_end` sends it in chunks. Whenever the result of `position` has changed, a comment
    with it precedes the next event.
    """

    def __init__(self, transport: asyncio.Transport, position: Callable[[], str]) -> None:
        self._transport = transport
        self._position = position
        self._sent_position = ""
        # The queue starts with the SSE reconnection delay, which also keeps events from overtaking the
        # headers.
        self._queue = bytearray(b"retry: 500\n\n")
        self._wakeup = asyncio.Event()
        self._has_ended = False
        # Without this limit, the kernel buffers megabytes for a slow client, and revocations wait behind
        # them.
        with suppress(AttributeError, OSError):
            limit_unsent_bytes(transport.get_extra_info("socket"), SLICE_BYTES)

    async def send_until_end(self, response: web.StreamResponse) -> None:
        """Send the queue until the hub ends the stream. Raises ConnectionError."""
        while self._queue or not self._has_ended:
            if self._queue:
                data = self._queue[:SLICE_BYTES]
                del self._queue[:SLICE_BYTES]
                await response.write(data)
            else:
                self._wakeup.clear()
                await self._wakeup.wait()

    def write(self, data: bytes) -> None:
        """Send or queue bytes without blocking. The hub limits the queue through `queued_bytes`."""
        if self.is_closed():
            return
        if (position := self._position()) != self._sent_position:
            self._sent_position = position
            data = f": {POSITION_COMMENT}{position}\n".encode() + data
        if self.queued_bytes() or len(data) > SLICE_BYTES:
            self._queue += data
            self._wakeup.set()
        else:
            # Chunked coding (RFC 9112, section 7.1).
            self._transport.write(b"%x\r\n%b\r\n" % (len(data), data))

    def queued_bytes(self) -> int:
        # A closed TLS transport raises when it is asked for the size of its buffer.
        return 0 if self.is_closed() else len(self._queue) + self._transport.get_write_buffer_size()

    def is_closed(self) -> bool:
        return self._transport.is_closing()

    def end(self) -> None:
        """Finish the stream after the queued bytes, and abort the connection after `_LINGER_SECONDS`."""
        if not self._has_ended:
            self._has_ended = True
            self._wakeup.set()
            asyncio.get_running_loop().call_later(_LINGER_SECONDS, self.abort)

    def abort(self) -> None:
        self._queue.clear()
        abort(self._transport)


@handler
async def watch(service: Service, request: Request, args: t.Watch) -> web.StreamResponse:
    """Stream events until the client disconnects or the hub ends the stream."""
    prefixes = _prefixes(args.prefix or ["/"])
    since = _since(request, args)
    # Apply every committed write first, so that the login check below cannot miss a revocation.
    await service.barrier()
    # After the read barrier, this node has every committed revision. A higher revision can only come from
    # before the cluster was restored from a backup, so the error tells the client to list the resources again.
    if since is not None and since > service.machine.revision:
        raise _history_gone(service, since)
    if request.http_request.transport is None:
        raise ConnectionResetError("the client has disconnected")
    sink = StreamSink(request.http_request.transport, service.rollback.position)
    try:
        service.check_login(request)
        watcher = service.hub.add(request.login, prefixes, sink, since)
    except HistoryGoneError:
        raise _history_gone(service, since or 0) from None
    heartbeat_seconds = min(args.heartbeat_ms / 1000, _HEARTBEAT_SECONDS_MAX)
    watcher.heartbeat_rounds = max(1, int(heartbeat_seconds / service.settings.heartbeat_seconds))
    try:
        return await _stream(request, sink)
    finally:
        service.hub.remove(watcher)


async def _stream(request: Request, sink: StreamSink) -> web.StreamResponse:
    response = web.StreamResponse(
        headers={
            "Content-Type": "text/event-stream; charset=utf-8",
            "Cache-Control": "no-store",
            "X-Accel-Buffering": "no",
        }
    )
    response.enable_chunked_encoding()
    response.force_close()
    await response.prepare(request.http_request)
    await sink.send_until_end(response)
    return response


def _prefixes(requested: Sequence[str]) -> set[str]:
    if len(requested) > PREFIXES_MAX:
        raise ProblemError(kinds.INVALID, f"At most {PREFIXES_MAX} prefixes can be watched.", field="prefix")
    prefixes = set()
    for prefix in requested:
        normalized = normalize_prefix(prefix)
        if normalized is None:
            raise ProblemError(
                kinds.INVALID,
                "A prefix is a resource path without /v1, such as /groups/NAME/files.",
                field="prefix",
            )
        prefixes.add(normalized)
    return prefixes


def _since(request: Request, args: t.Watch) -> int | None:
    """Return the revision to resume after.

    A reconnecting browser's Last-Event-ID header overrides the query.
    """
    last_event_id = request.http_request.headers.get("Last-Event-ID", "")
    if last_event_id.isascii() and last_event_id.isdigit() and len(last_event_id) <= 18:
        return int(last_event_id)
    return args.since


def _history_gone(service: Service, since: int) -> ProblemError:
    return ProblemError(
        kinds.HISTORY_GONE,
        f"A stream cannot begin after revision {since}. This node keeps the events from {service.hub.floor + 1} to "
        f"{service.machine.revision}.",
        field="since",
    )
