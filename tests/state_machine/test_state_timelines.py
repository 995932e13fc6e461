"""Timelines keep a rolled-back state from reusing revisions and stamps, and a proven loss begins an era."""

from __future__ import annotations

from itertools import count

import pytest
from state_worlds import copy_of, derived
from test_state_history import head, version
from test_state_permissions import World

from state_machine import commands as c
from state_machine import limits, queries
from state_machine.recovery import begin_new_cluster
from state_machine.schema.lineage import Lineage
from state_machine.schema.views import FileView

NOW_MS, DAY_MS = 1_800_000_000_000, 86_400_000
_start_ids = count(1)


def restart(world: World, at_ms: int) -> None:
    world.ok(c.BeginTimeline(next(_start_ids), at_ms))


def publish(world: World, **more: object) -> FileView:
    world.ok(version(is_automatic=True, **more))  # type: ignore[arg-type]
    return head(world)


def lose_a_version(world: World, restart_ms: int = NOW_MS + DAY_MS) -> FileView:
    """Publish a version, and then restart the tracker with the state from before it. Return the lost version."""
    restart(world, NOW_MS)
    publish(world)
    backup = copy_of(world.machine)
    lost = publish(world)
    world.machine = backup
    restart(world, restart_ms)
    return lost


def recover(world: World, lost_revision: int, at_ms: int = NOW_MS + 100 * DAY_MS) -> None:
    world.ok(c.RecoverFromRollback(lost_revision, at_ms, at_ms + DAY_MS))


@pytest.mark.parametrize("restart_ms", [NOW_MS + DAY_MS, NOW_MS - DAY_MS, 0])
def test_a_rolled_back_state_reuses_no_id_or_stamp_whatever_its_clock_says(restart_ms: int) -> None:
    world = World()
    lost = lose_a_version(world, restart_ms)
    for _ in range(3):
        new = publish(world)
        assert new.version_id > lost.version_id
        assert not new.includes(lost)
    assert world.state.timelines.is_lost(lost.version_id, world.state.revision)


def test_restarts_lose_no_revision_and_keep_the_history_linear() -> None:
    world, versions = World(), []
    for day in range(3):
        restart(world, NOW_MS + day * DAY_MS)
        versions.append(publish(world))
    state = world.state
    assert not any(state.timelines.is_lost(listed.version_id, state.revision) for listed in versions)
    assert versions[2].continues(versions[1])
    assert versions[2].continues(versions[0])


def test_a_repeated_start_begins_one_timeline() -> None:
    world = World()
    world.ok(c.BeginTimeline(7, NOW_MS))
    revision = world.state.revision
    world.ok(c.BeginTimeline(7, NOW_MS + 1))
    assert world.state.revision == revision


def test_a_revision_from_before_all_listed_timelines_proves_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "TIMELINES_MAX", 3)
    world = World()
    lost = lose_a_version(world)
    for day in range(2, 5):
        restart(world, NOW_MS + day * DAY_MS)
    recover(world, lost.version_id)
    assert len(world.state.timelines.listed) == 3
    assert not world.state.timelines.era_revision


def test_a_loss_begins_one_era_that_revokes_all_tokens_and_awaits_confirmation() -> None:
    world = World()
    lost = lose_a_version(world)
    recover(world, lost.version_id)
    state, revision = world.state, world.state.revision
    revocation = state.revocations.get("g", "/")
    assert revocation is not None
    assert revocation.epoch > lost.version_id
    assert all(revocation.epoch <= member.epoch <= revision for member in state.members.rows("g").values())
    assert state.timelines.unconfirmed_rollback_ms
    assert derived(state) == derived(copy_of(world.machine).state)

    recover(world, lost.version_id, NOW_MS + 200 * DAY_MS)
    assert state.revision == revision
    assert publish(world).era != lost.era
    world.ok(c.ConfirmAccess())
    assert not state.timelines.unconfirmed_rollback_ms


