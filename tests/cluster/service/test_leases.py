"""Tests for peer leases, with a fake clock and a fake log, but the real state machine."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import create_autospec

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.service.peers.leases import ROUNDS_PER_LEASE, SLICE_SECONDS, Expiry, LeaseTimer, Renewals
from cluster.service.service import Service
from state_machine.commands import ExpirePeers, RenewPeers
from testkit.logins import peer_of
from testkit.trackers.in_memory import Trackers, file_body, manifest_id, running
from testkit.waiting import until

LEASE = 30.0


def test_a_counter_that_is_unchanged_for_a_lease_times_out() -> None:
    timer = LeaseTimer(LEASE)
    assert timer.observe([("a", 1), ("b", 1)], 0.0) == []
    assert timer.observe([("a", 2), ("b", 1)], 29.0) == []
    assert timer.observe([("a", 2), ("b", 1)], 30.0) == [("b", 1)]
    assert timer.observe([("a", 2)], 59.0) == [("a", 2)], "timed from the first observation at 29 s"


def test_an_election_restarts_all_timers() -> None:
    timer = LeaseTimer(LEASE)
    timer.observe([("a", 1)], 0.0)
    timer.restart()
    assert timer.observe([("a", 1)], 1_000.0) == [], "a new leader starts timing from zero"
    assert timer.observe([("a", 1)], 1_029.0) == []
    assert timer.observe([("a", 1)], 1_030.0) == [("a", 1)]


def test_a_removed_lease_is_no_longer_timed() -> None:
    timer = LeaseTimer(LEASE)
    timer.observe([("a", 1), ("b", 1)], 0.0)
    timer.observe([("b", 1)], 1.0)
    assert len(timer) == 1


@given(
    steps=st.lists(
        st.tuples(st.floats(0.1, 20.0), st.sets(st.sampled_from("abc")), st.booleans()), max_size=30
    )
)
def test_a_lease_expires_exactly_after_the_lease_duration(
    steps: list[tuple[float, set[str], bool]],
) -> None:
    """In each step, time passes, some leases are renewed, and a new leader may be elected.

    The model records when the current leader first saw each peer's current counter.
    """
    timer, counters, first_seen, now = LeaseTimer(LEASE), dict.fromkeys("abc", 0), {}, 0.0
    for seconds, renewed, elected in steps:
        now += seconds
        for peer in renewed:
            counters[peer] += 1
            first_seen.pop(peer, None)
        if elected:
            timer.restart()
            first_seen.clear()
        silent = {}
        for part in ("a", "bc"):
            silent.update(timer.observe([(peer, counters[peer]) for peer in part], now, ord(part[0])))
        for peer, counter in counters.items():
            since = first_seen.setdefault(peer, now)
            assert (peer in silent) == (now - since >= LEASE)
            assert silent.get(peer, counter) == counter


async def test_renewals_are_batched_and_kept_after_a_failed_proposal() -> None:
    sent: list[tuple[str, ...]] = []
    reachable = False

    async def propose(command: RenewPeers) -> bool:
        sent.append(command.peer_ids)
        return reachable

    renewals = Renewals(propose)
    await renewals.renew()
    assert sent == [], "no peer announced, so nothing is proposed"
    for peer in ("a", "b", "a"):
        renewals.add(peer)
    await renewals.renew()
    assert (sent, len(renewals)) == ([("a", "b")], 2)
    reachable = True
    renewals.add("c")
    await renewals.renew()
    assert (sorted(sent[-1]), len(renewals)) == (["a", "b", "c"], 0)


async def test_only_a_recently_renewed_peer_waits_for_a_later_round() -> None:
    sent: list[tuple[str, ...]] = []

    async def propose(command: RenewPeers) -> bool:
        sent.append(command.peer_ids)
        return True

    renewals = Renewals(propose)
    for now, peer in [(100, "a"), (103, "a"), (115, "a"), (118, "a"), (121, "from another node")]:
        renewals.add(peer)
        await renewals.renew(now, repeat_seconds=15)
    assert sent == [("a",), ("a",), ("a", "from another node")]


async def test_an_expiry_includes_the_observed_counter() -> None:
    sent: list[ExpirePeers] = []

    async def propose(command: ExpirePeers) -> bool:
        sent.append(command)
        return True

    expiry = Expiry(LeaseTimer(LEASE), propose)
    await expiry.expire_due([[("a", 7)]], 0.0)
    assert await expiry.expire_due([[("a", 7)]], LEASE) == 1
    assert sent == [ExpirePeers((("a", 7),))]


def _slow_parts(parts: int) -> Iterator[list[tuple[str, int]]]:
    for number in range(parts):
        until = time.monotonic() + 2 * SLICE_SECONDS
        while time.monotonic() < until:
            pass
        yield [(f"peer {number}", 1)]


async def test_a_round_over_many_peers_yields_to_other_tasks() -> None:
    expired: list[ExpirePeers] = []

    async def propose(command: ExpirePeers) -> bool:
        expired.append(command)
        return True

    turns = 0

    async def others() -> None:
        nonlocal turns
        while True:
            turns += 1
            await asyncio.sleep(0)

    expiry = Expiry(LeaseTimer(LEASE), propose)
    await expiry.expire_due(_slow_parts(20), 0.0)
    other = asyncio.create_task(others())
    assert await expiry.expire_due(_slow_parts(20), LEASE) == 20
    other.cancel()
    assert turns >= 20
    assert [len(command.peers) for command in expired] == [20]


async def test_an_election_during_a_round_expires_nothing() -> None:
    async def propose(command: ExpirePeers) -> bool:
        raise AssertionError(f"expired under another leader: {command}")

    expiry = Expiry(LeaseTimer(LEASE), propose)
    await expiry.expire_due(_slow_parts(4), 0.0)
    asyncio.get_running_loop().call_soon(expiry.timer.restart)
    assert await expiry.expire_due(_slow_parts(4), LEASE) == 0
    assert await expiry.expire_due(_slow_parts(4), LEASE + 1) == 0


QUICK = {"lease_seconds": 0.4, "announce_seconds": 0.1, "renew_seconds": 0.05}


async def _seeding(trackers: Trackers) -> tuple[str, str]:
    anna = await trackers.user("anna")
    await trackers.group("boats", anna)
    await trackers.call("PUT", "/v1/groups/boats/files/hull", body=file_body(), login=anna)
    peer = peer_of(anna)
    fact = {"group": "boats", "name": "hull", "manifest_id": manifest_id("a"), "complete": True}
    assert (await trackers.announce(peer, anna, whole=True, updates=[fact])).status == 200
    return anna, peer


def _has_lease(trackers: Trackers, peer: str, node: int = 0) -> bool:
    return peer in trackers[node].machine.state.leases


@pytest.mark.parametrize("elections", [0, 3])
async def test_heartbeats_to_any_node_renew_a_lease_and_silence_expires_it(
    tmp_path: Path, elections: int
) -> None:
    now = 0.0  # Only the test advances this clock, so a slow host cannot expire a lease.
    async with running(tmp_path, 3, changes=QUICK, monotonic=lambda: now) as trackers:
        anna, peer = await _seeding(trackers)
        entries = len(trackers.cluster.log)
        for number in range(20):  # This covers two and a half leases.
            reply = await trackers.announce(peer, anna, addresses=[], node=number % 3)
            assert not reply.json["needs_full_announcement"]
            if elections and number % 5 == 4:
                trackers.cluster.elect(f"n{number % 3 + 1}")
            await until(lambda: not any(len(node.service.renewals) for node in trackers.nodes))
            now += 0.05
        assert all(_has_lease(trackers, peer, node) for node in range(3))
        logged = trackers.cluster.log[entries:]
        assert len(logged) <= 3 * 30, "heartbeats are not logged one by one"
        assert trackers[0].service.announcer.logged + trackers[1].service.announcer.logged <= 2

        async with asyncio.timeout(30):
            while any(_has_lease(trackers, peer, node) for node in range(3)):
                now += 0.05
                await asyncio.sleep(0.01)
        revisions = {node.machine.revision for node in trackers.nodes}
        assert len(revisions) == 1, "the lease expires at the same revision on every node"
        swarm = await trackers.call("GET", "/v1/groups/boats/files/hull/swarm", login=anna, node=1)
        assert swarm.json["peers"] == []
        reply = await trackers.announce(peer, anna, addresses=[], node=2)
        assert reply.json["needs_full_announcement"], "an expired peer must announce its complete list"


async def test_leaving_ends_the_lease_immediately(tmp_path: Path) -> None:
    async with running(tmp_path, changes={}) as trackers:
        anna, peer = await _seeding(trackers)
        assert (await trackers.announce(peer, anna, leaving=True)).status == 200
        assert not _has_lease(trackers, peer)


async def test_a_follower_does_not_expire_anyone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    rounds = create_autospec(Service._expiry_round, side_effect=Service._expiry_round)
    monkeypatch.setattr(Service, "_expiry_round", rounds)
    async with running(tmp_path, 2, changes=QUICK) as trackers:
        _, peer = await _seeding(trackers)
        trackers.cluster.elect(None)
        rounds.reset_mock()
        # Wait for two lease durations on each node.
        await until(lambda: rounds.call_count >= 4 * ROUNDS_PER_LEASE)
        assert _has_lease(trackers, peer)
        elected = asyncio.get_running_loop().time()
        trackers.cluster.elect("n2")
        await until(lambda: not _has_lease(trackers, peer))
        assert asyncio.get_running_loop().time() - elected >= 0.35, "timed from the election"
