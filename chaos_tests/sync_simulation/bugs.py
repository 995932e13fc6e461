"""Bugs that can be planted in the product, to show that the simulation's checks find them."""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from typing import Any, Final, NamedTuple

from msgspec.structs import replace

from peer.storage import plan
from peer.sync.planning.published_losses import state_of
from trimaran.reports import SyncState

_PRODUCT: Final = ("peer.", "cluster.", "state_machine.")


class Bug(NamedTuple):
    """A faulty wrapper for a module-level function of the product."""

    function: str
    wrapper: Callable[..., Any]  # It takes the original function, followed by that function's arguments.
    rule: str  # The check that must find the bug.
    first_seed: int = 0  # A seed that has found it before. The search starts here only to save time.

    def plant(self) -> None:
        """Replace the function in every module that defines or imports it."""
        modules = [module for name, module in sys.modules.items() if name.startswith(_PRODUCT)]
        namespaces = [vars(module) for module in modules if self.function in vars(module)]
        assert namespaces, f"the product has no function {self.function}"
        for namespace in namespaces:
            namespace[self.function] = partial(self.wrapper, namespace[self.function])


def _overwrite_conflicts(make_plan: Any, *arguments: Any, **options: Any) -> Any:
    made = make_plan(*arguments, **options)
    return replace(made, puts=[replace(step, is_conflict=False) for step in made.puts])


def _always_conflict(make_plan: Any, *arguments: Any, **options: Any) -> Any:
    made = make_plan(*arguments, **options)
    return replace(made, puts=[replace(step, is_conflict=step.old is not None) for step in made.puts])


def _delete_edits(make_plan: Any, wanted: Any, rows: Any, look: Any, *arguments: Any, **options: Any) -> Any:
    made = make_plan(wanted, rows, look, *arguments, **options)
    edits = [plan.PathStep(path, None, found) for path in made.deleted_rows if (found := look(path, None))]
    return replace(made, drops=[*edits, *made.drops])


def _keep_deleted_files(make_plan: Any, *arguments: Any, **options: Any) -> Any:
    made = make_plan(*arguments, **options)
    return replace(made, drops=[], deleted_rows=[*made.deleted_rows, *(step.path for step in made.drops)])


def _ignore_the_mode(has_same_content: Any, one: Any, other: Any) -> Any:
    return one.content == other.content if one and other else has_same_content(one, other)


def _claim_to_be_up_to_date(compute_status: Any, *arguments: Any) -> Any:
    return type(compute_status(*arguments))(SyncState.UP_TO_DATE)


def _wait_for_the_head(next_step: Any, situation: Any) -> Any:
    return next_step(replace(situation, unavailable={}))


def _ignore_our_side(surviving_entries: Any, path: str, _ours: Any, theirs: Any) -> Any:
    return surviving_entries(path, theirs, theirs)


def _ignore_the_timeline(next_lineage: Any, _timeline: int, *arguments: Any) -> Any:
    return next_lineage(0, *arguments)


def _excuse_equal_files(_original: Any, deleted: Any, later: Any) -> Any:
    earlier = next((manifest for _, manifest in deleted), later)
    added = later.entries_not_in(earlier).items()
    arrived = {state_of(entry) for path, entry in added if not earlier.has_path(path)}
    return {entry.path for entry, _ in deleted if state_of(entry) in arrived}


def _list_newest_version_first(add_tally: Any, *arguments: Any) -> Any:
    copy, tally = arguments
    copy = add_tally(copy, tally)
    *earlier, last = copy.tallies
    others = last.versions[: len(last.versions) - len(tally.versions)]
    return replace(copy, tallies=(*earlier, replace(last, versions=tally.versions + others)))


BUGS: Final = {
    "conflict-overwrites": Bug("make_plan", _overwrite_conflicts, "lost edit", 3),
    "deletion-beats-edit": Bug("make_plan", _delete_edits, "lost edit", 31),
    "every-update-conflicts": Bug("make_plan", _always_conflict, "false conflict", 4),
    "deleted-files-stay": Bug("make_plan", _keep_deleted_files, "old content returned", 9),
    "modes-are-ignored": Bug("has_same_content", _ignore_the_mode, "false status", 1),
    "secrets-are-published": Bug("secret_reason", lambda *_, **__: "", "private file published", 3),
    "always-up-to-date": Bug("compute_sync_status", _claim_to_be_up_to_date, "false status", 1),
    "waits-for-the-head": Bug("next_step", _wait_for_the_head, "no liveness", 13),
    "merge-drops-a-side": Bug("surviving_entries", _ignore_our_side, "lost edit", 13),
    "withdrawals-are-not-applied": Bug(
        "WithdrawnContent", lambda make, group, *_: make(group), "withdrawn content returned", 180203
    ),
    "hangs-go-unnoticed": Bug("_is_idle", lambda *_: True, "false health", 24),
    "mirror-rolls-back": Bug("is_rollback", lambda *_: False, "bad deployment", 123),
    "rollback-is-not-detected": Bug("_is_position_lost", lambda *_: False, "no liveness", 33),
    "backup-is-an-edit": Bug("check_marker", lambda *_: False, "lost edit", 16),
    "unignoring-deletes": Bug("note_scan", lambda _, copy, *__: copy, "lost edit", 7),
    "stamps-are-reused": Bug("next_lineage", _ignore_the_timeline, "lost edit", 13),
    "guard-ignores-old-files": Bug("is_mass_revert", lambda *_: False, "accident not undone", 5),
    "published-losses-stay": Bug("losses_between", lambda *_: (), "accident not undone", 40),
    "question-stays-open": Bug(
        "forget_published_losses", lambda _, copy, __: copy, "accident not undone", 40
    ),
    "sync-add-deletes": Bug("missing_paths", lambda *_: set(), "deleted without consent", 3),
    "readmission-publishes": Bug("has_path_expired", lambda *_: True, "published without consent", 14),
    "equal-files-are-excused": Bug("moved_across_versions", _excuse_equal_files, "accident not undone", 40),
    "losses-are-out-of-order": Bug("add_tally", _list_newest_version_first, "accident not undone", 40),
}
