"""Logging set-up for the daemon and the CLI: a rotating file, `HOME/peer.log`. Trackers log to stderr instead.

Every handler that writes output must use `SafeFormatter`, which redacts secrets.
"""

from __future__ import annotations

import logging
import logging.handlers
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from io import TextIOWrapper
from pathlib import Path

from cluster.api.safe_logs import SafeFormatter

FILE_BYTES_MAX = 4 << 20
OLDER_FILES_MAX = 1
_FORMAT = "%(asctime)s %(process)d %(levelname)s %(name)s: %(message)s"


class _PrivateFileHandler(logging.handlers.RotatingFileHandler):
    """A rotating log file with mode 0600, because the log contains file names and peers."""

    def _open(self) -> TextIOWrapper:
        stream = super()._open()
        os.fchmod(stream.fileno(), 0o600)
        return stream


@contextmanager
def showing_log(name: str, show: Callable[[str], None]) -> Iterator[None]:
    """Pass each line of the logger `name`, at level INFO and above, to `show` inside the block."""

    class Shown(logging.Handler):
        def emit(self, record: logging.LogRecord) -> None:
            with suppress(OSError):  # A closed output must not stop the daemon.
                show(self.format(record))

    logger, handler = logging.getLogger(name), Shown()
    handler.setFormatter(SafeFormatter("%(asctime)s %(message)s"))
    logger.setLevel(logging.INFO)
    logger.addHandler(handler)
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(logging.NOTSET)


def log_to_home(home: Path) -> None:
    """Send this process's warnings and errors to the home's log, which is created on the first write."""
    handler: logging.Handler
    try:
        home.mkdir(mode=0o700, parents=True, exist_ok=True)
        handler = _PrivateFileHandler(
            home / "peer.log",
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
