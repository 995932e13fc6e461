"""Logging set-up for the daemon and the CLI: a rotating file, `HOME/peer.log`. Trackers log to stderr instead.

A command logs only warnings and errors. A daemon also logs what it changes and why, at the level INFO, which must
stay silent while nothing changes. That includes an outage, so a retry is logged only at the level DEBUG.

Every handler that writes output must use `SafeFormatter`, which redacts secrets.
"""

from __future__ import annotations

import logging
import logging.handlers
import queue
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from io import TextIOWrapper
from pathlib import Path

from trimaran.errors import UsageError
from trimaran.home import DAEMON_LOG
from trimaran.safe_logs import SafeFormatter
from trimaran.settings import HomeOptions
from trimaran.system.files import set_mode
from trimaran.system.ownership import make_private_folder

FILE_BYTES_MAX = 4 << 20
OLDER_FILES_MAX = 1
ROUTINE_LINES_AT_ONCE = 600
ROUTINE_LINES_PER_SECOND = 0.5
RECORDS_WAITING_MAX = 10_000  # Further records are dropped while the log's disk is slow.
_FORMAT = "%(asctime)s %(process)d %(levelname)s %(name)s: %(message)s"


class _PrivateFileHandler(logging.handlers.RotatingFileHandler):
    """A rotating log file with mode 0600, because the log contains file names and peers."""

    def _open(self) -> TextIOWrapper:
        stream = super()._open()
        set_mode(stream.fileno(), 0o600)
        return stream

    def doRollover(self) -> None:
        # On Windows, the file cannot be renamed while another program reads it. It then grows, and loses no record.
        with suppress(PermissionError):
            super().doRollover()


class _RoutineLimit(logging.Filter):
    """A token bucket for the records of loggers named `routine`, of which a first sync can have one for each file."""

    def __init__(self) -> None:
        super().__init__()
        self._tokens, self._counted_at, self._omitted = float(ROUTINE_LINES_AT_ONCE), time.monotonic(), 0
        self._lock = threading.Lock()

    def filter(self, record: logging.LogRecord) -> bool:
        if not record.name.endswith(".routine"):
            return True
        with self._lock:
            previous, self._counted_at = self._counted_at, time.monotonic()
            earned = (self._counted_at - previous) * ROUTINE_LINES_PER_SECOND
            self._tokens = min(self._tokens + earned, ROUTINE_LINES_AT_ONCE)
            if self._tokens < 1:
                self._omitted += 1
                return False
            self._tokens -= 1
            if self._omitted:
                record.msg = f"(after {self._omitted} omitted routine lines) {record.msg}"
                self._omitted = 0
            return True


class _QueueHandler(logging.handlers.QueueHandler):
    queue: queue.Queue[logging.LogRecord]

    def flush(self) -> None:
        """Wait until the queued records are written. `logging.shutdown` calls this."""
        self.queue.join()


@contextmanager
def logging_in_background() -> Iterator[None]:
    """Write the log in a thread inside the block, so that a slow disk does not block the event loop.

    Call `logging.shutdown` before the process ends inside the block.
    """
    root = logging.getLogger()
    handlers, handler = root.handlers[:], _QueueHandler(queue.Queue(RECORDS_WAITING_MAX))
    handler.addFilter(_RoutineLimit())
    listener = logging.handlers.QueueListener(handler.queue, *handlers)
    listener.start()
    root.handlers[:] = [handler]
    try:
        yield
    finally:
        root.handlers[:] = handlers
        handler.flush()
        listener.stop()


def apply_log_level(options: HomeOptions) -> None:
    """Apply the setting `log_level` to Trimaran's own loggers. Blocks.

    Libraries stay at WARNING, because their other messages may quote requests.
    """
    logger = logging.getLogger("trimaran")
    try:
        logger.setLevel(options.entries()["log_level"].parse().upper())
    except UsageError as error:  # The daemon must start, because `config` needs it to correct the setting.
        logger.setLevel(logging.INFO)
        logger.warning("logging at the level info: %s", error)


@contextmanager
def showing_log(name: str, show: Callable[[str], None]) -> Iterator[None]:
    """Pass each line of the logger `name` to `show` inside the block."""

    class Shown(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            with suppress(OSError):  # A closed output must not stop the daemon.
                show(self.format(record))

    logger, handler = logging.getLogger(name), Shown()
    handler.setFormatter(SafeFormatter("%(asctime)s %(message)s"))
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)


def log_to_home(home: Path) -> None:
    """Send this process's warnings and errors to the home's log, which is created on the first write."""
    handler: logging.Handler
    try:
        make_private_folder(home, parents=True)
        handler = _PrivateFileHandler(
            home / DAEMON_LOG,
            maxBytes=FILE_BYTES_MAX,
            backupCount=OLDER_FILES_MAX,
            encoding="utf-8",
            delay=True,
        )
    except OSError:
        handler = logging.NullHandler()
    handler.setFormatter(SafeFormatter(_FORMAT))
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(logging.WARNING)
    logging.raiseExceptions = False  # Otherwise a full disk would print tracebacks.
