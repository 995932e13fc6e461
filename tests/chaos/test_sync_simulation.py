"""A short run of the sync simulation, and a check that it finds planted bugs."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
from msgspec.structs import replace

from chaos_tests.sync_simulation.trackers import Trackers
from chaos_tests.sync_simulation.world import ViolationError, World
from cluster.api import types as t
from peer.storage import plan
from peer.storage.index import Row, Signature
from peer.sync.planning import merge, planner
from peer.sync.planning.situation import Confirm, Situation

SEEDS = 250
MAKE_PLAN, APPLY_CHANGES = plan.make_plan, merge.apply_changes
IS_ROLLBACK = planner._is_rollback


def test_devices_converge_and_lose_no_edit() -> None:
    counts: Counter[str] = Counter()
    for seed in range(SEEDS):
        world = World(seed)
        world.run()
        counts += world.counts
    exercised = {
        "Publish",
        "Resend",
        "Confirm",
        "Rebase",
        "RunHook",
        "conflicts",
        "crashes",
        "lost responses",
        "restores",
        "reverts",
        "skips",
    }
    assert exercised <= counts.keys()


@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(2555, id="a publish outlasts a restore that reuses the id of its parent"),
        pytest.param(4177, id="a recreated share lacks a skipped version"),
        pytest.param(4417, id="the restored head had been pruned, so nobody has its manifest"),
        pytest.param(16468, id="one device deletes a file that another is about to republish"),
        pytest.param(16550, id="the restored head has a file that was overwritten everywhere"),
        pytest.param(36394, id="a user deletes a lost file before it is published again"),
        pytest.param(41690, id="a mirror receives a version just after a revert has skipped it"),
        pytest.param(41726, id="a deleted file returns from a device whose whole share was lost"),
        pytest.param(50302, id="a revert skips the version that has republished lost work"),
        pytest.param(50493, id="a device still holds a version that an earlier restore has lost"),
        pytest.param(58694, id="a revert undoes the first half of a rename"),
        pytest.param(72665, id="republished work is skipped and pruned before its author learns of it"),
        pytest.param(92579, id="a revert inherits a mark that covers a version that it skips"),
        pytest.param(19663, id="a revert skips a version that has reused the id of a lost one"),
    ],
)
def test_a_run_that_once_failed(seed: int) -> None:
    World(seed).run()


def test_a_seed_always_gives_the_same_run() -> None:
    first, second = World(7), World(7)
    first.run()
    second.run()
    assert first.trackers.history == second.trackers.history


def plan_without_conflict_copies(*arguments: Any, **options: Any) -> plan.Plan:
    made = MAKE_PLAN(*arguments, **options)
    return replace(made, puts=[replace(step, is_conflict=False) for step in made.puts])


def plan_that_deletes_edits(wanted: Any, rows: Any, look: Any, *arguments: Any, **options: Any) -> plan.Plan:
    made = MAKE_PLAN(wanted, rows, look, *arguments, **options)
    edits = [plan.Step(path, None, found) for path in made.deleted_rows if (found := look(path, None))]
    return replace(made, drops=[*edits, *made.drops])


def apply_changes_without_a_base(head: merge.Tree, _: Any, changes: Any) -> Any:
    rows = {path: Row(item.content, Signature(1, 1, 1), item.executable) for path, item in head.items()}
    return APPLY_CHANGES(head, rows, changes)


def is_rollback_by_era(situation: Situation, head: t.FileView) -> bool:
    base = situation.copy.base
    return base is not None and head.era <= base.era and IS_ROLLBACK(situation, head)


@pytest.mark.parametrize(
    ("owner", "name", "bug"),
    [
        pytest.param(Trackers, "is_head", lambda *_: True, id="no compare-and-set"),
        pytest.param(
            plan, "make_plan", plan_without_conflict_copies, id="a conflict overwrites the local file"
        ),
        pytest.param(plan, "make_plan", plan_that_deletes_edits, id="a deletion beats an edit"),
        pytest.param(merge, "apply_changes", apply_changes_without_a_base, id="no base per path"),
        pytest.param(
            planner, "_settle", lambda *_: Confirm(None), id="a lost response counts as a rejection"
        ),
        pytest.param(planner, "descends_from", lambda *_: True, id="a restore goes unnoticed"),
        pytest.param(
            planner, "_is_rollback", is_rollback_by_era, id="a mirror deploys republished older work"
        ),
        pytest.param(planner, "skipping_revert", lambda *_: None, id="a revert undoes unseen versions"),
        pytest.param(
            planner, "_compare", lambda _: planner.UP_TO_DATE, id="the status ignores local changes"
        ),
    ],
)
def test_a_planted_bug_is_found(
    monkeypatch: pytest.MonkeyPatch, owner: object, name: str, bug: object
) -> None:
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises(ViolationError):
        for seed in range(SEEDS):
            World(seed).run()