def test_a_loss_from_before_a_restore_begins_no_era() -> None:
    world = World()
    lost = lose_a_version(world)
    begin_new_cluster(world.state, "n1", now_ms=NOW_MS + 2 * DAY_MS, tokens_end_ms=NOW_MS + 3 * DAY_MS)
    assert not world.state.timelines.is_lost(lost.version_id, world.state.revision)


@pytest.mark.parametrize("seconds_later", [1, 3, 60])
def test_eras_increase_even_if_a_restore_loses_an_earlier_era(seconds_later: int) -> None:
    world = World()
    snapshot = copy_of(world.machine)
    lost = lose_a_version(world)
    publish(world)
    publish(world)
    noticed_ms = NOW_MS + 2 * DAY_MS
    recover(world, lost.version_id, noticed_ms)
    lost_era = publish(world).era

    world.machine = snapshot
    restored_ms = noticed_ms + seconds_later * 1000
    begin_new_cluster(world.state, "n1", now_ms=restored_ms, tokens_end_ms=restored_ms + DAY_MS)
    assert publish(world).era > lost_era


def restart_and_publish_often(world: World, first_day: int) -> FileView:
    for day in range(first_day, first_day + limits.LINEAGE_TIMELINE_GAPS_MAX + limits.LINEAGE_RANGES_MAX):
        restart(world, NOW_MS + day * DAY_MS)
        publish(world)
    return head(world)


def test_restarts_do_not_grow_a_lineage_or_hide_a_skipped_version() -> None:
    world = World()
    base = head(world)
    skipped = publish(world)
    restart(world, NOW_MS)
    stamp = world.state.timelines.current
    assert not publish(world, lineage=Lineage((*base.lineage.ranges, (stamp, stamp)))).continues(base)
    latest = restart_and_publish_often(world, first_day=1)
    assert len(latest.lineage.ranges) == limits.LINEAGE_TIMELINE_GAPS_MAX + 2
    assert not latest.includes(skipped)


def test_the_gap_of_a_known_loss_is_never_closed() -> None:
    world = World()
    lost = lose_a_version(world)
    publish(world)
    recover(world, lost.version_id, NOW_MS + 2 * DAY_MS)
    assert not restart_and_publish_often(world, first_day=3).includes(lost)


def test_a_late_proof_reopens_a_closed_gap() -> None:
    world = World()
    first = head(world)
    lost = lose_a_version(world)
    assert restart_and_publish_often(world, first_day=2).includes(lost)
    recover(world, lost.version_id)
    assert not any(listed.includes(lost) for listed in queries.list_versions(world.state, "g", "f"))
    assert head(world).includes(first)
    assert not restart_and_publish_often(world, first_day=101).includes(lost)


def test_a_loss_is_found_although_the_first_start_after_it_had_a_clock_that_was_behind() -> None:
    world = World()
    restart(world, NOW_MS)
    publish(world)
    backup = copy_of(world.machine)
    lost = publish(world)
    restart(world, NOW_MS + 2 * DAY_MS)
    position = world.state.revision  # It is in a later gap than the lost version.
    world.machine = backup
    restart(world, NOW_MS + DAY_MS)
    publish(world)
    restart_and_publish_often(world, first_day=3)
    recover(world, position)
    assert not head(world).includes(lost)


def test_a_loss_from_an_earlier_era_reopens_its_gap() -> None:
    world = World()
    lost = lose_a_version(world)
    publish(world)
    begin_new_cluster(world.state, "n1", now_ms=NOW_MS + 2 * DAY_MS, tokens_end_ms=NOW_MS + 3 * DAY_MS)
    era_revision = world.state.timelines.era_revision
    assert restart_and_publish_often(world, first_day=3).includes(lost)
    recover(world, lost.version_id)
    assert not head(world).includes(lost)
    assert world.state.timelines.era_revision == era_revision


def test_a_loss_that_begins_no_era_still_keeps_its_gap_open() -> None:
    world = World()
    lost = lose_a_version(world)
    world.ok(c.RecoverFromRollback(lost.version_id, NOW_MS, NOW_MS, begins_era=False))
    assert not world.state.timelines.era_revision
    assert not restart_and_publish_often(world, first_day=2).includes(lost)
