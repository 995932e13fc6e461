"""Loads the replicated state from a stopped node's data folder or from a snapshot file, without modifying
either.

`trimaran tracker doctor` reports on this state, and `trimaran tracker restore` creates a new cluster from it.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cluster.api.snapshot_file import SnapshotDescription, SnapshotFile, SnapshotFileError
from cluster.consensus import NodeInfo
from cluster.node.config import load_config
from cluster.node.data_folder import DATA_FORMAT, ClusterIdentity, DataFolder
from cluster.node.errors import ConfigError, NodeConflictError, NodeError, SnapshotError
from cluster.raft.recovery.stopped_folder import read_folder
from cluster.raft.storage.journal_format import Identity
from state_machine import codec
from state_machine.commands import Command, Entry
from state_machine.machine import StateMachine
from state_machine.queries import table_row_counts
from state_machine.schema.timestamps import rfc3339
from trimaran.hints import command_line
from trimaran.system import locks
from trimaran.system.files import open_for_reading


class _RecoveringMachine(StateMachine):
    """A state machine that skips commands that fail to apply, and records the time of the latest command."""

    def __init__(self) -> None:
        super().__init__()
        self.changed_at_ms = 0
        self.skipped: Counter[str] = Counter()  # Counts by command type.
        self.on_internal_error = self._note_skipped

    def apply(self, commands: Sequence[bytes]) -> list[Any]:
        for data in commands:
            entry = codec.decode(data)
            if not isinstance(entry, Entry):
                continue
            self.changed_at_ms = max(self.changed_at_ms, getattr(entry.command, "at_ms", 0))
            try:
                super().apply([data])
            # The command was rolled back. It would crash a running node at every start.
            except MemoryError as error:
                self._note_skipped(entry.command, error)
        return []

    def _note_skipped(self, command: Command, _error: Exception) -> None:
        self.skipped[type(command).__name__] += 1

    def describe_skipped(self) -> str:
        counts = ", ".join(f"{name} ({count})" for name, count in sorted(self.skipped.items()))
        return f"These commands could not be applied, and were skipped: {counts}." if counts else ""


@dataclass(frozen=True, slots=True)
class SavedState:
    machine: StateMachine
    cluster_id: str
    changed_at_ms: int  # The time of the last change in the state, or 0 if unknown.
    last_index: int = 0  # The last Raft log index. 0 for a snapshot file.
    last_term: int = 0
    members: tuple[NodeInfo, ...] = ()
    damage: str = ""  # A description of anything that could not be read or applied.

    def summary(self) -> dict[str, object]:
        rows = table_row_counts(self.machine.state)
        return {
            "cluster_id": self.cluster_id,
            "revision": self.machine.revision,
            "cluster_version": self.machine.cluster_version,
            "users": rows["users"],
            "groups": rows["groups"],
            "files": rows["files"],
            "last_term": self.last_term,
            "last_index": self.last_index,
            "changed_at_ms": self.changed_at_ms,
            "nodes": [member.node_id for member in self.members],
            "damage": self.damage,
        }


def snapshot_summary(path: Path, description: SnapshotDescription, state: SavedState) -> dict[str, object]:
    return state.summary() | {
        "path": str(path),
        "size_bytes": path.stat().st_size,
        "created_at": rfc3339(description.created_at_ms),
        "node": description.node,
        "version": description.version,
        "has_ca_key": bool(description.sealed_ca_key),
    }


def interrupted_recovery(folder: DataFolder, cluster_id: str) -> Path:
    """Return the path to which `recover` moves the old cluster's Raft log.

    If the path exists while the data folder still belongs to `cluster_id`, a recovery was interrupted.
    """
    return folder.path / f"raft.{cluster_id}"


def read_node(data_dir: Path) -> SavedState:
    """Replay the log in a stopped node's data folder. Raises `ConfigError` and `NodeError`."""
    folder = DataFolder(data_dir.expanduser().absolute())
    cluster = ClusterIdentity.load(folder)
    if cluster.format != DATA_FORMAT.current:
        raise ConfigError(
            f"{folder.path} has the format of an earlier release. To migrate it, start the node once, even without a "
            f"quorum: {command_line('tracker run', data_dir=folder.path)}"
        )
    node_id = load_config(folder.path).node_id
    moved_log = interrupted_recovery(folder, cluster.cluster_id)
    machine = _RecoveringMachine()
    with _no_running_node(folder):
        try:
            content = read_folder(
                moved_log if moved_log.exists() else folder.raft,
                Identity(node_id, cluster.cluster_id),
                machine,
            )
        except OSError as error:
            raise NodeError(f"{folder.raft} cannot be read: {error.strerror or error}") from error
        except ValueError as error:
            raise NodeError(str(error)) from error
    return SavedState(
        machine,
        cluster.cluster_id,
        machine.changed_at_ms,
        content.last_index,
        content.last_term,
        content.members or tuple(cluster.members),
        f"{content.damage} {machine.describe_skipped()}".strip(),
    )


def read_snapshot(path: Path) -> tuple[SnapshotDescription, SavedState]:
    """Load a snapshot file and verify its checksum. Raises `SnapshotError`."""
    machine = StateMachine()
    loader = machine.loader()
    try:
        snapshot = SnapshotFile(path)
        for part in snapshot.state():
            loader.feed(part)
            while loader.work():
                pass
        loader.finish()
    except SnapshotFileError as error:
        raise SnapshotError(str(error)) from error
    except OSError as error:
        raise SnapshotError(f"{path} cannot be read: {error.strerror or error}") from error
    except ValueError as error:
        raise SnapshotError(f"{path} cannot be read as a state: {error}") from error
    description = snapshot.description
    return description, SavedState(machine, description.cluster_id, description.created_at_ms)


@contextmanager
def _no_running_node(folder: DataFolder) -> Iterator[None]:
    """Hold a shared lock so that no node can start. Raises `NodeConflictError` if a node is running.

    The lock file is not created if it is missing.
    """
    if not folder.lock.exists():
        yield
        return
    descriptor = open_for_reading(folder.lock)
    try:
        locks.lock(descriptor, is_shared=True, waits=False)
        yield
    except BlockingIOError:
        raise NodeConflictError(
            f"a node runs on {folder.path}",
            hint=f"Stop it first, or ask the running node: {command_line('cluster status')}",
        ) from None
    finally:
        os.close(descriptor)
