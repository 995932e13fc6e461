"""Tests of the pure functions that build the next version from the head and the local changes."""

from __future__ import annotations

from collections.abc import Mapping
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from peer.home.records import Selection
from peer.manifest import BUSY_PATHS_MAX, BusyPath
from peer.paths import covering_path, outermost_paths, with_ancestors
from peer.storage.plan import Selector, TargetEntry, target_entries
from peer.storage.rows import FOLDER, FileStatus, Row, Signature
from peer.sync.follow_moves import drop_superseded_files, local_moves
from peer.sync.planning.losses import is_mass_deletion
from peer.sync.planning.moves import Moves
from peer.sync.planning.next_version import (
    apply_changes,
    carry_along,
    manifest_from_tree,
    next_busy,
    next_manifest,
    rows_for_published_version,
)
from peer.sync.state import transitions
from testkit.peers.manifests import Content, Shared

ALL = Selector(Selection())


def without_impossible_paths(content: Content) -> Content:
    return {
        path: data
        for path, data in content.items()
        if not any(other.startswith(f"{path}/") for other in content)
    }


contents = st.dictionaries(
    st.sampled_from(["a", "a/x", "b", "b/x", "b/x/y", "b/z"]), st.sampled_from([b"1", b"2", "target", None])
).map(without_impossible_paths)


def tree_of(content: Content) -> dict[str, TargetEntry]:
    return target_entries(Shared(content).manifest, "top", ALL)


def rows_of(content: Content) -> dict[str, Row]:
    return {
        path: Row(item.content, Signature(item.size_bytes, 1, 1), item.executable)
        for path, item in tree_of(content).items()
    }


def changes_between(base: Content, disk: Content) -> dict[str, Row | None]:
    before, after = rows_of(base), rows_of(disk)
    return {
        path: after.get(path) for path in before.keys() | after.keys() if before.get(path) != after.get(path)
    }


def flat(entries: Mapping[str, Row | TargetEntry | None]) -> dict[str, bytes]:
    return {path: entry.content for path, entry in entries.items() if entry is not None}


def merged(
    base: Content, disk: Content, head: Content
) -> tuple[dict[str, TargetEntry], dict[str, Row | None]]:
    return apply_changes(tree_of(head), rows_of(base), changes_between(base, disk))


@given(base=contents, disk=contents)
def test_an_up_to_date_working_copy_is_published_as_it_is(base: Content, disk: Content) -> None:
    tree, updates = merged(base, disk, head=base)
    assert manifest_from_tree("folder", tree).has_content_of(Shared(disk).manifest)
    assert flat({**rows_of(base), **updates}) == flat(rows_of(disk))


@given(base=contents, disk=contents, head=contents)
def test_publishing_only_the_changed_subtrees_gives_the_same_version(
    base: Content, disk: Content, head: Content
) -> None:
    changes, parent = changes_between(base, disk), Shared(head).manifest
    subtrees = outermost_paths(changes)
    rows = {
        path: row
        for path, row in rows_of(base).items()
        if path in with_ancestors(subtrees) or covering_path(path, subtrees)
    }
    before = target_entries(parent, "top", ALL, subtrees)
    after, updates = apply_changes(before, rows, changes)
    whole_tree, whole_updates = merged(base, disk, head)
    assert next_manifest(parent, before, after, busy=()).id == manifest_from_tree("folder", whole_tree).id
    assert updates == whole_updates


@given(base=contents, disk=contents, head=contents)
def test_a_publish_is_valid_and_never_undoes_an_unseen_change(
    base: Content, disk: Content, head: Content
) -> None:
    tree, updates = merged(base, disk, head)
    assert flat(target_entries(manifest_from_tree("folder", tree), "top", ALL)) == flat(tree)
    for path, content in flat(tree_of(head)).items():
        if content != flat(rows_of(base)).get(path):
            assert tree[path].content == content
    for path, row in updates.items():
        assert row is None or row.content == tree[path].content
        assert row is not None or path not in tree or tree[path].content == FOLDER


def test_deleting_a_directory_keeps_the_entries_that_this_device_excludes() -> None:
    tree, updates = merged({"a/mine": b"1"}, {}, head={"a/mine": b"1", "a/excluded": b"2"})
    assert flat(tree) == flat(tree_of({"a/excluded": b"2"}))
    assert updates == {"top/a": None, "top/a/mine": None}


@pytest.mark.parametrize(
    ("moves", "moved"),
    [({"top/a": "top/b"}, "b/x"), ({"top/a": None}, "b/x"), ({"top/a/x": "top/x"}, "x")],
    ids=["directory", "ambiguous", "file"],
)
def test_a_move_overwrites_no_conflict_copy(moves: Moves, moved: str) -> None:
    head: Content = {"a/x": b"new", "a/x.conflict-me-2026-01-01": b"one", "x.conflict-me-2026-01-01": b"two"}
    parent, rows = Shared(head).manifest, rows_of({"a/x": b"old"})
    changes = changes_between({"a/x": b"old"}, {moved: b"mine"})
    before = target_entries(parent, "top", subtrees=outermost_paths(changes))
    after, updates = apply_changes(before, rows, changes)
    carry_along(after, updates, rows, moves, ALL, parent, "me-2026-01-01")
    hashes = {file.file_hash for file in next_manifest(parent, before, after, ()).files}
    assert hashes == {file.file_hash for file in Shared({**head, "mine": b"mine"}).manifest.files}


