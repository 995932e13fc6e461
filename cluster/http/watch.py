"""The handler of `GET /v1/watch`, which streams events to the caller (server-sent events).

`dispatcher.py` calls the handler, which opens and closes the stream. In between, `cluster/service/watch/hub.py` writes
the events to a `StreamSink`.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import suppress
from typing import Final

from aiohttp import web

from cluster.api import problems as kinds
from cluster.api import types as t
from cluster.api.network.abort import abort
from cluster.http.handlers import handler
from cluster.service.budget import SLICE_BYTES
from cluster.service.problems import ProblemError
from cluster.service.request import Request
from cluster.service.service import Service
from cluster.service.watch.history import HistoryGoneError
from cluster.service.watch.hub import normal_prefix

PREFIXES_MAX: Final = 256
_HEARTBEAT_SECONDS_MAX: Final = 10.0  # only a write shows that a caller has vanished
_LINGER_SECONDS: Final = 5.0  # for a slow caller to read the last event, which says why the stream ends


class StreamSink:
    """The connection of one stream.

    A short event for a caller that keeps up is written at once, without waking a task. Everything else waits in a
    queue, which `send_until_end` sends in slices.
    """

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        # The queue is not empty at first, so that no event is written before the headers.
        self._queue = bytearray(b"retry: 500\n\n")
        self._is_due = asyncio.Event()
        self._has_ended = False
        # Otherwise the system takes megabytes for a slow caller, and a revocation waits behind them.
        with suppress(AttributeError, OSError):
            line = transport.get_extra_info("socket")
            line.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, SLICE_BYTES)

    async def send_until_end(self, response: web.StreamResponse) -> None:
        """Send the queue until the hub ends the stream. Raises ConnectionError."""
        while self._queue or not self._has_ended:
            if self._queue:
                data = self._queue[:SLICE_BYTES]
                del self._queue[:SLICE_BYTES]
                await response.write(data)
            else:
                self._is_due.clear()
                await self._is_due.wait()

    def write(self, data: bytes) -> None:
        if self.is_closed():
            return
        if self.queued_bytes() or len(data) > SLICE_BYTES:
            self._queue += data
            self._is_due.set()
        else:
            self._transport.write(b"%x\r\n%b\r\n" % (len(data), data))  # a chunk (RFC 9112, 7.1)

    def queued_bytes(self) -> int:
        # A closed TLS transport raises when it is asked for the size of its buffer.
        return 0 if self.is_closed() else len(self._queue) + self._transport.get_write_buffer_size()

    def is_closed(self) -> bool:
        return self._transport.is_closing()

    def end(self) -> None:
        if not self._has_ended:
            self._has_ended = True
            self._is_due.set()
            asyncio.get_running_loop().call_later(_LINGER_SECONDS, self.abort)

    def abort(self) -> None:
        self._queue.clear()
        abort(self._transport)


@handler
async def watch(service: Service, request: Request, _: t.Watch) -> web.StreamResponse:
    prefixes = _prefixes(request)
    since = _since(request)
    heartbeat_rounds = _heartbeat_rounds(service, request)
    await service.barrier()
    if since is not None:
        await _wait_for_revision(service, since)
    if request.http_request.transport is None:
        raise ConnectionResetError("the caller has left")
    sink = StreamSink(request.http_request.transport)
    try:
        service.check_session(request)
        watcher = service.hub.add(request.session, prefixes, sink, since)
    except HistoryGoneError:
        raise _history_gone(service, since or 0) from None
    watcher.heartbeat_rounds = heartbeat_rounds
    try:
        return await _stream(request, sink)
    finally:
        service.hub.remove(watcher)


def _heartbeat_rounds(service: Service, request: Request) -> int:
    """Return in one of how many rounds the caller gets a heartbeat. The default is every round."""
    seconds = min(request.query.heartbeat_ms / 1000, _HEARTBEAT_SECONDS_MAX)
    return max(1, int(seconds / service.settings.heartbeat_seconds))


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


def _prefixes(request: Request) -> tuple[str, ...]:
    asked = request.query.prefix or ["/"]
    if len(asked) > PREFIXES_MAX:
        raise ProblemError(kinds.INVALID, f"At most {PREFIXES_MAX} prefixes can be watched.", field="prefix")
    prefixes = []
    for prefix in asked:
        normal = normal_prefix(prefix)
        if normal is None:
            raise ProblemError(
                kinds.INVALID,
                "A prefix is a resource path without /v1, such as /groups/NAME/files.",
                field="prefix",
            )
        prefixes.append(normal)
    return tuple(dict.fromkeys(prefixes))


def _since(request: Request) -> int | None:
    """Return the revision after which the stream begins. A browser that reconnects sends the latest one in a header."""
    last = request.http_request.headers.get("Last-Event-ID", "")
    if last.isascii() and last.isdigit() and len(last) <= 18:
        return int(last)
    since: int | None = request.query.since
    return since


async def _wait_for_revision(service: Service, since: int) -> None:
    """Wait until this node has reached the revision. Raises `ProblemError` when it does not.

    After the read barrier, this node is not behind any answer of the cluster. So a caller with a higher revision has
    it from before the cluster was restored from a backup.
    """
    if not await service.wait_for_revision(since, service.settings.watch_ahead_seconds):
        raise _history_gone(service, since)


def _history_gone(service: Service, since: int) -> ProblemError:
    return ProblemError(
        kinds.HISTORY_GONE,
        f"A stream cannot begin after revision {since}. This node keeps the events from {service.hub.floor + 1} to "
        f"{service.machine.revision}.",
        field="since",
    )
