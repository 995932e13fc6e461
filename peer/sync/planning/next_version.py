"""Builds the next version of a share from a working copy's base and its local changes. This module does no I/O.

The local changes were made against the index rows, and are applied to the base. The two differ at the outstanding paths,
because rows advance one path at a time. `peer.storage.plan` handles the opposite direction.

All paths start with the name of the working copy, as in the index.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Container, Iterable, Iterator, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from peer.manifest import (
    BUSY_PATHS_MAX,
    BusyPath,
    Entry,
    FileEntry,
    FolderEntry,
    Kind,
    LinkEntry,
    Manifest,
    path_of,
)
from peer.paths import (
    PathError,
    check_entry,
    conflict_copy_paths,
    covering_path,
    parent_of,
    path_in_share,
    with_ancestors,
)
from peer.storage.plan import FOLDER_ROW, Selector, TargetEntry, has_same_content
from peer.storage.rows import FOLDER, ContentScope, FileStatus, Row, RowChanges, Signature, TreeEntry
from peer.sync.planning.divergence import origin_stamp
from peer.sync.planning.moves import Moves, destination_of

# The entries of a version by path, including every directory, as `target_entries` returns them.
type Tree = Mapping[str, TargetEntry]


def apply_changes(
    base: Tree, rows: Mapping[str, Row], changes: Mapping[str, Row | None]
) -> tuple[dict[str, TargetEntry], RowChanges]:
    """Return the tree of the next version, and the row updates to save once that version is published.

    `changes` has the new row of each locally changed file, link or directory, or None for a deletion. A
    change is accepted only if the path's row agrees with the base, because otherwise the change would undo
    something that this device has not seen. It must also leave the tree valid. A change that is not accepted
    has no row update. All other entries of the base pass through unchanged, including those that this device
    excludes.

    A directory stays in the tree if it has entries that this device lacks, but then loses its row, and
    needs an update. The tree equals the base if the changes touch only modification times. An empty base
    builds a first version.

    `base` and `rows` may be limited to the entries at, below and above the changed paths, and the tree then is too.
    """
    accepted = {
        path: change
        for path, change in changes.items()
        # A directory may be in the base without having a row, if this device excludes all of its entries.
        if has_same_content(rows.get(path), base.get(path))
        or (_is_folder(change) and _is_folder(base.get(path)))
    }
    tree = dict(base)
    updates = _remove_entries(tree, rows, accepted)
    # The directories that have been checked and added, with all their ancestors. No later change replaces one of
    # them, because a directory sorts before its entries.
    added: set[str] = set()
    for path in sorted(accepted):
        change, parents = accepted[path], _ancestors_below(path, added)
        if change is None or not _can_add(tree, path, change, parents):
            continue
        added.update(parents)
        for parent in parents:
            tree.setdefault(parent, TargetEntry(FOLDER))
            if not _is_folder(rows.get(parent)):
                updates[parent] = FOLDER_ROW
        if not has_same_content(change, tree.get(path)):
            tree[path] = _entry_of(change)
        updates[path] = change
    return tree, updates


class Delays(NamedTuple):
    """What has kept local writes from being published."""

    unavailable_content: Collection[bytes]  # No online device is sending these files.
    overdue_paths: Collection[str]  # These writes have waited for `Timings.conflict_seconds`.


def displace_files(
    base: dict[str, TargetEntry],
    rows: dict[str, Row],
    changes: RowChanges,
    delays: Delays,
    parent: Manifest,
    label_of: Callable[[int], str],
) -> set[str]:
    """Rename the files of `base` that conflict with a local write, if the write cannot wait for them.

    The group's file normally keeps the name when it arrives. If it is unavailable or takes too long, it becomes the
    conflict copy instead. A local file that was never synced may be stale, so it waits however slow the transfer is.

    `base` and `rows` are changed in place, so that `apply_changes` takes the write for a new file. `label_of` returns
    the conflict label for a stamp. Return the paths of the conflict copies.
    """
    written = (
        path
        for path, change in changes.items()
        if change
        and not any(old and old.content == change.content for old in (rows.get(path), base.get(path)))
    )
    copies = set()
    for path in sorted(with_ancestors(written)):
        file = base.get(path)
        if not (file and file.is_file) or has_same_content(rows.get(path), file):
            continue
        if file.content in delays.unavailable_content or (path in rows and path in delays.overdue_paths):
            copy = _free_conflict_path(path, label_of(origin_stamp(file)), base, parent)
            base[copy] = replace(base.pop(path), source_stamp=origin_stamp(file))
            rows.pop(path, None)
            copies.add(copy)
    return copies


def _free_conflict_path(path: str, label: str, tree: Tree, parent: Manifest) -> str:
    """Return an unused path for a conflict copy. `tree` may cover only a part of `parent`."""
    names = conflict_copy_paths(path, label)
    return next(name for name in names if name not in tree and not parent.has_path(path_in_share(name)))


def carry_along(
    tree: dict[str, TargetEntry],
    updates: RowChanges,
    rows: Mapping[str, Row],
    moves: Moves,
    selector: Selector,
    parent: Manifest,
    conflict_label: str,
) -> set[str]:
    """Apply local moves to the entries that this device excludes or has not received.

    `tree` and `updates` come from `apply_changes`, and are changed in place. Return the paths that this adds to the
    tree or changes in it. Their content is not on disk, so their rows must not advance.
    """
    carried, vacated = set(), []
    # Directories come first, so each is at its destination before its entries follow.
    for path, entry in sorted(tree.items()):
        if (destination := _carried_to(path, entry, rows.get(path), moves, selector, conflict_label)) is None:
            continue
        # This is usually the moved local file. If that is unedited, the newer entry replaces it.
        occupant = tree.get(destination)
        if not has_same_content(occupant, entry):
            if occupant is not None and entry.is_folder:
                continue  # A file has that name, and the update resolves this conflict first.
            if occupant is not None and not has_same_content(occupant, rows.get(path)):
                # Both sides have changed it.
                destination = _free_conflict_path(destination, conflict_label, tree, parent)
            if parent_of(destination) not in tree or not _can_add(
                tree, destination, entry, [parent_of(destination)]
            ):
                continue  # Its directory has stayed behind, or the new path is invalid.
            tree[destination] = replace(entry, source_stamp=origin_stamp(entry))
            carried.add(destination)
        vacated.append(path)
    updates |= _remove_entries(tree, rows, dict.fromkeys(vacated))
    return carried


def _carried_to(
    path: str, entry: TargetEntry, row: Row | None, moves: Moves, selector: Selector, conflict_label: str
) -> str | None:
    """Return where local moves take an entry that is still at its old path in the tree, or None if it stays."""
    moved = covering_path(path, moves)
    # After an ambiguous move, a file becomes a conflict copy, so that a user decides where it belongs. A directory has no
    # content to decide about, and this device's user would never see an excluded file, so both stay where they are.
    if moved is None or (moves[moved] is None and (entry.is_folder or not selector.selects(path))):
        return None
    if not entry.is_folder and has_same_content(row, entry) and selector.selects(path):
        return None  # The loss guard holds its deletion.
    destination = destination_of(path, moves, conflict_label)
    if destination == path:
        return None  # It is a conflict copy already.
    if entry.link_target and destination.count("/") < path.count("/"):
        return None  # The link might point out of the share.
    return destination


def _remove_entries(tree: dict[str, TargetEntry], rows: Mapping[str, Row], changes: RowChanges) -> RowChanges:
    """Remove the deleted entries and the replaced directories from `tree`.

    Return the deletions of their rows.
    """
    removed = [
        path
        for path, change in changes.items()
        if (change is None and parent_of(path))
        or (change and not _is_folder(change) and _is_folder(tree.get(path)))
    ]
    updates: RowChanges = {}
    if not removed:
        return updates
    entry_counts = Counter(map(parent_of, tree))
    row_counts = Counter(map(parent_of, rows))
    for path in sorted(removed, reverse=True):  # Children come before their parents.
        if path in tree and not entry_counts[path]:
            del tree[path]
            entry_counts[parent_of(path)] -= 1
        # A directory that stays in the tree keeps its row while it has rows below it, so that it is deleted
        # with them.
        if path in rows and (path not in tree or not row_counts[path]):
            updates[path] = None
            row_counts[parent_of(path)] -= 1
    return updates


def _ancestors_below(path: str, known: Container[str]) -> list[str]:
    """Return the ancestors of a path, innermost first, up to but excluding the first one that is `known`."""
    ancestors = []
    while (path := parent_of(path)) and path not in known:
        ancestors.append(path)
    return ancestors


def _can_add(tree: Tree, path: str, change: TreeEntry, parents: Iterable[str]) -> bool:
    """Whether the tree stays valid with `change` at `path`. Of its ancestors, only `parents` are checked."""
    if path in tree:
        # A directory that is still in the tree has entries.
        return _is_folder(change) or not _is_folder(tree[path])
    for parent in parents:
        if not (tree[parent].is_folder if parent in tree else _is_valid_entry(parent)):
            return False
    return _is_valid_entry(path)


def _is_valid_entry(path: str) -> bool:
    try:
        if relative := path_in_share(path):
            check_entry(relative)
    except PathError:
        return False
    return True


def _entry_of(row: Row) -> TargetEntry:
    if not row.is_file:
        return TargetEntry(row.content)
    return TargetEntry(row.content, row.signature.size_bytes, row.executable, row.signature.mtime_ns)


def _is_folder(entry: TreeEntry | None) -> bool:
    return entry is not None and entry.is_folder


def manifest_from_tree(kind: Kind, tree: Tree, busy: Iterable[BusyPath] = ()) -> Manifest:
    """Build the manifest of a tree. Raises ManifestError if it exceeds a limit, or does not fit `kind`."""
    return Manifest.of_sorted(kind, _manifest_entries(tree), busy)


def next_manifest(parent: Manifest, before: Tree, after: Tree, busy: Iterable[BusyPath]) -> Manifest:
    """Build the manifest in which `after` replaces `before`, a part of the folder `parent`. Raises ManifestError."""
    removed = set(map(path_of, _manifest_entries(before)))
    changes: dict[str, Entry | None] = dict.fromkeys(removed)
    for entry in _manifest_entries(after):
        # A directory that is empty in this part may have entries outside it.
        below = parent.entries_below(entry.path) if isinstance(entry, FolderEntry) else ()
        if all(other.path in removed for other, _ in below):
            changes[entry.path] = entry
    return parent.edited(changes, busy)


def _manifest_entries(tree: Tree) -> Iterator[Entry]:
    """Yield the files, links and empty directories of a tree, sorted by path."""
    parents = set(map(parent_of, tree))
    for path in sorted(tree):
        item, relative = tree[path], path_in_share(path)
        if item.is_file:
            yield FileEntry(
                relative,
                item.size_bytes,
                item.content,
                item.executable,
                item.mtime_ns,
                source_stamp=item.source_stamp,
                is_private=item.is_private,
            )
        elif (target := item.link_target) is not None:
            yield LinkEntry(relative, target)
        elif relative and path not in parents:
            yield FolderEntry(relative)


def next_busy(
    inherited: Iterable[BusyPath], own: Mapping[str, int], device: str, now_ms: int, timeout_ms: int
) -> tuple[BusyPath, ...]:
    """Return the busy paths of the next version, sorted as in a manifest.

    `inherited` are those of the base. `own` replaces the entries of `device`: it maps each path inside the
    share that is still being written to the Unix time in milliseconds since which it has been. Entries expire
    after `timeout_ms`, so that neither a log file nor an offline device blocks hooks forever.
    """
    entries = [entry for entry in inherited if entry.device != device]
    entries += [BusyPath(path, device, since_ms) for path, since_ms in own.items()]
    # A time far in the future comes from a wrong clock, and would never expire.
    current = [entry for entry in entries if abs(now_ms - entry.since_ms) < timeout_ms]
    current.sort(key=lambda entry: (-entry.since_ms, entry))
    return tuple(sorted(current[:BUSY_PATHS_MAX]))


def rows_for_published_version(rows: Mapping[str, Row], old: Tree | None, new: Tree) -> RowChanges:
    """Return the row updates for a version that this device has published, without looking at the disk.

    This is needed if the response was lost, because the files may have changed since they were hashed.
    `old` is the current base. Only the paths at which the two trees differ get new rows. Without `old`, every
    path does, and a path of `new` that is not on disk then counts as a local deletion.

    An updated row matches no file's signature, so the next scan hashes the file. This device must have written
    the changed entries of `new`. The store serves every chunk of a `GROUP` row
    that matches its hash, so the author of `new` could otherwise read a local file by guessing it byte by byte.
    """
    updates: RowChanges = {}
    for path in rows.keys() | new.keys():
        row, item = rows.get(path), new.get(path)
        is_changed = old is None or not has_same_content(old.get(path), item)
        if is_changed and not has_same_content(row, item):
            scope = row.scope if row and item and row.content == item.content else ContentScope.GROUP
            updates[path] = _unverified_row(item, scope)
    return updates


def _unverified_row(item: TargetEntry | None, scope: ContentScope) -> Row | None:
    """Return a row for an entry. Except for a directory, its signature matches nothing on disk."""
    if item is None:
        return None
    if item.is_folder:
        return FOLDER_ROW
    return Row(item.content, Signature(item.size_bytes, 0, 0), item.executable, FileStatus.CHANGED, scope)
