"""The records of withdrawn content: who may add and lift them, their limits, and their repetition after a restore."""

from __future__ import annotations

from typing import Any

import pytest
from state_worlds import copy_of
from test_state_history import head, numbers, version
from test_state_permissions import World

from state_machine import commands as c
from state_machine import limits
from state_machine.errors import Code
from state_machine.recovery import begin_new_cluster
from state_machine.rules.content.withdrawals import withdrawals_of
from state_machine.schema.withdrawals import Withdrawal

A, B = b"a" * limits.DIGEST_BYTES, b"b" * limits.DIGEST_BYTES


@pytest.fixture
def world() -> World:
    """`mem` owns `f`, which all members edit. `two` has published version 2 of 3."""
    world = World()
    world.ok(c.SetFileEditors("g", "f", "all", "mem", 9))
    world.ok(version("two"))
    world.ok(version("mem"))
    return world


def withdraw(world: World, user: str, digests: bytes = A, name: str = "f", **more: Any) -> c.WithdrawContent:
    return c.WithdrawContent("g", name, head(world, name).version_id, digests, actor=user, **more)


def records(world: World, name: str = "f") -> list[Withdrawal]:
    return sorted(withdrawals_of(world.state, "g", head(world, name).file_id), key=lambda row: row.revision)


def test_a_mere_editor_enforces_nothing_and_removes_only_own_versions(world: World) -> None:
    for command in (
        withdraw(world, "two", is_enforced=True),
        withdraw(world, "two", version=2, is_enforced=True),
        withdraw(world, "two", version=1),
        withdraw(world, "out"),
    ):
        assert world.no(command).describe().code == Code.DENIED
    world.ok(withdraw(world, "two", version=2))
    for user in ("mem", "adm"):
        world.ok(withdraw(world, user, B, is_enforced=True))
    assert numbers(world) == [1, 3]
    assert [row.is_enforced for row in records(world)] == [False, True, True]
    assert head(world).withdrawn_revision == records(world)[-1].revision

    world.ok(c.SetFileEditors("g", "f", "owner", "mem", 9))
    for denied in (withdraw(world, "two"), c.ReadmitContent("g", "f", A, "two")):
        assert world.no(denied).describe().code == Code.DENIED


def test_a_withdrawal_is_a_compare_and_set_on_the_head(world: World) -> None:
    command = withdraw(world, "mem", version=1)
    world.ok(version("two"))
    assert world.no(command).describe().code == Code.CONFLICT


def test_any_editor_readmits_content_from_all_records(world: World) -> None:
    world.ok(withdraw(world, "mem", A + B, is_enforced=True))
    world.ok(withdraw(world, "two", A))
    before = head(world).withdrawn_revision
    world.ok(c.ReadmitContent("g", "f", A, "two"))
    assert [(row.digests, row.readmitted) for row in records(world)] == [(B, A), (b"", A)]
    assert head(world).withdrawn_revision > before


def test_the_records_follow_a_rename_and_outlast_a_removal(world: World) -> None:
    world.ok(withdraw(world, "mem"))
    world.ok(c.RenameFile("g", "f", "n", "mem", 9))
    world.ok(c.RemoveFile("g", "n", "mem", 9, 99))
    world.ok(c.RestoreFile("g", "n", actor="adm"))
    assert [row.digests for row in records(world, "n")] == [A]
    world.ok(c.DeleteGroup("g", "own", 9, 99))
    assert not len(world.state.withdrawals)


def test_the_limits_are_per_member_and_prevent_no_removal(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    world.no(withdraw(world, "two", A * (limits.DIGESTS_PER_WITHDRAWAL_MAX + 1)))
    assert world.no(withdraw(world, "two", A + b"x")).describe().code == Code.INVALID
    monkeypatch.setattr(limits, "WITHDRAWAL_BYTES_PER_MEMBER_MAX", limits.WITHDRAWAL_OVERHEAD_BYTES + len(A))
    world.ok(withdraw(world, "two"))
    assert world.no(withdraw(world, "two", B, version=2)).describe().code == Code.OVER_LIMIT
    world.ok(withdraw(world, "two", b"", version=2))
    world.ok(withdraw(world, "mem", B))

    world.ok(version("two", name="other"))
    world.ok(c.RemoveFile("g", "f", "mem", 9, 99))
    world.no(withdraw(world, "two", name="other"))
    world.ok(c.PurgeFile("g", "f", "adm", 9))
    world.ok(withdraw(world, "two", name="other"))


def test_a_repetition_restores_the_record_and_undoes_no_readmission(world: World) -> None:
    restored = copy_of(world.machine)
    world.ok(withdraw(world, "mem", A + B, version=2, is_enforced=True))
    (first,) = records(world)
    world.ok(c.ReadmitContent("g", "f", A, "two"))
    (second,) = records(world)

    begin_new_cluster(restored.state, "n1", now_ms=9, tokens_end_ms=99)
    world.machine = restored
    for proved, expected in ((first, first), (second, second), (first, second)):
        world.ok(c.RepeatWithdrawal("g", "f", proved, 9, 99))
        assert (numbers(world), records(world)) == ([1, 3], [expected])


def test_a_proof_does_not_apply_to_another_file_of_the_same_era(world: World) -> None:
    world.ok(withdraw(world, "mem", is_enforced=True))
    (record,) = records(world)
    world.ok(c.RemoveFile("g", "f", "mem", 9, 99))
    world.ok(version("two"))
    world.ok(c.RepeatWithdrawal("g", "f", record, 9, 99))
    assert not records(world)
