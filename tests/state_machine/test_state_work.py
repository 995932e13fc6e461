"""The work of one command is bounded, however large the state is and whatever the command repeats."""

from __future__ import annotations

import pytest
from msgspec.structs import replace
from state_worlds import copy_of, derived, run

from state_machine import commands as c
from state_machine import limits
from state_machine.errors import Error
from state_machine.events import Change
from state_machine.machine import StateMachine
from state_machine.outcomes import Applied, RuleRejection
from state_machine.schema.invites import GroupGrant, KeyGrant
from state_machine.state.meter import METER
from state_machine.state.rows import (
    Peer,
    RemovedFile,
    Replica,
    ReplicaAssignment,
    SwarmEntry,
    replica_key,
    swarm_key,
)
from testkit.invites import access_key, group_invite
from testkit.logins import peer_id

DAY_MS = 86_400_000


def manifest(number: int) -> str:
    return f"{number:064x}"


class World:
    """The user `eve` owns the group `g`. Large fixtures are written straight to the tables, which is faster."""

    def __init__(self) -> None:
        self.changes: list[Change] = []
        self.machine = StateMachine(self.changes.append)
        self.state = self.machine.state
        self.ok(c.RegisterUser("eve", "hash", 0))
        self.ok(c.CreateGroup("g", "eve", 0))

    def ok(self, command: c.AnyCommand) -> Applied:
        outcome = run(self.machine, command)
        assert isinstance(outcome, Applied), outcome
        return outcome

    def cost(self, command: c.AnyCommand) -> int:
        before = METER.accesses
        self.ok(command)
        return METER.accesses - before

    def error(self, command: c.AnyCommand) -> Error:
        outcome = run(self.machine, command)
        assert isinstance(outcome, RuleRejection), outcome
        return outcome.error

    def add_file(self, name: str, versions: int = 1) -> None:
        for number in range(1, versions + 1):
            self.ok(publish(name, number))

    def add_peers(self, user: str, count: int, *, online: bool = True) -> list[str]:
        peers = [peer_id(f"{user} {number}") for number in range(count)]
        for peer in peers:
            self.state.peers.put(peer, Peer(user, (), True, 1, 1, machine=peer))
            if online:
                self.state.leases.put(peer, 1)
        return peers

    def hold(self, peers: list[str], name: str, version: int = 1) -> None:
        for peer in peers:
            self.state.swarm_entries.put(
                swarm_key("g", name, manifest(version)), peer, SwarmEntry(True, is_in_replica=True)
            )

    def replicate(self, peers: list[str], name: str, versions: int) -> None:
        for peer in peers:
            self.state.replicas.put("g", peer, Replica("eve", accepted_by="eve"))
            self.state.claims.put(replica_key("g", peer), name, ReplicaAssignment(1, 0))
        for version in range(1, versions + 1):
            self.hold(peers, name, version)


def publish(name: str, number: int) -> c.PublishVersion:
    return c.PublishVersion("g", name, "file", 1, 1, 16384, manifest(number), True, "eve", 0, 9)


def release(peer: str, names: list[str]) -> c.ChangeClaims:
    return c.ChangeClaims("g", peer, (), tuple(names), False, DAY_MS, "eve", 0)


def announce(peer: str, facts: list[c.SwarmUpdate]) -> c.AnnouncePeers:
    return c.AnnouncePeers((c.Announcement(peer, "eve", ("a:1",), tuple(facts), False),), 0)


@pytest.fixture
def world() -> World:
    return World()


def test_a_publish_costs_the_same_in_a_large_group_and_reads_the_history_once(world: World) -> None:
    world.add_file("short", 2)
    cost = world.cost(publish("short", 3))
    world.add_file("long", 150)
    for number in range(200):
        world.add_file(f"f{number}")
    assert cost < 100
    assert world.cost(publish("long", 151)) == cost + (150 - 2)


def test_repeating_a_name_in_a_release_adds_no_work(world: World) -> None:
    world.add_file("f", 50)
    first, *others = replicas = world.add_peers("eve", 16)
    world.replicate(replicas, "f", 50)
    for other in others:  # The release is denied only at the last version that is checked.
        world.state.swarm_entries.drop(swarm_key("g", "f", manifest(49)), other)
    once = world.cost(release(first, ["f"]))
    assert world.cost(release(first, ["f"] * 200)) == once < 2 * 50 * 16


def test_claims_beyond_the_budget_are_deferred_and_the_first_always_proceeds(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "ROWS_SCANNED_PER_COMMAND_MAX", 10)
    replicas, names = world.add_peers("eve", 4), ["a", "b", "c"]
    for name in names:
        world.add_file(name, 5)
        world.replicate(replicas, name, 5)
    while names:
        result = world.ok(release(replicas[0], names)).value
        assert (result["released"], result["deferred"]) == (names[:1], names[1:])
        names = result["deferred"]


