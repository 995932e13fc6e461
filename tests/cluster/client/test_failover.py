"""Client failover, against real servers that crash, hang, reject requests and drop connections."""

from __future__ import annotations

import asyncio
import itertools
import random
import socket
import time
import uuid

import pytest
from aiohttp import web
from fake_trackers import (
    Behaviour,
    MakeClient,
    StartTracker,
    done,
    drop,
    half_an_answer,
    hang,
    in_turn,
    no_leader,
    problem,
)

from cluster.api.types import Health
from cluster.client.candidates import CONNECT_TIMEOUT_SECONDS_MIN, Candidates
from cluster.client.errors import ApiProblem, TrackerError, Unavailable, UnknownOutcome
from cluster.client.failover import ATTEMPT_SECONDS, HEDGE_EXTRA_SECONDS
from cluster.client.idempotency import new_idempotency_key
from peer.errors import translate_tracker_error
from testkit.network.ports import free_ports
from testkit.waiting import HANG_SECONDS
from trimaran_cli.common_options import DEFAULTS


class Unanswering:
    """A port that accepts connections but never responds, like a frozen process."""

    def __enter__(self) -> str:
        self._socket = socket.socket()
        self._socket.bind(("127.0.0.1", 0))
        self._socket.listen(8)
        return f"https://127.0.0.1:{self._socket.getsockname()[1]}"

    def __exit__(self, *_: object) -> None:
        self._socket.close()


@pytest.mark.parametrize("behave", [hang, no_leader, half_an_answer, drop])
@pytest.mark.parametrize("operation", ["read", "write"])
async def test_request_is_hedged_before_the_attempt_times_out(
    tracker: StartTracker, client: MakeClient, behave: Behaviour, operation: str
) -> None:
    bad, good = await tracker(behave), await tracker(done)
    trackers = client(bad, good).with_timeout(ATTEMPT_SECONDS - 0.1)
    if operation == "write":
        assert (await trackers.create_group("g")).revision == 7
    else:
        assert await trackers.send(Health())
    assert len(bad.seen) == 1
    assert len(good.seen) == 1


def test_the_next_tracker_is_asked_within_a_second() -> None:
    assert Candidates(["a"], random.Random(1)).connect_timeout_seconds() + HEDGE_EXTRA_SECONDS < 1


async def test_dead_and_frozen_trackers_are_skipped_and_remembered(
    tracker: StartTracker, client: MakeClient
) -> None:
    good, hanging = await tracker(done), await tracker(hang)
    with Unanswering() as frozen:
        trackers = client(f"https://127.0.0.1:{free_ports(1)[0]}", frozen, hanging, good)
        for number in range(21):
            await trackers.create_group(f"g{number}")
    assert len(hanging.seen) < 10, "what was found out is remembered"
    assert len(good.seen) == 21


async def test_pool_shrinks_to_one_connection_after_a_burst(
    tracker: StartTracker, client: MakeClient
) -> None:
    """With FIFO reuse, no connection would stay idle long enough to be closed."""
    connections: list[object] = []
    are_three_open = asyncio.Event()

    async def note(request: web.Request, body: bytes) -> web.StreamResponse:
        connections.append(request.transport)
        if len(connections) == 3:
            are_three_open.set()
        await are_three_open.wait()
        return await done(request, body)

    trackers = client(await tracker(note))
    await trackers.status()  # Otherwise the client would request the status in the background.
    await asyncio.gather(*(trackers.create_group(name) for name in "abc"))
    for name in "defg":
        await trackers.create_group(name)
    assert len(set(connections[:3])) == 3
    assert len(set(connections[-4:])) == 1


async def test_write_keeps_its_idempotency_key_across_trackers_and_retries(
    tracker: StartTracker, client: MakeClient
) -> None:
    first = await tracker(in_turn(drop, no_leader, no_leader))
    second = await tracker(in_turn(half_an_answer, no_leader, done))
    trackers = client(first, second)
    await trackers.create_group("g")
    keys = {seen.key for seen in first.seen + second.seen}
    assert len(keys) == 1
    assert uuid.UUID(keys.pop() or "").version == 7
    assert len(second.seen) == 3
    assert len({seen.body for seen in first.seen + second.seen}) == 1
    await trackers.create_group("g")
    assert len({seen.key for seen in first.seen + second.seen}) == 2, "another write, another key"


async def test_explicit_idempotency_key_is_sent_unchanged(tracker: StartTracker, client: MakeClient) -> None:
    good = await tracker(done)
    key = new_idempotency_key()
    await client(good).with_idempotency_key(key).create_group("g")
    await client(good).with_idempotency_key(key).create_group("g")
    assert [seen.key for seen in good.seen] == [key, key]


async def test_rejection_is_final_and_not_retried(tracker: StartTracker, client: MakeClient) -> None:
    async def taken(request: web.Request, body: bytes) -> web.StreamResponse:
        return problem(409, "name-taken")

    first, second = await tracker(taken), await tracker(done)
    with pytest.raises(ApiProblem) as caught:
        await client(first, second).create_group("g")
    assert (caught.value.status, caught.value.code, caught.value.outcome) == (409, "name-taken", "definite")
    assert not second.seen


