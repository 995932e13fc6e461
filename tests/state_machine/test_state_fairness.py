"""One user cannot exhaust a bounded table for the others."""

from __future__ import annotations

import pytest
from state_worlds import copy_of, request_hash, request_id, run
from test_state_permissions import M0, World, publish
from test_state_replicas import Fleet

from state_machine import commands as c
from state_machine import limits, queries
from state_machine.errors import Error
from state_machine.machine import StateMachine
from state_machine.outcomes import Applied, Outcome
from testkit.invites import access_key, group_invite, key_user_of, new_device
from testkit.state_digest import state_digest

SECRET = "a" * 64


@pytest.fixture
def world() -> World:
    return World()


def logged(world: World) -> list[tuple[str, str]]:
    return [(entry.actor, entry.action) for entry in queries.group_log(world.state, "g")]


@pytest.mark.parametrize("user", ["mem", "adm"])
def test_a_flood_of_one_action_evicts_only_its_own_audit_entries(
    world: World, user: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "AUDIT_LOG_ENTRIES_MAX", 12)
    world.ok(group_invite("g", SECRET, 2, 99, False, "adm", 9))
    world.ok(c.LeaveGroup("g", "mem", 9, 99))
    world.ok(c.EnterGroup("g", SECRET, "mem", 9))
    before = logged(world)
    for _ in range(20):
        world.ok(c.RenameFile("g", "f", "other", user, 9))
        world.ok(c.RenameFile("g", "other", "f", user, 9))
    assert logged(world)[: len(before)] == before
    assert len(logged(world)) <= len(before) + 12


def test_many_accounts_cannot_evict_the_audit_entries_of_admins(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "AUDIT_LOG_ENTRIES_MAX", 12)
    world.ok(group_invite("g", SECRET, 100, 99, False, "own", 9))
    world.ok(c.SetRole("g", "adm", "member", "adm", 9, 99))
    world.ok(c.AssignGroup("g", "two", 9))
    before = logged(world)
    for number in range(30):
        world.ok(c.RegisterWithInvite(f"user{number}", new_device(f"user{number}"), "g", SECRET, 9))
    assert logged(world) == before + [(f"user{number}", "enter") for number in range(18, 30)]


def share_and_remove(world: World, user: str, number: int) -> Outcome:
    world.ok(publish(f"file{number}", f"{number + 1:064x}", user))
    return run(world.machine, c.RemoveFile("g", f"file{number}", user, 9, 99))


def test_one_member_cannot_keep_others_from_removing_files(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "REVOCATIONS_PER_GROUP_MAX", 10)
    removed = [isinstance(share_and_remove(world, "mem", number), Applied) for number in range(20)]
    assert sum(removed) == 10
    world.machine = copy_of(world.machine)
    assert isinstance(share_and_remove(world, "two", 100), Applied)
    assert isinstance(share_and_remove(world, "adm", 101), Applied)


def test_one_user_cannot_keep_others_from_creating_groups(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "REVOCATIONS_MAX", 3)
    monkeypatch.setattr(limits, "DELETED_GROUPS_PER_USER_FREE", 2)
    for number in range(3):
        world.ok(c.CreateGroup(f"junk{number}", "out", 9))
        world.ok(c.DeleteGroup(f"junk{number}", "out", 9, 99))
    assert world.no(c.CreateGroup("more", "out", 9)).error == Error.TOO_MANY_REVOCATIONS
    world.ok(c.CreateGroup("honest", "mem", 9))


def test_one_member_cannot_evict_the_removed_files_of_others(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "REMOVED_VERSIONS_PER_GROUP_MAX", 3)
    fleet = Fleet()
    fleet.keep("own")
    fleet.ok(c.RemoveFile("g", "f", "mem", 9, 99))
    for name in "abcde":
        fleet.ok(publish(name, "1" * 64, "two"))
        fleet.has("own", "1" * 64, name=name)
        assert fleet.claims("own", name=name)
        fleet.ok(c.RemoveFile("g", name, "two", 9, 99))
    assert sorted(row.name for row in fleet.state.removed_files.rows("g").values()) == ["d", "e", "f"]


@pytest.mark.parametrize("flooder", ["user", "many keys"])
def test_a_flood_of_requests_does_not_evict_the_cached_responses_of_others(
    world: World, flooder: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def request(machine: StateMachine, caller: str, created_ms: int) -> Outcome:
        command = c.SetPolicy("open")
        return run(
            machine, command, caller=caller, request_id=request_id(created_ms), request_hash=request_hash("")
        )

    monkeypatch.setattr(limits, "CACHED_REQUESTS_MAX", 10)
    callers = ["mem"] * 30
    if flooder == "many keys":
        keys = [access_key("g", f"k{n}", f"{n:064x}", True, 0, "adm", 9) for n in range(30)]
        callers = [key_user_of(world.ok(key)) for key in keys]
    for created_ms in (1, 2, 3):
        request(world.machine, "own", created_ms)
    restored = copy_of(world.machine)
    for machine in (world.machine, restored):
        for created_ms, caller in enumerate(callers, 10):
            request(machine, caller, created_ms)
        assert len(machine.state.requests) == 10
        assert all(request(machine, "own", created_ms).replayed for created_ms in (1, 2, 3))
    assert state_digest(restored) == state_digest(world.machine)


def test_removing_junk_does_not_keep_an_admin_from_removing_more(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "REVOCATIONS_PER_GROUP_MAX", 10)
    world.ok(c.RemoveMember("g", "two", "adm", 9, 99))
    assert all(isinstance(share_and_remove(world, "adm", number), Applied) for number in range(1, 50))
    revocations = world.state.revocations.rows("g").values()
    assert len(revocations) <= 20
    assert [row.user for row in revocations if row.user] == ["two"], "only revocations of files are evicted"


def test_one_member_cannot_take_all_file_names(world: World) -> None:
    world.ok(c.SetQuota("files_per_group", 100))
    published = [run(world.machine, publish(f"junk{number}", M0, "mem")) for number in range(100)]
    assert sum(isinstance(outcome, Applied) for outcome in published) == 89
    world.ok(publish("wanted", M0, "two"))


def test_removals_by_admins_do_not_keep_members_from_removing_files(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "REVOCATIONS_PER_GROUP_MAX", 10)
    assert all(isinstance(share_and_remove(world, "adm", number), Applied) for number in range(18))
    world.machine = copy_of(world.machine)
    removed = [isinstance(share_and_remove(world, "mem", number), Applied) for number in range(100, 120)]
    assert sum(removed) == 10
