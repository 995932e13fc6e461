"""The state in a stopped node's folder or in a saved snapshot, read without changing anything.

`trimaran tracker inspect` and `trimaran cluster snapshot info` show it. `new_cluster.py` begins a new cluster with it.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cluster.api.snapshot_file import SnapshotDescription, SnapshotFile, SnapshotFileError
from cluster.consensus import NodeInfo
from cluster.node.config import load_config
from cluster.node.data_folder import ClusterIdentity, DataFolder
from cluster.node.errors import NodeConflictError, NodeError, SnapshotError
from cluster.raft.recovery.stopped_folder import read_folder
from cluster.raft.storage.journal_format import Identity
from state_machine import codec
from state_machine.machine import StateMachine
from trimaran.hints import command_line


class _DatedMachine(StateMachine):
    """A state machine that notes the time of the latest command."""

    changed_at_ms = 0

    def apply(self, commands: Sequence[bytes]) -> list[Any]:
        for data in commands:
            at_ms = getattr(getattr(codec.decode(data), "command", None), "at_ms", 0)
            self.changed_at_ms = max(self.changed_at_ms, at_ms)
        return super().apply(commands)


@dataclass(frozen=True, slots=True)
class SavedState:
    machine: StateMachine
    cluster_id: str
    changed_at_ms: int  # of the last change that the state has; changes after it are lost. 0: not known
    last_index: int = 0  # of the log, 0 in a snapshot
    last_term: int = 0
    members: tuple[NodeInfo, ...] = ()
    damage: str = ""  # what could not be read, and so is missing


def interrupted_recovery(folder: DataFolder, cluster_id: str) -> Path:
    """Return where `recover` keeps the old cluster's log. While the folder belongs to that cluster, it is unfinished."""
    return folder.path / f"raft.{cluster_id}"


def read_node(data_dir: Path) -> SavedState:
    """Read the folder of a node that does not run. Raises `ConfigError` and `NodeError`."""
    folder = DataFolder(data_dir.expanduser().absolute())
    cluster = ClusterIdentity.load(folder)
    node_id = load_config(folder.path, environment={}).node_id
    kept = interrupted_recovery(folder, cluster.cluster_id)
    machine = _DatedMachine()
    with _no_running_node(folder):
        try:
            content = read_folder(
                kept if kept.exists() else folder.raft, Identity(node_id, cluster.cluster_id), machine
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
        content.damage,
    )


def read_snapshot(path: Path) -> tuple[SnapshotDescription, SavedState]:
    """Read and check a whole snapshot. Raises `SnapshotError`."""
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
    about = snapshot.description
    return about, SavedState(machine, about.cluster_id, about.created_at_ms)


@contextmanager
def _no_running_node(folder: DataFolder) -> Iterator[None]:
    """Keep a node from starting on the folder. Raises `NodeConflictError` if one runs. Creates no file."""
    if not folder.lock.exists():
        yield
        return
    descriptor = os.open(folder.lock, os.O_RDONLY | os.O_CLOEXEC)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
        yield
    except BlockingIOError:
        raise NodeConflictError(
            f"a node runs on {folder.path}",
            hint=f"Stop it first, or ask the running node: {command_line('cluster status')}",
        ) from None
    finally:
        os.close(descriptor)