def test_an_announcement_scans_a_bounded_number_of_offline_peers(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "SWARM_ENTRIES_PER_FILE_FREE", 1_200)
    monkeypatch.setattr(limits, "ROWS_SCANNED_PER_COMMAND_MAX", 5_000)
    world.add_file("f")
    world.hold(world.add_peers("offline", 1_000, online=False), "f")
    world.hold(world.add_peers("online", 10), "f")
    (peer,) = world.add_peers("eve", 1)
    assert world.cost(announce(peer, [c.SwarmUpdate("g", "f", manifest(1), False)] * 100)) < 15_000


def test_a_seeder_that_joins_a_large_offline_swarm_is_announced_without_a_full_scan(world: World) -> None:
    world.add_file("f")
    world.hold(world.add_peers("offline", 8_000, online=False), "f")
    (peer,) = world.add_peers("eve", 1)
    assert world.cost(announce(peer, [c.SwarmUpdate("g", "f", manifest(1), True)])) < 3_000
    assert [event.type for event in world.changes[-1].events] == ["swarm.changed"]


def test_a_rename_makes_few_writes_per_swarm_entry(world: World) -> None:
    world.add_file("f")
    world.hold(world.add_peers("eve", 1_000), "f")
    assert world.cost(c.RenameFile("g", "f", "new", "eve", 0)) < 6_000
    assert derived(world.state) == derived(copy_of(world.machine).state)


def test_a_removal_scans_a_full_list_of_removed_files_once(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "REMOVED_VERSIONS_PER_GROUP_MAX", 1_000)
    world.add_file("f", 100)
    world.replicate(world.add_peers("eve", 1), "f", 1)
    old = RemovedFile("old", (world.state.history("g", "f")[0],), "eve", 0)
    for revision in range(1_000):
        world.state.removed_files.put("g", str(revision), old)
    world.state.revision = 1_000
    assert world.cost(c.RemoveFile("g", "f", "eve", 0, 9)) < 10_000
    assert sorted(map(int, world.state.removed_files.rows("g"))) == [*range(100, 1_000), 1_001]


def test_replacing_and_removing_devices_does_not_visit_each_group_for_each_device(world: World) -> None:
    for number in range(200):
        world.ok(c.CreateGroup(f"g{number}", "eve", 0))
    original, *clones = world.add_peers("eve", limits.PEERS_PER_USER_MAX, online=False)
    for clone in clones:
        world.state.peers.put(clone, replace(world.state.peers.get(clone), copy_of=original))
    world.state.replicas.put("g", original, Replica("eve"))
    assert world.cost(c.PutPeer(peer_id("new"), "eve", 0)) < 5_000
    assert world.cost(c.RemovePeer(original, "eve", 0, token_expiry_ms=9)) < 90_000
    assert list(world.state.user_peers("eve")) == [peer_id("new")]


def test_what_a_password_change_must_revoke_is_bounded(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MEMBERSHIPS_PER_USER_MAX", 2)
    monkeypatch.setattr(limits, "CREDENTIALS_PER_USER_MAX", 2)
    world.ok(c.RegisterUser("ann", "hash", 0))
    for group in ("a", "b"):
        world.ok(c.CreateGroup(group, "ann", 0))
    world.ok(c.RequestJoin("a", "eve", 0))
    assert world.error(c.RequestJoin("b", "eve", 0)) is Error.TOO_MANY_MEMBERSHIPS
    assert world.error(c.CreateGroup("c", "eve", 0)) is Error.TOO_MANY_MEMBERSHIPS
    world.ok(c.AcceptRequest(group="a", user="eve", actor="ann", at_ms=0))

    link = group_invite(
        group="b", secret_hash=manifest(1), uses=1, ask=False, expires_ms=9, actor="ann", at_ms=0
    )
    key = access_key(
        group="a", name="k", secret_hash=manifest(2), may_write=False, expires_ms=0, actor="ann", at_ms=0
    )
    world.ok(link)
    world.ok(key)
    assert world.error(replace(link, grant=GroupGrant("a"))) is Error.TOO_MANY_CREDENTIALS
    assert world.error(replace(key, grant=KeyGrant("b", "k"))) is Error.TOO_MANY_CREDENTIALS
    entering = c.EnterGroup(group="b", secret_hash=manifest(1), actor="eve", at_ms=0)
    assert world.error(entering) is Error.TOO_MANY_MEMBERSHIPS


def test_the_caller_is_charged_for_the_writes_of_a_successful_command() -> None:
    world, charged = World(), []
    world.add_file("f", versions=10)
    world.machine.on_work = lambda _, accesses: charged.append(accesses)
    assert [world.cost(c.RemoveFile("g", "f", "eve", 0, 0))] == charged