def test_a_move_that_an_update_took_for_a_deletion_loses_no_content() -> None:
    head: Content = {"a/x": b"theirs", "a/x.conflict-me-2026-01-01": b"mine"}
    parent, wanted, rows = Shared(head).manifest, tree_of(head), rows_of({"a/x": b"mine"})
    relocated = "top/a/x.conflict-me-2026-01-01"
    wanted[relocated] = replace(wanted[relocated], source_stamp=1)
    index = Mock(rows_around=lambda *_: rows)
    live = Mock(local=Mock(disk=Mock(issues={})))
    assert drop_superseded_files(live, rows, wanted, Mock(return_value=None), {"top/a/x"})
    # The original is in the base and has no row now, so a plan after a crash must not skip it.
    assert live.commit.call_args.args[1:] == (transitions.add_outstanding, {"top/a/x", relocated})

    changes = dict.fromkeys(rows) | rows_of({"b/x": b"mine"})
    after, updates = apply_changes(wanted, rows, changes)
    carry_along(after, updates, rows, local_moves(index, Mock(), changes), ALL, parent, "me-2026-01-02")
    assert set(flat(after).values()) == set(flat(wanted).values())


def test_a_move_onto_an_unseen_file_carries_nothing() -> None:
    """The move stays unpublished until that file arrives, so anything that it added would be added again and again."""
    base: Content = {"a/x": b"old"}
    head: Content = {"a/x": b"new", "b": b"unseen"}
    tree, updates = merged(base, {"b/x": b"old"}, head)
    assert not carry_along(tree, updates, rows_of(base), {"top/a": "top/b"}, ALL, Shared(head).manifest, "me")
    assert flat(tree) == flat(tree_of(head))


def test_a_touched_file_updates_its_row_but_not_the_version() -> None:
    head, rows = tree_of({"a": b"1"}), rows_of({"a": b"1"})
    touched = Row(rows["top/a"].content, Signature(1, 99, 1))
    assert apply_changes(head, rows, {"top/a": touched}) == (head, {"top/a": touched})


def test_an_invalid_name_is_not_accepted() -> None:
    row = rows_of({"a": b"1"})["top/a"]
    assert apply_changes(tree_of({}), rows_of({}), {"top/bad\n/a": row}) == (tree_of({}), {})


def test_confirming_a_publish_rebases_only_the_paths_that_it_changed() -> None:
    rows = rows_of({"sent": b"1", "deleted": b"1", "not downloaded": b"1"})
    parent = tree_of({"sent": b"1", "deleted": b"1", "not downloaded": b"2"})
    version = tree_of({"sent": b"22", "not downloaded": b"2"})
    assert rows_for_published_version(rows, parent, version) == {
        "top/sent": Row(version["top/sent"].content, Signature(2, 0, 0), status=FileStatus.CHANGED),
        "top/deleted": None,
    }


def test_confirming_a_publish_rebases_a_write_that_displaced_an_unavailable_file() -> None:
    version = tree_of({"a": b"ours"})
    for rows in (rows_of({}), rows_of({"a": b"earlier"})):
        assert flat({**rows, **rows_for_published_version(rows, tree_of({"a": b"theirs"}), version)}) == flat(
            version
        )


@given(base=contents, ancestor=contents)
def test_a_full_rebase_gives_the_rows_of_the_ancestor(base: Content, ancestor: Content) -> None:
    rows = rows_of(base)
    assert flat({**rows, **rows_for_published_version(rows, None, tree_of(ancestor))}) == flat(
        tree_of(ancestor)
    )


def test_busy_paths_are_inherited_until_their_device_settles_them_or_they_expire() -> None:
    other, expired, future = (
        BusyPath("a", "other", 950),
        BusyPath("b", "other", 900),
        BusyPath("c", "other", 9000),
    )
    inherited = [other, expired, future, BusyPath("settled", "me", 990)]
    busy = next_busy(inherited, {"log": 0, "shard": 999}, "me", now_ms=1000, timeout_ms=100)
    assert busy == (other, BusyPath("shard", "me", 999))


def test_busy_paths_always_fit_into_a_manifest() -> None:
    busy = next_busy((), {str(number): number for number in range(500)}, "me", now_ms=500, timeout_ms=1000)
    assert len(busy) == BUSY_PATHS_MAX
    assert manifest_from_tree("folder", tree_of({}), busy).busy == busy


@pytest.mark.parametrize(
    ("before", "after", "expected"), [(9, 0, False), (10, 0, True), (100, 39, True), (100, 50, False)]
)
def test_a_mass_deletion_is_many_files_and_most_files(before: int, after: int, expected: bool) -> None:
    assert is_mass_deletion(before, after) == expected
