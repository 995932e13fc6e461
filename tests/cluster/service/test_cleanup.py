"""Tests that the leader's cleanup skips an item that hits an internal error, and retries the item later."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import pytest

from cluster.service import cleanup
from state_machine import commands as c
from state_machine import limits
from state_machine.machine import RULES
from state_machine.rules import permissions
from state_machine.rules.devices import peers
from state_machine.schema.invites import AccountGrant
from state_machine.state.state import State
from testkit.invites import access_key, account_invite
from testkit.logins import peer_id
from testkit.state_digest import state_digest
from testkit.trackers.in_memory import Trackers, manifest_id, running
from testkit.waiting import until

NOW_MS = 1_800_000_000_000
PEERS = [peer_id(str(number)) for number in range(6)]


class Clock:
    """A monotonic clock that is frozen until a test advances it, so no lease expires during setup."""

    seconds = 0.0


@pytest.fixture
def clock() -> Clock:
    return Clock()


@pytest.fixture
async def trackers(tmp_path: Path, clock: Clock) -> AsyncIterator[Trackers]:
    changes = {"lease_seconds": 0.5, "announce_seconds": 0.1, "renew_seconds": 0.1, "prune_seconds": 0.05}
    wall = {"wall_ms": lambda: NOW_MS + round(clock.seconds * 1000), "monotonic": lambda: clock.seconds}
    async with running(tmp_path, 3, changes=changes, **wall) as started:
        yield started
        await until(lambda: len({state_digest(node.machine) for node in started.nodes}) == 1)


async def write(trackers: Trackers, *commands: c.Command) -> None:
    for command in commands:
        await trackers[0].service.write_idempotent(command)


async def add_group(trackers: Trackers, group: str) -> None:
    """Create a group of the user ann with one file, which all of her peers seed."""
    fact = c.SwarmUpdate(group, "x", manifest_id("x"), True)
    await write(
        trackers,
        c.CreateGroup(group, "ann", NOW_MS),
        c.PublishVersion(group, "x", "file", 1, 1, 16384, fact.manifest_id, False, "ann", NOW_MS, NOW_MS),
        c.AnnouncePeers(tuple(c.Announcement(peer, "ann", ("a:1",), (fact,)) for peer in PEERS), NOW_MS),
    )


@pytest.fixture
async def state(trackers: Trackers) -> State:
    """The leader's state, in which the user ann has some peers."""
    await write(
        trackers, c.RegisterUser("ann", "h", NOW_MS), *(c.PutPeer(peer, "ann", NOW_MS) for peer in PEERS)
    )
    return trackers[0].machine.state


def apply_errors(trackers: Trackers) -> float:
    """Return the lowest value of the error metric among the nodes."""
    texts = [node.service.metrics.render() for node in trackers.nodes]
    return min(
        float(re.search(rb"^trimaran_apply_errors_total (\S+)", text, re.MULTILINE)[1]) for text in texts
    )


def failing(function: Callable[..., Any], condition: Callable[..., bool]) -> Callable[..., Any]:
    """Return a function that does all its work, and then raises if its arguments meet the condition."""

    def faulty(*arguments: Any) -> Any:
        value = function(*arguments)
        if condition(*arguments):
            raise RuntimeError("planted bug")
        return value

    return faulty


def keys(table: Any) -> list[str]:
    return sorted(key for key, _ in table.items())


async def test_a_failing_sweep_does_not_hold_up_the_others(
    trackers: Trackers, state: State, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "SWARM_ENTRIES_PER_COMMAND_MAX", 1)
    for group in ("a", "b", "stuck", "kept"):
        await add_group(trackers, group)
    with monkeypatch.context() as bug:
        sweep_swarm_entries, sweep_files = RULES[c.SweepSwarmEntries], RULES[c.SweepFiles]
        bug.setitem(
            RULES,
            c.SweepSwarmEntries,
            failing(sweep_swarm_entries, lambda _, sweep, __: sweep.peer_id == PEERS[0]),
        )
        bug.setitem(RULES, c.SweepFiles, failing(sweep_files, lambda _, sweep, __: sweep.group == "stuck"))
        # Create the failing sweep marks first.
        await write(trackers, *(c.RemovePeer(peer, "ann", NOW_MS, NOW_MS) for peer in PEERS[:3]))
        await write(trackers, *(c.DeleteGroup(group, "ann", NOW_MS, NOW_MS) for group in ("stuck", "a", "b")))
        await until(
            lambda: keys(state.deleted_groups) == ["stuck"] and keys(state.swarm_tombstones) == PEERS[:1]
        )
        await until(lambda: apply_errors(trackers) >= 2)
        assert keys(state.files) == ["kept", "stuck"]

    clock.seconds += cleanup.RETRY_SECONDS
    await until(lambda: not state.deleted_groups and not state.swarm_tombstones)
    assert keys(state.files) == ["kept"]
    assert sorted(state.swarms_by_peer) == sorted(PEERS[3:])


async def test_a_failing_lease_expiry_does_not_hold_up_the_others(
    trackers: Trackers, state: State, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    def leases_after_a_while() -> list[str]:
        clock.seconds += 1
        return keys(state.leases)

    await add_group(trackers, "g")
    with monkeypatch.context() as bug:
        bug.setattr(peers, "end_lease", failing(peers.end_lease, lambda _, peer, __: peer == PEERS[2]))
        await until(lambda: leases_after_a_while() == [PEERS[2]])
        await until(lambda: apply_errors(trackers) >= 1)

    await until(lambda: leases_after_a_while() == [])


async def test_a_row_that_cannot_be_pruned_does_not_hold_up_the_others(
    trackers: Trackers, state: State, clock: Clock, monkeypatch: pytest.MonkeyPatch
) -> None:
    for group in ("a", "b", "stuck"):
        await add_group(trackers, group)
        await write(trackers, access_key(group, "ci", "2" * 64, False, NOW_MS + 1000, "ann", NOW_MS))
    await write(trackers, account_invite("1" * 64, NOW_MS + 1000))
    with monkeypatch.context() as bug:
        remove = failing(permissions._remove_key_member, lambda _, __, group, *___: group == "stuck")
        bug.setattr(permissions, "_remove_key_member", remove)
        clock.seconds += 24 * 3600
        await until(lambda: keys(state.invites) == ["key/stuck"])

        # Bisecting 64 partitions fails seven times. Later rounds skip the failing partition.
        for _ in range(3):
            await write(trackers, account_invite("1" * 64, NOW_MS))
            await until(lambda: not state.invites_in_scope(AccountGrant))
        assert apply_errors(trackers) == 7

    clock.seconds += cleanup.RETRY_SECONDS
    await until(lambda: not state.invites)
