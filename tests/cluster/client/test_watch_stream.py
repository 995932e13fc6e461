"""The event stream across trackers: ordering, deduplication, resumption and heartbeat timeouts."""

from __future__ import annotations

import asyncio
import time
from contextlib import aclosing
from itertools import pairwise
from unittest.mock import Mock

import orjson
import pytest
from aiohttp import web
from fake_trackers import Behaviour, MakeClient, SmallTracker, StartTracker, problem
from hypothesis import given
from hypothesis import strategies as st

from cluster.api.types import WatchMessage
from cluster.client.errors import ApiProblem, HistoryGone
from cluster.client.watch_stream import EVENT_BYTES_MAX, EventStreamError, EventStreamParser, Heartbeat
from testkit.waiting import until


def event(revision: int) -> bytes:
    body = {
        "revision": revision,
        "events": [{"type": "group.created", "path": "/groups/g", "value": revision}],
    }
    return b"id: %d\ndata: %s\n\n" % (revision, orjson.dumps(body))


def stream(history: range, *, then: str | asyncio.Event, starts: list[int] | None = None) -> Behaviour:
    """Send the events after `since`, then stall, close, send heartbeats forever, or abort at an event."""

    async def behave(request: web.Request, body: bytes) -> web.StreamResponse:
        since = int(request.query["since"])
        if starts is not None:
            starts.append(since)
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        await response.write(b": hb\n\n")
        for revision in history:
            if revision > since:
                await response.write(event(revision))
        if isinstance(then, asyncio.Event):
            await then.wait()
            assert request.transport is not None
            request.transport.abort()
        while then == "beat":
            await response.write(b": hb\n\n")
            await asyncio.sleep(0.1)
        if then == "silence":
            await asyncio.sleep(3600)
        return response

    return behave


async def test_resumes_on_another_tracker_without_gap_or_repeat(
    tracker: StartTracker, client: MakeClient
) -> None:
    starts: list[int] = []
    has_five = asyncio.Event()
    first = await tracker(stream(range(1, 6), then=has_five))
    second = await tracker(stream(range(3, 9), then="end", starts=starts))
    third = await tracker(stream(range(1, 12), then="beat", starts=starts))
    seen: list[int] = []
    async with aclosing(client(first, second, third).watch(["/groups/g"], 0)) as changes:
        async for item in changes:
            if isinstance(item, WatchMessage):
                seen.append(item.revision)
                if item.revision == 5:
                    has_five.set()
                if item.revision == 11:
                    break
    assert seen == list(range(1, 12))
    assert starts == [5, 8]


async def test_missing_heartbeats_cause_a_failover(tracker: StartTracker, client: MakeClient) -> None:
    silent = await tracker(stream(range(1, 3), then="silence"))
    living = await tracker(stream(range(1, 5), then="beat"))
    begin = time.monotonic()
    async with aclosing(client(silent, living).watch(["/"], 0)) as changes:
        async for item in changes:
            if isinstance(item, Heartbeat) and item.tracker == living.url:
                break
    assert time.monotonic() - begin > 0.9


async def test_suspended_client_keeps_a_stream_with_a_buffered_heartbeat(
    tracker: StartTracker, client: MakeClient
) -> None:
    is_waiting = asyncio.Event()

    async def beat_and_stall(request: web.Request, body: bytes) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        await response.write(b": hb\n\n")
        await is_waiting.wait()
        await response.write(b": hb\n\n")
        time.sleep(1.1)
        await asyncio.sleep(3600)
        return response

    only = await tracker(beat_and_stall)
    async with aclosing(client(only).watch(["/"], 0, silence_seconds=1.0)) as changes:
        await anext(changes)
        streams = len(only.seen)
        is_waiting.set()
        await anext(changes)
    assert len(only.seen) == streams


async def test_keeps_retrying_while_all_trackers_are_down(
    tracker: StartTracker, client: MakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    pauses = Mock(return_value=0.01)  # Called after each round in which every tracker failed.
    monkeypatch.setattr("cluster.client.candidates.Candidates.round_pause_seconds", pauses)
    only = await tracker(stream(range(1, 3), then="beat"))
    await only.stop()

    async def first_message() -> int:
        async with aclosing(client(only).watch(["/"], 0)) as changes:
            async for item in changes:
                if isinstance(item, WatchMessage):
                    return item.revision
        raise AssertionError

    waiting = asyncio.create_task(first_message())
    await until(lambda: pauses.call_count >= 5 or waiting.done())
    assert not waiting.done()
    await only.start()
    assert await asyncio.wait_for(waiting, 30) == 1


async def test_history_gone_and_other_rejections_are_raised(
    tracker: StartTracker, client: MakeClient
) -> None:
    async def gone(request: web.Request, body: bytes) -> web.StreamResponse:
        return problem(410, "history-gone")

    async def not_a_member(request: web.Request, body: bytes) -> web.StreamResponse:
        return problem(403, "not-a-member")

    with pytest.raises(HistoryGone):
        await anext(client(await tracker(gone)).watch(["/"], 3))
    with pytest.raises(ApiProblem) as caught:
        await anext(client(await tracker(not_a_member)).watch(["/"], 3))
    assert not isinstance(caught.value, HistoryGone)


@pytest.mark.parametrize("data", [b"{]", b'{"unknown":' + b"[" * 50_000], ids=["not JSON", "deeply nested"])
async def test_malformed_stream_causes_a_failover(
    tracker: StartTracker, client: MakeClient, data: bytes
) -> None:
    async def nonsense(request: web.Request, body: bytes) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        await response.prepare(request)
        await response.write(b"data: %b\n\n" % data)
        await asyncio.sleep(3600)
        return response

    living = await tracker(stream(range(1, 2), then="beat"))
    bad: SmallTracker = await tracker(nonsense)
    async with aclosing(client(bad, living).watch(["/"], 0)) as changes:
        async for item in changes:
            if isinstance(item, WatchMessage):
                assert item.revision == 1
                break


@given(
    st.lists(st.one_of(st.just(b": hb\n\n"), st.integers(1, 10**6).map(event)), max_size=8),
    st.lists(st.integers(0, 400), max_size=10),
)
def test_parsing_is_independent_of_chunk_boundaries(parts: list[bytes], cuts: list[int]) -> None:
    whole = b"".join(parts)
    places = sorted({0, len(whole), *(cut for cut in cuts if cut < len(whole))})
    pieces = [whole[a:b] for a, b in pairwise(places)]
    at_once = list(EventStreamParser().feed(whole))
    parser = EventStreamParser()
    assert [found for piece in pieces for found in parser.feed(piece)] == at_once
    assert len(at_once) == len(parts)


def test_oversized_event_is_rejected() -> None:
    parser = EventStreamParser()
    with pytest.raises(EventStreamError):
        for _ in range(20):
            list(parser.feed(b"data: " + b"x" * (EVENT_BYTES_MAX // 16) + b"\n"))


async def test_the_stream_of_a_diverged_tracker_is_not_resumed_elsewhere(
    tracker: StartTracker, client: MakeClient
) -> None:
    async def diverge(request: web.Request, body: bytes) -> web.StreamResponse:
        end = b'event: end\ndata: {"revision": 1, "events": [], "reason": "diverged"}\n\n'
        return web.Response(body=event(1) + end, content_type="text/event-stream")

    trackers = client(await tracker(diverge), await tracker(stream(range(1, 3), then="beat")))
    with pytest.raises(HistoryGone):
        async for item in trackers.watch(["/groups/g"], 0):
            assert not isinstance(item, WatchMessage) or item.revision == 1
