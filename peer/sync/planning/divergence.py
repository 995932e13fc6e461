"""Merges two versions of a share of which neither includes the other. This module does no I/O.

A manifest and its lineage form an observed-remove map, so the merge needs neither a common ancestor nor the disk.
An entry that the other version lacks is *new* unless that version includes the entry's stamp, in which case the
other side has seen the entry, and has replaced or deleted it. At a path where the versions differ:

- If one entry is new, it wins. An edit therefore beats a deletion.
- If both are new, the older one keeps the name, and the other becomes a conflict copy. Every device picks the same
  winner, or else two independent merges would cancel each other.
- If neither is new, the path was deleted, or a revert has brought an entry back. A revert lists an earlier
  manifest again, with its old stamps, so its entries stay unless the other version includes the revert. If both
  sides have an entry and neither has reverted, two merges have picked different winners, which is a conflict.

Suppose that version 4 has `a` with stamp 2. Ana's version 5 edits it, so her `a` has stamp 5. Ben's version 6, which also
builds on 4, deletes `a`. His lineage {1-4, 6} lacks 5, so her entry is new, and survives. Without her edit, its stamp would
be 2, which he has seen, and the path would be deleted.

Any change must keep these properties:

- The surviving content is the same whichever side is `ours`.
- Content that a user wrote, and that no user has since replaced or deleted, survives under some name.
- Content that a user has replaced or deleted returns only through a revert.
- Two independent merges of the same versions merge without further conflict copies.

Stamps and lineages are claims of editors. False ones can only select among the entries of the two manifests.
"""

from __future__ import annotations

from datetime import datetime
from typing import NamedTuple

from msgspec.structs import replace

from cluster.api import types as t
from peer.manifest import Entry, FileEntry, FolderEntry, Manifest, content_of
from peer.paths import conflict_copy_paths, conflict_label, conflict_original_path, parent_of, with_ancestors
from peer.storage.plan import TargetEntry
from peer.sync.planning.moves import Identities, destination_of, detect_moves
from state_machine.schema.lineage import Lineage


def author_label(version: t.FileView) -> str:
    """Return the label for the conflict copies of a version's entries; see `conflict_label`."""
    return conflict_label(version.shared_by, datetime.fromisoformat(version.shared_at).timestamp())


def origin_stamp(file: FileEntry | TargetEntry) -> int:
    """Return the stamp of the version in which a user wrote a file, however often it was relocated since."""
    return file.stamp if file.source_stamp is None else file.source_stamp


class Side(NamedTuple):
    """One of the two versions of a merge."""

    manifest: Manifest
    lineage: Lineage
    label: str  # Names the conflict copies of its entries; see `author_label`.

    def has_seen(self, stamp: int, other: Side) -> bool:
        """Whether this side includes the stamp of an entry of `other`. Stamp 0 stands for the first version."""
        return (stamp or other.lineage.ranges[0][0]) in self.lineage

    def has_reverted_since(self, other: Side) -> bool:
        """Whether this side has a revert that `other` does not include."""
        return bool(self.lineage.revert_stamp) and self.lineage.revert_stamp not in other.lineage

    def as_folder(self, share_name: str) -> Side:
        """Return this version as a folder. If the share is a single file, the folder has a conflict copy of it."""
        if self.manifest.kind == "folder":
            return self
        entry = replace(self.manifest.files[0], path=next(conflict_copy_paths(share_name, self.label)))
        return self._replace(manifest=Manifest.of("folder", [entry]))


type Survivors = dict[str, list[tuple[Entry, Side]]]  # The result of `surviving_entries`, by path.


def surviving_entries(path: str, ours: Side, theirs: Side) -> list[tuple[Entry, Side]]:
    """Return the entries that survive at a path, with their sides. If there are two, the first keeps the name."""
    new, restored, replaced = [], [], []
    for side, other in ((ours, theirs), (theirs, ours)):
        entry, _ = side.manifest.entry_at(path)
        if entry is None:
            continue
        if not other.has_seen(entry.stamp, side):
            new.append((entry, side))
        elif side.has_reverted_since(other):
            restored.append((entry, side))
        else:
            replaced.append((entry, side))
    # If each side has replaced the other's entry, neither has deleted the path, so that is a conflict too.
    survivors = new or restored or (replaced if len(replaced) == 2 else [])
    survivors.sort(key=lambda survivor: survivor[0].stamp)
    is_conflict = len({content_of(entry) for entry, _ in survivors}) == 2
    if is_conflict:
        return survivors
    # Of two identical files, the one written last stays. Suppose that Ana moves `a` to `b` and back. The old entry at
    # `a` was deleted by the first move, so a merge that kept it would lose the file when it meets that version.
    survivors.sort(key=lambda pair: -origin_stamp(pair[0]) if isinstance(pair[0], FileEntry) else 0)
    return survivors[:1]