async def test_too_old_request_is_rejected_once_with_its_code(
    tracker: StartTracker, client: MakeClient
) -> None:
    async def too_old(request: web.Request, body: bytes) -> web.StreamResponse:
        return problem(409, "request-too-old", "indefinite")

    first, second = await tracker(too_old), await tracker(done)
    with pytest.raises(ApiProblem) as caught:
        await client(first, second).create_group("g")
    assert (caught.value.code, caught.value.outcome) == ("request-too-old", "indefinite")
    assert len(first.seen) == 1
    assert not second.seen


async def test_no_reachable_tracker_is_a_definite_failure(client: MakeClient) -> None:
    trackers = client(*(f"https://127.0.0.1:{port}" for port in free_ports(2))).with_timeout(1.0)
    with pytest.raises(Unavailable) as caught:
        await asyncio.wait_for(trackers.create_group("g"), HANG_SECONDS)
    assert caught.value.outcome == "definite"


async def test_no_leader_is_a_definite_failure(tracker: StartTracker, client: MakeClient) -> None:
    with pytest.raises(Unavailable) as caught:
        await client(await tracker(no_leader), await tracker(no_leader)).with_timeout(0.8).create_group("g")
    assert "because no-leader" in caught.value.message


@pytest.mark.parametrize("behave", [drop, half_an_answer, hang])
async def test_write_that_may_have_arrived_has_an_unknown_outcome(
    tracker: StartTracker, client: MakeClient, behave: Behaviour
) -> None:
    bad = await tracker(in_turn(behave, no_leader))
    with pytest.raises(UnknownOutcome) as caught:
        await client(bad, await tracker(no_leader)).with_timeout(1.0).create_group("g")
    assert caught.value.outcome == "indefinite"
    assert caught.value.idempotency_key == bad.seen[0].key


async def test_an_indefinite_problem_stays_indefinite(tracker: StartTracker, client: MakeClient) -> None:
    async def unsure(request: web.Request, body: bytes) -> web.StreamResponse:
        return problem(504, "outcome-unknown", "indefinite")

    with pytest.raises(UnknownOutcome):
        await client(await tracker(unsure), await tracker(no_leader)).with_timeout(2.5).create_group("g")


async def test_login_rejection_after_a_lost_response_leaves_the_outcome_unknown(
    tracker: StartTracker, client: MakeClient
) -> None:
    """Logging out ends the login, so the retry is rejected because the first attempt succeeded."""

    async def signed_out(request: web.Request, body: bytes) -> web.StreamResponse:
        return problem(401, "session-unknown")

    with pytest.raises(UnknownOutcome):
        await client(await tracker(drop), await tracker(signed_out)).log_out()


async def test_a_read_that_failed_is_definite(tracker: StartTracker, client: MakeClient) -> None:
    with pytest.raises(Unavailable):
        await client(await tracker(drop)).with_timeout(0.5).list_groups()


async def test_operator_commands_are_not_retried_after_an_unknown_outcome(
    tracker: StartTracker, client: MakeClient
) -> None:
    bad, good = await tracker(drop), await tracker(done)
    with pytest.raises(UnknownOutcome):
        await client(bad, good).remove_node("n3")
    assert len(bad.seen) == 1
    assert not good.seen


async def test_waits_for_an_election(tracker: StartTracker, client: MakeClient) -> None:
    until = time.monotonic() + 1.2

    async def electing(request: web.Request, body: bytes) -> web.StreamResponse:
        return await (no_leader if time.monotonic() < until else done)(request, body)

    trackers = client(*[await tracker(electing) for _ in range(3)])
    assert (await trackers.create_group("g")).revision == 7


async def test_a_tracker_that_returns_is_used_again(tracker: StartTracker, client: MakeClient) -> None:
    only = await tracker(done)
    trackers = client(only)
    await trackers.create_group("a")
    await only.stop()
    with pytest.raises(TrackerError):
        await trackers.with_timeout(0.5).create_group("b")
    await only.start()
    await trackers.create_group("c")


async def test_a_client_certificate_is_not_needed_to_be_told_what_is_wrong(client: MakeClient) -> None:
    with pytest.raises(Unavailable):
        client()
    for text in ("https://", "http://a:1", "ftp://a:1", "https://a:99999", ""):
        with pytest.raises(Unavailable):
            client(text)


async def test_unsupported_request_fails_immediately(tracker: StartTracker, client: MakeClient) -> None:
    async def unsupported(request: web.Request, body: bytes) -> web.StreamResponse:
        return problem(501, "unsupported")

    first, second = await tracker(unsupported), await tracker(unsupported)
    with pytest.raises(ApiProblem) as caught:
        await client(first, second).transfer_leadership()
    assert caught.value.code == "unsupported"
    assert [len(first.seen), len(second.seen)] == [1, 1]


