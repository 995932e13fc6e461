"""A session rejection from a single node, whose clock or state may be wrong, needs confirmation."""

from __future__ import annotations

import asyncio

import pytest
from aiohttp import web
from fake_trackers import Behaviour, MakeClient, SmallTracker, StartTracker, answer, done, no_leader, problem

from cluster.client.errors import ApiProblem, Unavailable
from cluster.client.watch_stream import Heartbeat


def expired(node: str) -> Behaviour:
    async def behave(request: web.Request, body: bytes) -> web.StreamResponse:
        return problem(401, "unauthenticated", node=node)

    return behave


async def beating(request: web.Request, body: bytes) -> web.StreamResponse:
    response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
    await response.prepare(request)
    while True:
        await response.write(b": hb\n\n")
        await asyncio.sleep(0.05)


async def cluster_of(tracker: StartTracker, *behaviours: Behaviour) -> list[SmallTracker]:
    trackers = [await tracker(behave) for behave in behaviours]
    for member in trackers:
        member.nodes = [other.url for other in trackers]
    return trackers


async def test_second_node_must_confirm_a_login_rejection(tracker: StartTracker, client: MakeClient) -> None:
    wrong, right = await cluster_of(tracker, expired("n1"), done)
    trackers = client(wrong, right)
    assert (await trackers.create_group("g")).revision == 7
    assert (await trackers.create_group("h")).revision == 7
    assert len(wrong.seen) <= 2, "the node that is wrong is asked last from now on"


async def test_second_node_is_discovered_if_only_the_faulty_one_is_configured(
    tracker: StartTracker, client: MakeClient
) -> None:
    wrong, _ = await cluster_of(tracker, expired("n1"), done)
    assert (await client(wrong).create_group("g")).revision == 7


async def test_rejection_by_two_nodes_is_final(tracker: StartTracker, client: MakeClient) -> None:
    nodes = await cluster_of(tracker, expired("n1"), expired("n2"), done)
    with pytest.raises(ApiProblem) as caught:
        await client(*nodes).create_group("g")
    assert caught.value.code == "unauthenticated"


async def test_rejection_is_final_in_a_single_node_cluster(tracker: StartTracker, client: MakeClient) -> None:
    (only,) = await cluster_of(tracker, expired("n1"))
    with pytest.raises(ApiProblem):
        await client(only).create_group("g")


async def test_one_node_with_two_urls_counts_once(tracker: StartTracker, client: MakeClient) -> None:
    nodes = await cluster_of(tracker, expired("n1"), expired("n1"), no_leader)
    trackers = client(*nodes)
    await trackers.status()
    with pytest.raises(Unavailable, match="only this node rejected the request"):
        await trackers.with_timeout(0.5).create_group("g")


async def test_rejection_of_a_future_idempotency_key_needs_confirmation(
    tracker: StartTracker, client: MakeClient
) -> None:
    async def behind(request: web.Request, body: bytes) -> web.StreamResponse:
        return answer(
            {"type": "/problems/invalid", "title": "", "status": 400, "detail": "", "outcome": "definite"}
            | {"field": "Idempotency-Key", "code": "invalid", "node": "n1"},
            400,
            "application/problem+json",
        )

    wrong, right = await cluster_of(tracker, behind, done)
    assert (await client(wrong, right).create_group("g")).revision == 7


async def test_event_stream_fails_over_after_a_login_rejection(
    tracker: StartTracker, client: MakeClient
) -> None:
    wrong, right = await cluster_of(tracker, expired("n1"), beating)
    trackers = client(wrong, right)
    await trackers.status()
    beat = await asyncio.wait_for(anext(trackers.watch(["/"], 0)), 30)
    assert isinstance(beat, Heartbeat)
    assert beat.tracker == right.url
