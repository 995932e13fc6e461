"""Process-level support for a tracker node: the folder lock, signals, systemd, memory tuning and logging.

These helpers are separate from the node itself, so that recovery and `LocalCluster` can use them without
importing the whole node.
"""

from __future__ import annotations

import gc
import json
import logging
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime

from cluster.node.data_folder import ClusterIdentity, DataFolder
from cluster.node.errors import NodeConflictError, NodeError
from trimaran.safe_logs import SafeFormatter, redact_secrets
from trimaran.system import locks

EXIT_CONFLICT = 5
"""The exit code of a child process whose data folder or port is used by another process."""
EXIT_STORAGE = 8
"""The exit code of a child process whose log is damaged or conflicts with the leader's."""


@dataclass(frozen=True, slots=True)
class RunningNode:
    id: str
    http: str
    raft: str
    pid: int
    data_dir: str


@contextmanager
def lock_folder(folder: DataFolder) -> Iterator[None]:
    """Hold an exclusive lock on the data folder, and write this process's id into the lock file.

    Raises `ConfigError` if the folder is not a data folder, `NodeConflictError` if another process holds the
    lock, and `NodeError` if the lock file cannot be opened.
    """
    ClusterIdentity.load(folder)
    try:
        descriptor = locks.lock_pid_file(folder.lock, follows_links=False)
    except locks.LockedError as error:
        suffix = f" (process {error.holder})" if error.holder else ""
        raise NodeConflictError(
            f"a node already runs on {folder.path}{suffix}",
            hint="Stop that process, or choose another folder with --data-dir.",
        ) from None
    except OSError as error:
        raise NodeError(f"cannot use the data folder {folder.path}: {error.strerror}") from error
    try:
        yield
    finally:
        os.close(descriptor)


@contextmanager
def raised_gc_thresholds() -> Iterator[None]:
    """Raise the garbage collector's thresholds.

    With a large state, a full collection takes tens of milliseconds.
    """
    before = gc.get_threshold()
    gc.set_threshold(50_000, 20, 100)
    try:
        yield
    finally:
        gc.set_threshold(*before)


def freeze_restored_state(notify: Callable[[], None]) -> None:
    """Call `notify` after a snapshot has replaced the state, and exclude the new state from garbage
    collection.

    A full collection over a million rows would pause the process for a tenth of a second.
    """
    notify()
    gc.freeze()


class _JsonLines(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        line = {
            "timestamp": datetime.fromtimestamp(record.created, UTC).isoformat(),
            "level": record.levelname.lower(),
            "logger": record.name,
            "event": redact_secrets(record.getMessage()),
        }
        if record.exc_info:
            line["exception"] = redact_secrets(self.formatException(record.exc_info))
        return json.dumps(line)


class _RepeatFilter(logging.Filter):
    """Drops a message that is the same as the previous one."""

    _previous = ""

    def filter(self, record: logging.LogRecord) -> bool:
        previous, self._previous = self._previous, record.getMessage()
        return previous != self._previous


def configure_log(level: str) -> None:
    """Send all log records, including those of libraries, to standard error: as JSON lines, or as text to a terminal."""
    handler = logging.StreamHandler(sys.stderr)
    if sys.stderr.isatty():
        handler.setFormatter(SafeFormatter("%(asctime)s %(levelname)s %(message)s", "%H:%M:%S"))
        handler.addFilter(_RepeatFilter())
    else:
        handler.setFormatter(_JsonLines())
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())
    for library in ("asyncio", "aiohttp"):
        logging.getLogger(library).setLevel(max(root.level, logging.WARNING))
