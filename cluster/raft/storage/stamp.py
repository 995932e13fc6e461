"""The stamp of a data folder, which tells whether the folder is still the one that the node has written.

The stamp is an empty file named `stamp-GENERATION-ORIGIN`, so one rename changes it, even on a full disk. The origin
is `NodeDisk.origin` while the data is known to be complete, and otherwise one of the words below. A copy keeps the
name, but has another origin.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from typing import Final, NamedTuple, Protocol

from cluster.consensus import ConsensusStartError
from cluster.raft.disk import Disk, DiskFullError
from cluster.raft.runtime import Runtime
from cluster.raft.storage.journal_format import segment_number
from trimaran.hints import command_line

RESTORED: Final = "restored"  # The node may have forgotten entries and votes.
EMPTIED: Final = "emptied"  # Its log was discarded, so it does not even know the current members.
CONFLICT: Final = "conflict"  # It has committed entries that the leader lacks.

CONFLICT_MESSAGE: Final = (
    "This node's log conflicts with the log of the leader, so it stays stopped. It has changes that the other nodes "
    "have lost, as after a rollback of a disk. To keep the changes, stop the other nodes, and run "
    f"`{command_line('tracker restore', 'DIR')}`. To discard them, run: {command_line('tracker rejoin', 'DIR')}"
)
_NAME: Final = re.compile(r"stamp-([0-9]+)-(\w+)")


class NodeDisk(Disk, Protocol):
    @property
    def origin(self) -> str:
        """Digits that differ in each copy of the folder."""

    def was_rewritten(self, name: str) -> bool:
        """Whether another program has changed a file since the node last wrote it, as a restore in place does."""


class Stamp(NamedTuple):
    generation: int  # Grows with each restore or copy, so that the cluster can tell the latest copy.
    origin: str

    @property
    def name(self) -> str:
        return f"stamp-{self.generation}-{self.origin}"

    def as_restored(self, runtime: Runtime) -> Stamp:
        """Return the stamp of a later generation. The step is random, so that two copies of one folder differ."""
        generation = self.generation + runtime.random.randrange(1, 1 << 32)
        return Stamp(generation, EMPTIED if self.origin == EMPTIED else RESTORED)


def find_stamps(names: Iterable[str]) -> list[Stamp]:
    """Return the stamps among the names of a folder, oldest first. A restore in place can leave several."""
    return sorted(Stamp(int(found[1]), found[2]) for found in map(_NAME.fullmatch, names) if found)


def has_conflict(names: Iterable[str]) -> bool:
    return any(stamp.origin == CONFLICT for stamp in find_stamps(names))


def write_stamp(disk: Disk, stamp: Stamp) -> None:
    """Replace the stamp durably. Blocks. Raises `OSError`."""
    old = find_stamps(disk.list())
    if not old:
        disk.open_append(stamp.name).close()
    elif stamp not in old:
        disk.rename(old.pop().name, stamp.name)
    for other in old:
        if other != stamp:
            disk.remove(other.name)
    disk.sync_folder()


def check_stamp(disk: NodeDisk, runtime: Runtime) -> Stamp:
    """Return the stamp of a node that is starting, and record a restore before the node's writes hide it. Blocks.

    Raises `ConsensusStartError`.
    """
    names = disk.list()
    if has_conflict(names):
        raise ConsensusStartError(CONFLICT_MESSAGE)
    found = find_stamps(names)
    stamp = found[-1] if found else Stamp(0, disk.origin)
    last_segment = max((name for name in names if segment_number(name) is not None), default=None)
    try:
        if stamp.origin != disk.origin or (last_segment is not None and disk.was_rewritten(last_segment)):
            stamp = stamp.as_restored(runtime)
        if found != [stamp]:
            with suppress(DiskFullError):  # Only the first stamp needs space. The next start tries again.
                write_stamp(disk, stamp)
    except OSError as error:
        raise ConsensusStartError(f"The data folder cannot be used: {error}.") from error
    return stamp
