"""A resumable watch on the cluster's event stream (server-sent events from `GET /v1/watch`), similar to
etcd's.

`WatchStream.messages` yields each `WatchMessage` once and in revision order, even across a failover. Between
messages it yields heartbeats, which a tracker sends only while it has a quorum. After `silence_seconds`
without progress, the stream reconnects to the next tracker.

The stream retries forever. To detect an outage, measure the time since the last heartbeat.

Revisions are the same on all nodes. A stream carries:

    ": hb"          A comment, which is a heartbeat.
    ": position P"  A comment with the tracker's position, which covers the events that follow it.
    "data: JSON"    A `WatchMessage` with the events of one revision. Revocations are the exception to the
                    order: a message with `ahead` delivers them early, and they come again in their revision.
    "id: N" alone   No further events match the watch up to revision N, so it can resume from there.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from dataclasses import dataclass

import aiohttp
import msgspec
import orjson

from cluster.api.positions import POSITION_COMMENT
from cluster.api.problems import HISTORY_GONE
from cluster.api.types import Problem, WatchMessage
from cluster.client.candidates import Candidates
from cluster.client.errors import ApiProblem, HistoryGone, Unavailable
from cluster.client.http_exchange import (
    EncodedRequest,
    Exchange,
    Failed,
    RejectedAttempt,
    classify_error,
    classify_failure,
    is_node_local_rejection,
    read_body,
)

_log = logging.getLogger("trimaran.trackers")

# The heartbeat timeout. The client requests two heartbeats in this time. A peer reports an outage after three
# seconds, which leaves one second for the failover.
HEARTBEAT_TIMEOUT_SECONDS = 2.0
_READ_SECONDS_MIN = 0.05  # The timeout of a read that starts after the heartbeat deadline.
EVENT_BYTES_MAX = 16 << 20
# The revisions of a diverged node do not match those of the other nodes, so its stream cannot be resumed there.
_DIVERGED = HISTORY_GONE.document(
    "The state of the tracker that sent the events has diverged.", hint=HISTORY_GONE.advice
)


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """A sign that the tracker is alive and has a quorum."""

    tracker: str  # The URL of the node that sent the heartbeat.
    revision: int = 0  # All messages up to this revision have been yielded.


@dataclass(frozen=True, slots=True)
class ServerEvent:
    """A server-sent event. `data` is None for a comment or a bare event id."""

    data: str | None
    event_id: str
    comment: str = ""


class EventStreamError(Exception):
    """The response is not a valid tracker event stream."""


class EventStreamParser:
    """An incremental parser for server-sent events (WHATWG HTML, 9.2.6). Supports `id`, `data` and comments."""

    def __init__(self) -> None:
        self._rest = b""  # The incomplete last line.
        # The data lines, the id and the size so far of the current event, which an empty line completes.
        self._data: list[str] = []
        self._id = ""
        self._bytes = 0

    def feed(self, chunk: bytes) -> Iterator[ServerEvent]:
        """Yield the events that `chunk` completes. Raises `EventStreamError`.

        The chunk is parsed during the iteration, so exhaust the iterator before feeding the next chunk.
        """
        lines = (self._rest + chunk).split(b"\n")
        self._rest = lines.pop()
        for raw in lines:
            yield from self._parse_line(raw.removesuffix(b"\r"))
        if len(self._rest) + self._bytes > EVENT_BYTES_MAX:
            raise EventStreamError(f"an event is larger than {EVENT_BYTES_MAX} bytes")

    def _parse_line(self, raw: bytes) -> Iterator[ServerEvent]:
        try:
            line = raw.decode()
        except UnicodeDecodeError as error:
            raise EventStreamError("the stream is not UTF-8") from error
        if not line:
            if self._data or self._id:
                yield ServerEvent("\n".join(self._data) if self._data else None, self._id)
            self._data, self._id, self._bytes = [], "", 0
            return
        if line.startswith(":"):
            yield ServerEvent(None, "", line[1:].strip())
            return
        field, _, value = line.partition(":")
        value = value.removeprefix(" ")
        self._bytes += len(raw)
        if field == "data":
            self._data.append(value)
        elif field == "id":
            self._id = value


class _StreamEndedError(Exception):
    """The stream from one tracker ended, and the watch should fail over."""


@dataclass(eq=False)
class WatchStream:
    """One watch, which fails over between trackers and resumes from the last revision seen.

    The resume point is stored in the instance, so only one call of `messages` may be active at a time.
    """

    _exchange: Exchange
    _candidates: Candidates
    _clock: Callable[[], float]  # Monotonic seconds.
    _silence_seconds: float = HEARTBEAT_TIMEOUT_SECONDS

    def __post_init__(self) -> None:
        self._revision = 0  # The resume point: the latest message revision or event id.
        self._has_heartbeat = False  # Whether the current connection has delivered a heartbeat.

    async def messages(
        self, request: Callable[[int], EncodedRequest], since: int, first_tracker: str = ""
    ) -> AsyncGenerator[WatchMessage | Heartbeat]:
        """Yield messages after revision `since`, and heartbeats. `request` builds the request for a revision.

        The first connection goes to the URL `first_tracker`, if that is a known tracker.

        Raises `HistoryGone` if the stream cannot be resumed, and `ApiProblem` for other rejections, such as
        a revoked login.
        """
        self._revision = since
        failed_rounds = 0
        rejected_by: set[str] = set()  # Nodes that rejected the login since the last heartbeat.
        # A round tries each tracker once, best first. The backoff and the connect timeout grow with each round
        # in which no tracker worked.
        while True:
            urls = sorted(self._candidates.ranked(self._clock()), key=first_tracker.__ne__)
            first_tracker = ""
            for url in urls:
                # A changed setting, for example, restarts the client's owner.
                if self._exchange.is_closed:
                    raise Unavailable(
                        "The connection to the trackers was closed.", hint="Start the watch again."
                    )
                self._has_heartbeat = False
                try:
                    connect_seconds = self._candidates.connect_timeout_seconds(failed_rounds + 1)
                    async for item in self._stream_from(url, request(self._revision), connect_seconds):
                        yield item
                except (_StreamEndedError, ApiProblem) as error:
                    if isinstance(error, ApiProblem):
                        rejected_by.add(error.problem.node)
                        if self._is_final(error.problem, rejected_by):
                            raise
                    is_first_failure = self._candidates.record_failure(url, self._clock())
                    if is_first_failure:
                        _log.info(
                            "the event stream of tracker %s ended, failing over: %s",
                            url,
                            error,
                        )
                if self._has_heartbeat:
                    # This stream worked before it ended, so start a new round without a pause.
                    rejected_by.clear()
                    failed_rounds = 0
                    break
            else:  # No tracker sent a heartbeat in this round.
                failed_rounds += 1
                await asyncio.sleep(self._candidates.round_pause_seconds(failed_rounds))

    def _is_final(self, problem: Problem, rejected_by: set[str]) -> bool:
        """Return whether a rejection ends the watch. `rejected_by` includes the node that sent it."""
        # One node's wrong clock can make an access key look expired. Other rejections are the same on
        # every node.
        if not is_node_local_rejection(problem):
            return True
        # A second node must agree, if there is one. Until the cluster size is known, each URL counts as a
        # node.
        node_count = self._candidates.node_count or len(self._candidates.urls())
        return len(rejected_by) >= min(2, node_count)

    async def _stream_from(
        self, url: str, request: EncodedRequest, connect_seconds: float
    ) -> AsyncIterator[WatchMessage | Heartbeat]:
        """Yield the items of one connection. Always ends by raising `_StreamEndedError` or `ApiProblem`."""
        connecting = aiohttp.ClientTimeout(total=None, connect=connect_seconds)
        try:
            async with asyncio.timeout(connect_seconds + self._silence_seconds) as timeout:
                async with self._exchange.open(url, request, connecting, "text/event-stream") as response:
                    if response.status != 200:
                        raise _error_for(classify_error(response, await read_body(response)))
                    # The headers have arrived. From here on, the heartbeat timeout applies.
                    timeout.reschedule(None)
                    async for item in self._read(url, response):
                        yield item
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise _StreamEndedError(classify_failure(error).message) from error
        except EventStreamError as error:
            raise _StreamEndedError(str(error)) from error

    async def _read(
        self, url: str, response: aiohttp.ClientResponse
    ) -> AsyncIterator[WatchMessage | Heartbeat]:
        """Yield the heartbeats and new messages of a response, until it ends or falls silent.

        This advances `_revision`, from which `messages` resumes, and sets `_has_heartbeat`.
        """
        parser = EventStreamParser()
        deadline = self._clock() + self._silence_seconds
        while True:
            # The consumer may have been slow, so always read buffered data before timing out.
            remaining = max(_READ_SECONDS_MIN, deadline - self._clock())
            try:
                async with asyncio.timeout(remaining):
                    chunk = await response.content.readany()
            except TimeoutError as error:
                # If this process was suspended, heartbeats may be buffered although the deadline has passed.
                chunk = response.content.read_nowait()
                if not chunk:
                    raise _StreamEndedError(f"no heartbeat for {self._silence_seconds:g} s") from error
            if not chunk:
                raise _StreamEndedError("the tracker closed the stream")
            for event in parser.feed(chunk):
                if event.comment == "hb":
                    deadline = self._clock() + self._silence_seconds
                    if not self._has_heartbeat:
                        self._has_heartbeat = True
                        self._candidates.record_success(url)
                    yield Heartbeat(url, self._revision)
                elif event.comment.startswith(POSITION_COMMENT):
                    self._exchange.position.advance(event.comment.removeprefix(POSITION_COMMENT))
                elif event.data is not None:
                    message = _parse_message(event.data)
                    if message.reason == "diverged":
                        raise HistoryGone(_DIVERGED)
                    if message.revision > self._revision:
                        self._revision = message.revision
                        # Events extend the deadline too, because on a slow link the heartbeat queues behind
                        # them.
                        deadline = self._clock() + self._silence_seconds
                        yield message
                    elif message.ahead:  # Revocations that the tracker sends early, out of revision order.
                        yield message
                elif event.event_id.isascii() and event.event_id.isdigit():
                    # The tracker has no further events up to this revision, so the next stream can start there.
                    self._revision = max(self._revision, int(event.event_id))


def _parse_message(data: str) -> WatchMessage:
    try:
        return msgspec.convert(orjson.loads(data), WatchMessage, strict=True)
    except (orjson.JSONDecodeError, msgspec.ValidationError) as error:
        raise EventStreamError("malformed event") from error


def _error_for(result: RejectedAttempt | Failed) -> Exception:
    """Return `HistoryGone` for 410, `ApiProblem` for other client errors, and `_StreamEndedError` to fail over."""
    if isinstance(result, Failed):
        return _StreamEndedError(result.message)
    return HistoryGone(result.problem) if result.problem.status == 410 else ApiProblem(result.problem)
