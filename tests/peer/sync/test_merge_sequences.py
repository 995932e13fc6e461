"""Properties of the merge over sequences of changes and merges among three replicas."""

from __future__ import annotations

from collections import Counter
from itertools import permutations
from typing import NamedTuple

from hypothesis import example, given, settings
from hypothesis import strategies as st

from peer.manifest import FileEntry, Manifest
from peer.sync.planning.divergence import Side, merge_folders
from state_machine.schema.lineage import Lineage, next_lineage

USERS = ("ana", "ben", "cy")
Tree = dict[str, int]  # Maps each path to a number that stands for its content.


class Write(NamedTuple):
    user: str
    path: str


class Delete(NamedTuple):
    user: str
    position: int  # An index into the sorted paths, so that it can select a conflict copy.


class Move(NamedTuple):
    user: str
    source: str
    destination: str


class Merge(NamedTuple):
    user: str
    other: str


Step = Write | Delete | Move | Merge
WRITES = [Write(user, path) for user in USERS for path in ("a/x", "a/y", "b/x", "b/z")]
DELETIONS = [Delete(user, position) for user in USERS for position in range(3)]
MOVES = [Move(user, *pair) for user in USERS for pair in permutations(("a/", "b/", "c/"), 2)]
MERGES = [Merge(*pair) for pair in permutations(USERS, 2)]
# Merges are repeated to make them frequent, because the hard cases combine the results of earlier merges.
STEPS: list[Step] = [*MERGES * 5, *WRITES, *DELETIONS, *MOVES]


def manifest_of(tree: Tree) -> Manifest:
    return Manifest.of("folder", (FileEntry(path, 1, tree[path].to_bytes(32, "big")) for path in tree))


def tree_of(manifest: Manifest) -> Tree:
    return {file.path: int.from_bytes(file.file_hash, "big") for file in manifest.files}


def changed(tree: Tree, step: Write | Delete | Move, content: int) -> Tree:
    """Return a tree after a user's change. A move overwrites the files that are in its way."""
    match step:
        case Write(_, path):
            return tree | {path: content}
        case Delete(_, position):
            return {path: tree[path] for index, path in enumerate(sorted(tree)) if index != position}
        case Move(_, source, destination):
            moved = {path.replace(source, destination): tree[path] for path in tree if source in path}
            return {path: tree[path] for path in tree if source not in path} | moved


class Replicas:
    """Three replicas of a share. Each write has unique content: the stamp of its version."""

    def __init__(self) -> None:
        self.head = Lineage()
        self.sides = {user: Side(manifest_of({"a/x": 0}), self.head, f"{user}-2026-01-01") for user in USERS}
        self.written = {0}
        self.discarded: dict[int, set[int]] = {}  # The content that a user overwrote or deleted, by stamp.

    def change(self, step: Write | Delete | Move) -> None:
        """Publish a user's change on top of the version that their replica has."""
        side = self.sides[step.user]
        self.head = next_lineage(0, self.head, [side.lineage])
        stamp, before = self.head.stamp, tree_of(side.manifest)
        after = changed(before, step, stamp)
        self.written.update(after.values())
        self.discarded[stamp] = set(Counter(before.values()) - Counter(after.values()))
        # Unchanged files keep their entries, which record whether a merge has relocated them.
        written = manifest_of(after)
        edits = {path: written.find(path) for path, _ in before.items() ^ after.items()}
        manifest = side.manifest.edited(edits, ()).stamped(side.manifest, stamp)
        self.sides[step.user] = Side(manifest, self.head, side.label)

    def merge(self, step: Merge) -> None:
        """Bring another replica's changes to a user's replica, and check the result."""
        ours, theirs = self.sides[step.user], self.sides[step.other]
        # Like the planner, this merges only versions that have diverged.
        if theirs.lineage.stamp in ours.lineage:
            return
        if ours.lineage.stamp in theirs.lineage:
            self.sides[step.user] = theirs._replace(label=ours.label)
            return
        self.head = next_lineage(0, self.head, [ours.lineage, theirs.lineage])
        merged = merge_folders(ours, theirs, self.head.stamp)
        assert self.live_content(self.head) <= set(tree_of(merged).values())
        assert merged.id == merge_folders(theirs, ours, self.head.stamp).id
        self.sides[step.user] = Side(merged, self.head, ours.label)

    def live_content(self, lineage: Lineage) -> set[int]:
        """Return the content that the versions in a lineage have written, and none of them has discarded."""
        written = {content for content in self.written if content in lineage}
        return written.difference(*(lost for stamp, lost in self.discarded.items() if stamp in lineage))


@settings(max_examples=100)
@given(st.lists(st.sampled_from(STEPS), min_size=20, max_size=40))
# A merge and the file's author move it to the same path.
@example([Write("ana", "a/y"), Move("ben", "a/", "b/"), Merge("ben", "ana"), Move("ana", "a/", "b/")])
# Two merges each find identical files at one path, and the other side has moved the older one away.
@example(
    [
        Move("ana", "a/", "c/"),
        Merge("ben", "ana"),
        Move("cy", "a/", "b/"),
        Merge("ana", "cy"),
        Move("cy", "b/", "c/"),
        Merge("cy", "ana"),
        Move("ben", "c/", "b/"),
        Merge("ben", "ana"),
        Merge("cy", "ben"),
    ]
)
def test_merges_are_symmetric_and_keep_the_content_that_no_user_has_discarded(steps: list[Step]) -> None:
    replicas = Replicas()
    # The final merges bring every change to every replica.
    for step in (*steps, *MERGES):
        if isinstance(step, Merge):
            replicas.merge(step)
        else:
            replicas.change(step)