async def test_responses_from_other_servers_are_recognized(tracker: StartTracker, client: MakeClient) -> None:
    async def page(request: web.Request, body: bytes) -> web.StreamResponse:
        return web.Response(status=404, text="<html>nothing here", content_type="text/html")

    with pytest.raises(Unavailable) as caught:
        await client(await tracker(page)).with_timeout(0.5).whoami()
    assert "not from a tracker" in caught.value.message


async def test_a_busy_cluster_does_not_get_every_request_twice(
    tracker: StartTracker, client: MakeClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    delay_seconds = 0.0

    async def slow(request: web.Request, body: bytes) -> web.StreamResponse:
        await asyncio.sleep(delay_seconds)
        return await done(request, body)

    nodes = [await tracker(slow) for _ in range(3)]
    monkeypatch.setattr("cluster.client.candidates.CONNECT_TIMEOUT_SECONDS_MAX", 600.0)
    monkeypatch.setattr("cluster.client.failover.ATTEMPT_SECONDS", 600.0)
    # The fake clock makes every attempt look slow.
    trackers = client(*nodes, clock=itertools.count(step=10).__next__).with_timeout(1e6)
    for _ in range(2):
        await trackers.send(Health())
    # Longer than the hedging delay of a cluster that has been fast.
    delay_seconds = 2 * (CONNECT_TIMEOUT_SECONDS_MIN + HEDGE_EXTRA_SECONDS)
    before = sum(len(node.seen) for node in nodes)
    await asyncio.gather(*(trackers.send(Health()) for _ in range(5)))
    assert sum(len(node.seen) for node in nodes) - before == 5


async def wrong_password(request: web.Request, body: bytes) -> web.StreamResponse:
    return problem(401, "bad-credentials", node="n1")


def slow_at_first(first: Behaviour, second: Behaviour) -> Behaviour:
    """One node with two URLs, which finishes the first attempt only after responding to the second."""
    second_answered = asyncio.Event()

    async def late(request: web.Request, body: bytes) -> web.StreamResponse:
        await second_answered.wait()
        return await first(request, body)

    async def early(request: web.Request, body: bytes) -> web.StreamResponse:
        response = await second(request, body)
        await response.prepare(request)
        await response.write_eof()
        second_answered.set()
        return response

    return in_turn(late, early)


async def test_write_rejected_on_every_attempt_is_rejected(tracker: StartTracker, client: MakeClient) -> None:
    node = slow_at_first(wrong_password, wrong_password)
    with pytest.raises(ApiProblem) as caught:
        await client(await tracker(node), await tracker(node)).change_password("wrong", "a new password")
    assert (caught.value.code, caught.value.outcome) == ("bad-credentials", "definite")


async def test_slow_successful_attempt_wins_over_a_rejected_retry(
    tracker: StartTracker, client: MakeClient
) -> None:
    node = slow_at_first(done, wrong_password)
    trackers = client(await tracker(node), await tracker(node))
    assert (await trackers.change_password("right", "a new password")).revision == 7


async def test_lost_slow_attempt_makes_a_rejected_write_indefinite(
    tracker: StartTracker, client: MakeClient
) -> None:
    node = slow_at_first(drop, wrong_password)
    with pytest.raises(UnknownOutcome):
        await client(await tracker(node), await tracker(node)).change_password("right", "a new password")


@pytest.mark.parametrize("behave", [drop, hang])
async def test_a_rejected_post_that_changes_nothing_is_definite_regardless_of_other_attempts(
    tracker: StartTracker, client: MakeClient, behave: Behaviour
) -> None:
    with pytest.raises(ApiProblem) as caught:
        await client(await tracker(behave), await tracker(wrong_password)).issue_token("boats", "a" * 52)
    assert (caught.value.code, caught.value.outcome) == ("bad-credentials", "definite")


async def test_unknown_outcome_is_mentioned_once_in_the_message(
    tracker: StartTracker, client: MakeClient, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(UnknownOutcome) as caught:
        await client(await tracker(drop)).remove_node("n3")
    DEFAULTS.output.error(translate_tracker_error(caught.value))
    assert capsys.readouterr().err.count("may have taken effect") == 1


@pytest.mark.parametrize("detail", ["No leader; nothing was done.", "No leader. Nothing was changed."])
async def test_an_unknown_outcome_does_not_say_that_nothing_was_done(
    tracker: StartTracker, client: MakeClient, detail: str
) -> None:
    async def reject(_request: web.Request, _body: bytes) -> web.Response:
        body = {
            "type": "about:blank",
            "title": "No leader",
            "status": 503,
            "code": "no-leader",
            "outcome": "definite",
        }
        return web.json_response(
            body | {"detail": detail},
            status=503,
            content_type="application/problem+json",
        )

    with pytest.raises(UnknownOutcome, match="No leader") as caught:
        await client(await tracker(reject), await tracker(drop)).remove_node("n3")
    assert "nothing was" not in caught.value.message.lower()


async def test_non_retryable_request_is_not_resent_after_a_lost_response(
    tracker: StartTracker, client: MakeClient
) -> None:
    first, second = await tracker(drop), await tracker(drop)
    with pytest.raises(UnknownOutcome):
        await client(first, second).with_timeout(1).transfer_leadership()
    assert len(first.seen) + len(second.seen) == 1
