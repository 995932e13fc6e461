"""Process-level support for a tracker node: the folder lock, signals, systemd, memory tuning and logging.

These helpers are separate from the node itself, so that recovery and `LocalCluster` can use them without
importing the whole node.
"""

from __future__ import annotations

import asyncio
import fcntl
import gc
import json
import logging
import os
import signal
import socket
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime

from cluster.node.data_folder import ClusterIdentity, DataFolder
from cluster.node.errors import NodeConflictError, NodeError
from trimaran.safe_logs import SafeFormatter, redact_secrets

EXIT_CONFLICT = 5
"""The exit code of a child process whose data folder or port is used by another process."""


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
        descriptor = os.open(folder.lock, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW, 0o600)
    except OSError as error:
        raise NodeError(f"cannot use the data folder {folder.path}: {error.strerror}") from error
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            holder = os.pread(descriptor, 32, 0).decode(errors="replace").strip()
            suffix = f" (process {holder})" if holder else ""
            raise NodeConflictError(
                f"a node already runs on {folder.path}{suffix}",
                hint="Stop that process, or choose another folder with --data-dir.",
            ) from None
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, f"{os.getpid()}\n".encode(), 0)
        yield
    finally:
        os.close(descriptor)


@contextmanager
def call_on_signals(stop: Callable[[], None]) -> Iterator[None]:
    """Call `stop` on SIGTERM and SIGINT, while the block runs."""
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stop)
    try:
        yield
    finally:
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.remove_signal_handler(number)


@contextmanager
def call_at_end_of_stdin(stop: Callable[[], None]) -> Iterator[None]:
    """Call `stop` when standard input closes, which happens when the parent process exits."""
    loop = asyncio.get_running_loop()
    descriptor = sys.stdin.fileno()

    def read() -> None:
        if not os.read(descriptor, 4096):
            loop.remove_reader(descriptor)
            stop()

    loop.add_reader(descriptor, read)
    try:
        yield
    finally:
        loop.remove_reader(descriptor)


def notify_service_manager(state: str) -> None:
    """Send `state` to systemd (sd_notify(3)). Does nothing when systemd did not start this process."""
    address = os.environ.get("NOTIFY_SOCKET", "")
    if address.startswith(("/", "@")):
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notifier, suppress(OSError):
            notifier.sendto(state.encode(), address.replace("@", "\0", 1))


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
