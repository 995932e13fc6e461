"""The safety properties. They are judged from what users did and saw, without any of the engine's merge logic."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from cluster.api import types as t
from peer.paths import conflict_original_path, parent_of

from .consent_oracle import LIFE
from .device import Device
from .files import CORRUPT, DIRECTORY, Entry, Tree, differing_paths, edits_in, is_within, overlap
from .trace import Trace

OWN_PREFIX: Final = "only-"  # Only the user NAME changes the directory `only-NAME`.
type Placed = tuple[str, Entry]  # An entry at a path.


@dataclass(frozen=True, eq=False)
class Write:
    """A user has put an entry at a path, by any means: a save, a rename, chmod or a revert."""

    path: str
    entry: Entry
    past: frozenset[Write]  # The writes to overlapping paths that happened before this one.

    def is_concurrent_with(self, other: Write) -> bool:
        return self is not other and self not in other.past and other not in self.past


def is_name_clash(device: Device, disk: Tree, version: Tree, path: str) -> bool:
    """Whether a path is in a local directory that has a private file, and whose name is a file in the version.

    Moving the directory aside could publish the private file, so the daemon asks the user to move that file.
    """
    private = [inner for inner in disk if not device.syncs(inner)]
    files = [name for name, entry in version.items() if entry != DIRECTORY and is_within(path, name)]
    return any(inner.startswith(f"{name}/") for name in files for inner in private)


class Oracle:
    """Records the actions of users, and reports trees that these actions cannot explain."""

    def __init__(self, trace: Trace) -> None:
        self._fail = trace.fail
        self._writes: defaultdict[Placed, list[Write]] = defaultdict(list)
        self._seen: defaultdict[str, set[Write]] = defaultdict(set)  # By user.
        self._renames: list[tuple[str, str, str]] = []  # The user, source and target of every rename or move.
        self._live: dict[int, Device] = {}  # The edits that no user has discarded, and where they were saved.
        self._removed: defaultdict[Placed, set[str]] = defaultdict(set)  # Who has replaced or deleted a file.
        self._moved_away: set[tuple[str, str, Entry]] = set()  # The user, and the old path of a file.
        self._deleted_directories: set[tuple[str, str]] = set()  # The user and the path.
        self._existed: set[Placed] = set()  # In any version or two-way folder.
        self._rewritten: set[Placed] = set()  # A user has put these back, so they may return.
        self._private: set[int] = set()
        self._without_snapshot: set[int] = (
            set()
        )  # The edits that were saved on a device without a history store.
        self._own: dict[str, Entry | None] = {}  # The files with a single writer, as that user left them.
        self._reverted_paths: set[str] = set()
        self._restores: list[tuple[t.FileView, Tree]] = []
        # The edits that were concurrent with a restore, at the paths that it has written.
        self._rivals_of_restores: set[int] = set()
        self._in_withdrawn_versions: set[int] = set()
        self._deployed_writes: dict[Device, dict[str, list[Write]]] = {}  # Of each mirror's last deployment.
        self.recorded: set[int] = set()  # The edits whose content is in a record of the present tracker.
        self.withdrawn: set[int] = set()  # The edits that are purged, or that only withdrawn versions have.

    # --- Actions of users ---

    def edited(self, device: Device, before: Tree, after: Tree) -> None:
        """Record one change to a device's folder."""
        removed, added = dict(before.items() - after.items()), dict(after.items() - before.items())
        for edit in edits_in(removed) - edits_in(added):
            # A user who cannot publish deletes only a local copy of what the group has.
            if device.publishes or self._live.get(edit) is device:
                self._live.pop(edit, None)
        new_edits = edits_in(after) - edits_in(before)
        for path, entry in after.items():
            if entry.edit in new_edits:
                if device.mode != "mirror":
                    self._live[entry.edit] = device
                if device.history_bytes:
                    self._without_snapshot.add(entry.edit)
                if not device.publishes or not device.syncs(path):
                    self._private.add(entry.edit)
        if not device.publishes:
            return
        self._record_writes(self._seen[device.name], before, after)
        if (
            device.has_interrupted_update()
            and removed.keys() == added.keys()
            and edits_in(removed) == edits_in(added)
        ):
            # A chmod that undoes an unrecorded one of the update looks as if neither had happened.
            self._rewritten |= removed.items()
        base = device.base()
        for version, tree in self._restores:
            if base is None or not base.includes(version):
                self._rewritten |= removed.items() & tree.items()
                self._note_rivals_of_restore(tree, added.items())
        for path in differing_paths(before, after):
            if before.get(path, DIRECTORY) != DIRECTORY:
                self._removed[path, before[path]].add(device.name)
                if before[path].edit in edits_in(added):
                    self._moved_away.add((device.name, path, before[path]))
            elif path not in after:
                self._deleted_directories.add((device.name, path))
            if path.startswith(OWN_PREFIX):
                self._own[path] = after.get(path)

    def renamed(self, device: Device, source: str, target: str) -> None:
        self._renames.append((device.name, source, target))

    def reverted(self, before: Tree, after: Tree) -> None:
        """Record that a user has deliberately replaced one version's tree with another."""
        self.repeated(before, after)
        for _, entry in before.items() - after.items():
            self._live.pop(entry.edit, None)

    def repeated(self, before: Tree, after: Tree) -> None:
        """Record a change as concurrent with everything that has followed its first occurrence."""
        self._record_writes(set(), before, after)
        self._reverted_paths.update(differing_paths(before, after))

    def restored(self, version: t.FileView, tree: Tree, included: list[Tree]) -> None:
        """Record that a restore has written every file of `tree`. Like any write, it beats a concurrent deletion.

        `included` has the trees of the versions that the restore includes.
        """
        self._restores.append((version, tree))
        # A user's own change of mode may be merged with the restored content.
        files = ((path, Entry(entry.edit, mode)) for path, entry in tree.items() for mode in (False, True))
        self._rewritten.update(placed for placed in files if self._removed[placed])
        self._note_rivals_of_restore(tree, self._existed.difference(*(other.items() for other in included)))

    def _note_rivals_of_restore(self, tree: Tree, entries: Iterable[Placed]) -> None:
        files = [path for path, entry in tree.items() if entry != DIRECTORY]
        self._rivals_of_restores.update(
            entry.edit
            for path, entry in entries
            if path in tree or any(is_within(path, file) for file in files)
        )

    def blocked(self, device: Device, disk: Tree) -> None:
        """Record that a folder waits for its user's decision, so that the head need not have its files."""
        for edit in edits_in(disk):
            self._live.pop(edit, None)
        self._reverted_paths.update(self._own)
        self._rewritten.update(placed for placed, users in self._removed.items() if device.name in users)

    def withdrew(self, tree: Tree, listed: list[Tree]) -> None:
        """Record the withdrawal of a version, given the trees of the remaining ones."""
        self._in_withdrawn_versions |= edits_in(tree)
        self.withdrew_edits(edits_in(tree).difference(*map(edits_in, listed)))

    def withdrew_edits(self, edits: set[int]) -> None:
        self.withdrawn |= edits
        for edit in edits:
            self._live.pop(edit, None)

    def _record_writes(self, seen: set[Write], before: Tree, after: Tree) -> None:
        self._rewritten |= (after.items() - before.items()) & self._existed
        self._existed.update(before.items(), after.items())
        for placed in before.items():
            if writes := self._writes[placed]:
                # If several writes made this entry, the user has certainly seen only what they have in common.
                seen |= set.intersection(*({write, *write.past} for write in writes))
        for path, entry in sorted(after.items() - before.items()):
            write = Write(path, entry, frozenset(other for other in seen if overlap(other.path, path)))
            self._writes[path, entry].append(write)
            seen.add(write)

    # --- Properties ---

    def check_version(self, label: str, tree: Tree) -> None:
        """Check a version at the moment at which it is published."""
        self._existed.update(tree.items())
        for path, entry in tree.items():
            where = f"{path}{entry} in {label}"
            if entry.edit == CORRUPT:
                self._fail("corrupt file", where)
            if entry.edit in self._private:
                self._fail("private file published", where)
            # Without a record of the content, a device cannot tell a user's rename from a new file.
            is_recognizable = entry.edit in self.recorded or len(self._writes_of(entry.edit)) == 1
            if entry.edit in self.withdrawn and is_recognizable:
                self._fail("withdrawn content returned", where)
            if self._is_false_conflict(path, entry):
                self._fail("false conflict", where)

    def check_gone(self, path: str, entry: Entry) -> None:
        """Check a file of the head that no device has, before a user deletes it."""
        where = f"{path}{entry} in the last version"
        if entry.edit in self._live:
            self._fail("lost edit", where)
        if entry.edit not in self._without_snapshot | self._in_withdrawn_versions | self.withdrawn:
            self._fail("content not kept", where)
        if self._removers(path, entry):
            self._fail("old content returned", where)

    def check_disk(self, device: Device, tree: Tree) -> None:
        """Check a device's folder at any moment."""
        for path, entry in tree.items():
            if entry.edit == CORRUPT:
                self._fail("corrupt file", f"{path} on {device.name}")
            if device.name in self._removers(path, entry) and not self._was_moved_back(device, path, entry):
                self._fail("old content returned", f"{path}{entry} on {device.name}")

    def deployed(self, device: Device, tree: Tree) -> None:
        """Record the writes that a deployment can have come from. A later write of the same entry is not among them."""
        self._deployed_writes[device] = {
            path: list(self._writes[path, entry]) for path, entry in tree.items()
        }

    def check_deployment(self, device: Device, tree: Tree) -> None:
        """Check that a mirror does not go back to a file that its previous deployment had superseded."""
        previous = self._deployed_writes.get(device, {})
        for path in sorted(tree.keys() & previous.keys() - self._reverted_paths):
            new, old = self._writes[path, tree[path]], previous[path]
            if tree[path] != DIRECTORY and len(new) == len(old) == 1 and new[0] in old[0].past:
                self._fail("bad deployment", f"{device.name} went back to {path}{tree[path]}")

    def check_final(self, head: Tree, disks: dict[Device, Tree], set_aside: dict[Device, set[int]]) -> None:
        """Check the state on which the devices have converged.

        `set_aside` has the edits in the conflict copies of the whole share, which a group folder makes when an unrelated
        share takes its name. Only an edit that was never to be published may end there.
        """
        for edit, device in self._live.items():
            if edit in self._private and edit in set_aside[device]:
                continue
            disk = disks[device]
            unpublished = {
                path: entry for path, entry in disk.items() if is_name_clash(device, disk, head, path)
            }
            if edit not in edits_in(disk if edit in self._private else head) | edits_in(unpublished):
                self._fail("lost edit", f"#{edit} of {device.name}")
        for path, entry in head.items():
            if self._removers(path, entry):
                self._fail("old content returned", f"{path}{entry} in the last version")
        for path, expected in self._own.items():
            if self._restores and (path, head.get(path)) in self._rewritten:
                continue
            is_reverted = any(overlap(path, reverted) for reverted in self._reverted_paths)
            if head.get(path, DIRECTORY) != (expected or DIRECTORY) and not is_reverted:
                self._fail("undone change", f"{path} is {head.get(path)} instead of {expected}")

    def _was_moved_back(self, device: Device, path: str, entry: Entry) -> bool:
        """Whether a restore has undone the user's move of a file, which has its old content until the update arrives."""
        return (
            any(path in tree for _, tree in self._restores) and (device.name, path, entry) in self._moved_away
        )

    def _removers(self, path: str, entry: Entry) -> set[str]:
        """Return the users who have removed a file, unless a user has also written it a second time."""
        removers = self._removed[path, entry]
        for user, source, target in self._renames:
            # An edit that follows another user's rename is written to the target by that user.
            origin = source + path.removeprefix(target), entry
            has_followed = user not in removers and self._writes[origin] and not self._removed[origin]
            if is_within(path, target) and (has_followed or origin in self._rewritten):
                return set()
            # A conflict copy that was renamed gets its name back from the next conflict.
            if is_within(path, source) and conflict_original_path(source) == target:
                return set()
        return removers if (path, entry) not in self._rewritten else set()

    def _writes_of(self, edit: int) -> list[Write]:
        return [
            write for (_, entry), writes in self._writes.items() if entry.edit == edit for write in writes
        ]

    def _is_false_conflict(self, path: str, entry: Entry) -> bool:
        """Whether a file is a conflict copy, although no write to its original path was concurrent with it."""
        original = conflict_original_path(path)
        if is_within(path, LIFE):
            return False  # `ConsentOracle` knows the writes there.
        if original is None or entry == DIRECTORY or self._writes[path, entry]:
            return False
        if entry.edit in self._rivals_of_restores:
            return False
        names = {original}
        # An edit follows a concurrent rename, so it competes with the writes to either name.
        for _, source, target in (*reversed(self._renames), *self._renames):
            for old, new in ((source, target), (target, source)):
                names |= {new + name.removeprefix(old) for name in names if is_within(name, old)}
                names |= {new for name in names if is_within(old, name)}
        # A directory that was deleted after one of its files had left it has moved ambiguously.
        for user, source, target in self._renames:
            directory = parent_of(source)
            if is_within(original, directory) and (user, directory) in self._deleted_directories:
                names.add(target)
        rivals = [
            write
            for (other, _), writes in self._writes.items()
            if any(overlap(conflict_original_path(other) or other, name) for name in names)
            for write in writes
        ]
        return not any(
            ours.is_concurrent_with(rival) for ours in self._writes_of(entry.edit) for rival in rivals
        )