def merge_folders(ours: Side, theirs: Side, stamp: int) -> Manifest:
    """Return the merge of two versions of a folder. Conflict copies get `stamp`. Raises ManifestError.

    Only the pages in which the manifests differ are read. If a file has the name of a directory of the other side,
    the file becomes a conflict copy.

    The rule for a single path runs first. Three passes then correct it for files that have changed their paths:

    1. `_drop_superseded`. A merge has renamed Ben's `a` to a conflict copy, while Ben has overwritten `a`. The copy
       looks new, but has the content that he discarded. This pass comes first, so that no such file is moved.
    2. `_follow_moves`. Ana has moved `d` to `e`, while Ben has added `d/x`, which becomes `e/x`.
    3. `_drop_repeated_conflicts`. Two devices have merged the same conflict, and have each made a copy. This pass
       comes last, because it finds the two copies only once they are in the same directory.
    """
    paths = sorted(ours.manifest.changed_paths(theirs.manifest))
    survivors = {path: surviving_entries(path, ours, theirs) for path in paths}
    deleted = [path for path, entries in survivors.items() if not entries]
    conflicts = {path: list(entries) for path, entries in survivors.items() if len(entries) == 2}
    # Each call removes only the entries of one side, and decides from the manifests, so their order does not matter.
    _drop_superseded(survivors, ours, theirs)
    _drop_superseded(survivors, theirs, ours)
    # If the two calls have emptied a conflict, each side's user has discarded the other's file. Neither has deleted the
    # path, so the conflict comes back.
    survivors |= {path: entries for path, entries in conflicts.items() if not survivors[path]}
    _follow_moves(survivors, deleted, ours, theirs, stamp)
    _drop_repeated_conflicts(survivors)
    paths = sorted(survivors)
    parents = set(with_ancestors(parent_of(path) for path in paths if survivors[path]))
    changes: dict[str, Entry | None] = dict.fromkeys(paths)

    def is_free(path: str) -> bool:
        return not (ours.manifest.has_path(path) or path in changes or path in parents)

    for path in paths:
        for entry, side in survivors[path]:
            if path not in parents and changes[path] is None:
                changes[path] = entry
            elif not isinstance(entry, FolderEntry):
                name = next(filter(is_free, conflict_copy_paths(path, side.label)))
                changes[name] = _relocated(entry, name, stamp)
    return ours.manifest.edited(changes, ours.manifest.busy or theirs.manifest.busy)


def _relocated(entry: Entry, path: str, stamp: int) -> Entry:
    if isinstance(entry, FileEntry):
        entry = replace(entry, source_stamp=origin_stamp(entry))
    return replace(entry, path=path, stamp=stamp)


def _drop_superseded(survivors: Survivors, side: Side, other: Side) -> None:
    """Drop the files of `side` that a user has replaced or deleted in `other`, because their content may be gone.

    Such a file is among the survivors if a merge has relocated it, or if two merges have picked different winners.
    """
    # A file of `side` must stay if `other` has its content in an entry that this merge may drop too. There are two kinds:
    # an entry that a merge has relocated, such as another device's conflict copy of the same file, and an entry that
    # `side` has seen, such as the old path of a file that `side` has moved. Any other entry is a user's new write. That
    # one survives, so its content needs no second copy.
    retained = {
        (file.file_hash, file.executable)
        for file in map(other.manifest.find, survivors)
        if file and (file.source_stamp is not None or side.has_seen(file.stamp, other))
    }
    for path, entries in survivors.items():
        file, rival = side.manifest.find(path), other.manifest.find(path)
        if (
            file is None
            or (file.file_hash, file.executable) in retained
            or (rival and rival.file_hash == file.file_hash)
        ):
            continue
        # The other side once had this content, and now lacks it. Only a revert may bring it back.
        is_restored = side.has_reverted_since(other) and other.has_seen(file.stamp, side)
        if other.has_seen(origin_stamp(file), side) and not is_restored:
            entries[:] = [survivor for survivor in entries if survivor[1] is other]


def _drop_repeated_conflicts(survivors: Survivors) -> None:
    """Keep only the oldest of the conflict copies that independent merges have made of one file."""
    files = (entry for entries in survivors.values() for entry, _ in entries if isinstance(entry, FileEntry))
    oldest: dict[tuple[str, int, bytes], FileEntry] = {}
    for file in sorted(files, key=lambda file: file.stamp):
        original = conflict_original_path(file.path)
        if original is None or file.source_stamp is None:
            continue
        if oldest.setdefault((original, file.source_stamp, file.file_hash), file).stamp < file.stamp:
            survivors[file.path] = [survivor for survivor in survivors[file.path] if survivor[0] is not file]


def _follow_moves(survivors: Survivors, deleted: list[str], ours: Side, theirs: Side, stamp: int) -> None:
    """Move each side's surviving files into the directories that the other side has moved.

    Without an ancestor, it is unknown whether the mover has edited a file too. An edit therefore becomes a conflict
    copy next to the moved file. Only the paths that a user has `deleted` can be the sources of moves.
    """
    winners = {path: entries[0] for path, entries in survivors.items() if entries}
    for mover, editor in ((ours, theirs), (theirs, ours)):
        moves = detect_moves(_only_in(editor, mover, deleted), _only_in(mover, editor, list(winners)))
        for path, (entry, side) in winners.items():
            destination = destination_of(path, moves, editor.label)
            if side is editor and isinstance(entry, FileEntry) and not editor.manifest.has_path(destination):
                del survivors[path][0]
                rivals = survivors.setdefault(destination, [])
                if all(content_of(rival) != content_of(entry) for rival, _ in rivals):
                    rivals.append((_relocated(entry, destination, stamp), side))


def _only_in(side: Side, other: Side, paths: list[str]) -> Identities:
    """Return those of the paths and their ancestors that only `side` has."""
    found = {}
    for path in with_ancestors(paths):
        if side.manifest.has_path(path) and not other.manifest.has_path(path):
            entry, _ = side.manifest.entry_at(path)
            found[path] = entry.file_hash if isinstance(entry, FileEntry) and entry.size_bytes else None
    return found
