"""The event stream of `GET /v1/watch`, followed across trackers.

`TrackerClient.watch` returns it, and a peer's group watch (`peer/tracker/group_watch.py`) reads it.

`WatchStream.follow` yields each `WatchMessage` once and in order, also when it must continue at another tracker. Between
the messages it yields the tracker's heartbeats. A tracker sends them only while it has a quorum. After
`silence_seconds` without a heartbeat the follower connects to the next tracker. It tries for ever: a caller that
wants to know whether the trackers can be reached measures the time since the latest heartbeat.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from dataclasses import dataclass

import aiohttp
import msgspec
import orjson
from yarl import URL

from cluster.api.network.backoff import backoff_seconds
from cluster.api.problems import HISTORY_GONE
from cluster.api.types import Problem, WatchMessage
from cluster.client.candidates import ROUND_SECONDS, ROUND_SECONDS_MAX, Candidates
from cluster.client.errors import ApiProblem, HistoryGone
from cluster.client.http_exchange import (
    Exchange,
    Request,
    failure_of,
    parse_problem,
    rests_on_one_node,
)

_log = logging.getLogger("trimaran.trackers")

# The client asks for two heartbeats in this time. One more second is left to reach another tracker (decision 411).
SILENCE_SECONDS = 2.0
EVENT_BYTES_MAX = 16 << 20
# The revisions of a diverged node do not match those of the other nodes, so its stream cannot be resumed there.
_DIVERGED = Problem(
    type=HISTORY_GONE.type,
    title=HISTORY_GONE.title,
    status=HISTORY_GONE.status,
    detail="The state of the tracker that sent the events has diverged.",
    outcome="definite",
    hint=HISTORY_GONE.advice,
    code=HISTORY_GONE.code,
)


@dataclass(frozen=True, slots=True)
class Heartbeat:
    tracker: str  # URL of the node that sent it
    revision: int = 0  # up to which all messages were yielded


@dataclass(frozen=True, slots=True)
class ServerEvent:
    """An event. With `data` None, a comment, or an event id without data."""

    data: str | None
    event_id: str
    comment: str = ""


class EventStreamError(Exception):
    """The bytes are no event stream of a tracker."""


class EventStreamParser:
    """Parses server-sent events (WHATWG HTML, 9.2.6). Knows what trackers send: `id`, `data` and comments."""

    def __init__(self) -> None:
        self._rest = b""
        self._data: list[str] = []
        self._id = ""
        self._bytes = 0

    def feed(self, chunk: bytes) -> Iterator[ServerEvent]:
        lines = (self._rest + chunk).split(b"\n")
        self._rest = lines.pop()
        for raw in lines:
            yield from self._line(raw.removesuffix(b"\r"))
        if len(self._rest) + self._bytes > EVENT_BYTES_MAX:
            raise EventStreamError(f"an event is larger than {EVENT_BYTES_MAX} bytes")

    def _line(self, raw: bytes) -> Iterator[ServerEvent]:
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
    """The stream of one tracker ended. The message says why."""


class WatchStream:
    def __init__(
        self,
        exchange: Exchange,
        candidates: Candidates,
        *,
        clock: Callable[[], float],
        jitter: random.Random,
        silence_seconds: float = SILENCE_SECONDS,
    ) -> None:
        self._exchange = exchange
        self._candidates = candidates
        self._clock = clock
        self._jitter = jitter
        self._silence_seconds = silence_seconds
        self._revision = 0  # of the latest message or event id
        self._has_heartbeat = False  # from the present tracker

    async def follow(
        self, request: Callable[[int], Request], since: int
    ) -> AsyncGenerator[WatchMessage | Heartbeat, None]:
        """Yield the messages after revision `since`, and heartbeats. `request` returns the request for a revision.

        Raises `ApiProblem` for a refusal, such as `HistoryGone` or that of an ended session.
        """
        self._revision = since
        failed_rounds = 0
        refused_by: set[str] = set()  # nodes that refused the session since the last heartbeat
        while True:
            for url in self._candidates.ranked(self._clock()):
                self._has_heartbeat = False
                try:
                    connect = self._candidates.patience_seconds(failed_rounds + 1)
                    async for item in self._follow_one(url, request(self._revision), connect):
                        yield item
                except (_StreamEndedError, ApiProblem) as error:
                    if isinstance(error, ApiProblem):
                        refused_by.add(error.problem.node)
                        node_count = self._candidates.node_count or len(self._candidates.urls())
                        if not rests_on_one_node(error.problem) or len(refused_by) >= min(2, node_count):
                            raise
                    if self._candidates.failed(url, self._clock()):
                        _log.info(
                            "the event stream of tracker %s ended, so another tracker is asked: %s",
                            url,
                            error,
                        )
                if self._has_heartbeat:
                    refused_by.clear()
                    failed_rounds = 0
                    break
            else:
                failed_rounds += 1
                await asyncio.sleep(
                    backoff_seconds(failed_rounds, ROUND_SECONDS, ROUND_SECONDS_MAX, self._jitter)
                )

    async def _follow_one(
        self, url: str, request: Request, connect_seconds: float
    ) -> AsyncIterator[WatchMessage | Heartbeat]:
        headers = request.headers() | {"Accept": "text/event-stream, application/problem+json"}
        try:
            async with asyncio.timeout(connect_seconds + self._silence_seconds) as timeout:
                async with self._exchange.http.get(
                    URL(url + request.path, encoded=True),
                    headers=headers,
                    timeout=aiohttp.ClientTimeout(total=None, connect=connect_seconds),
                    allow_redirects=False,
                ) as response:
                    if response.status != 200:
                        await _raise_refusal(response)
                    timeout.reschedule(None)  # the response has begun
                    async for item in self._read(url, response):
                        yield item
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise _StreamEndedError(failure_of(error).message) from error
        except EventStreamError as error:
            raise _StreamEndedError(str(error)) from error

    async def _read(
        self, url: str, response: aiohttp.ClientResponse
    ) -> AsyncIterator[WatchMessage | Heartbeat]:
        parser = EventStreamParser()
        deadline = self._clock() + self._silence_seconds
        while True:
            # The caller of this generator may have been slow. Then read what has arrived before giving up.
            remaining = max(0.05, deadline - self._clock())
            try:
                async with asyncio.timeout(remaining):
                    chunk = await response.content.readany()
            except TimeoutError as error:
                # If this process stood still, the deadline has come together with the heartbeats.
                if not (chunk := response.content.read_nowait()):
                    raise _StreamEndedError(f"no heartbeat for {self._silence_seconds:g} s") from error
            if not chunk:
                raise _StreamEndedError("the tracker ended it")
            for event in parser.feed(chunk):
                if event.comment == "hb":
                    deadline = self._clock() + self._silence_seconds
                    if not self._has_heartbeat:
                        self._has_heartbeat = True
                        self._candidates.answered(url)
                    yield Heartbeat(url, self._revision)
                elif event.data is not None:
                    message = _message(event.data)
                    if message.reason == "diverged":
                        raise HistoryGone(_DIVERGED)
                    if message.revision > self._revision:
                        self._revision = message.revision
                        # On a slow line, the heartbeat waits behind the events.
                        deadline = self._clock() + self._silence_seconds
                        yield message
                    elif message.ahead:
                        yield message
                elif event.event_id.isascii() and event.event_id.isdigit():
                    # The tracker has no further events up to this revision, so the next stream can start there.
                    self._revision = max(self._revision, int(event.event_id))


def _message(data: str) -> WatchMessage:
    try:
        return msgspec.convert(orjson.loads(data), WatchMessage, strict=True)
    except (orjson.JSONDecodeError, msgspec.ValidationError) as error:
        raise EventStreamError("an event has another form than a tracker's") from error


async def _raise_refusal(response: aiohttp.ClientResponse) -> None:
    body = await response.content.read(1 << 20)
    problem = parse_problem(response.status, response.content_type, body)
    if problem is None:
        raise _StreamEndedError(f"it answers {response.status}, but not as a tracker does")
    if problem.status == 410:
        raise HistoryGone(problem)
    if problem.status < 500:
        raise ApiProblem(problem)
    raise _StreamEndedError(problem.detail or problem.title)
