"""Ends a daemon's process when one of its parts cannot be stopped. The home survives that as it does `kill -9`."""

from __future__ import annotations

import asyncio
import logging
import os
import sys
import threading
import time
from typing import Final

import msgspec

from peer.supervision.jobs import unfinished_jobs
from peer.supervision.stacks import format_all_stacks
from peer.supervision.watchdog import Watchdog
from trimaran.errors import Exit
from trimaran.settings import HomeOptions
from trimaran.system import processes
from trimaran.system.child_processes import child_options, detaching

log = logging.getLogger("trimaran.peer")

RESTART_INTERVAL_SECONDS: Final = 600.0
LOGGING_SECONDS_MAX: Final = 3.0  # How long an overdue exit waits for its last messages to be written.
# The monotonic time of the latest restart. It is not saved in the home, whose disk may be full.
_RESTARTED_AT_VARIABLE: Final = "TRIMARAN_RESTARTED_AT"


def execute_again(options: HomeOptions) -> None:
    """Replace this on-demand daemon with a new one, which resumes its work. Returns if the last restart was recent."""
    restarted_at = os.environ.get(_RESTARTED_AT_VARIABLE)
    if restarted_at is not None and time.monotonic() - float(restarted_at) < RESTART_INTERVAL_SECONDS:
        return
    log.error("the daemon restarts itself, because a part of it does not stop")
    logging.shutdown()
    # The entry point reads its options from standard input. They are far smaller than a pipe's buffer.
    reader, writer = os.pipe()
    os.write(writer, msgspec.json.encode(options))
    os.close(writer)
    os.dup2(reader, 0)
    # All other descriptors are closed on exec, which releases the home's lock and ends the home's tracker.
    environment = child_options({_RESTARTED_AT_VARIABLE: str(time.monotonic())})["env"]
    processes.replace_process(detaching([sys.executable, *sys.orig_argv[1:]]), environment)


def exit_for_service_manager(watchdog: Watchdog) -> None:
    """End a foreground daemon with an error. Its command may have read a password, so it cannot be repeated here."""
    _exit_now(f"{'; '.join(watchdog.problems())}. The daemon exits, so that it can be started again.")


class ExitDeadline:
    """Ends the process if its shutdown takes too long. It uses a thread, because the event loop may be blocked."""

    def __init__(self, watchdog: Watchdog) -> None:
        self._watchdog = watchdog
        self._timer: threading.Timer | None = None

    def start(self, seconds: float) -> None:
        self._watchdog.on_stuck = lambda: None  # A daemon that is meant to exit must not restart itself.
        self._timer = threading.Timer(seconds, self._expire, [asyncio.get_running_loop()])
        self._timer.daemon = True
        self._timer.start()

    def cancel_unless_blocked(self) -> None:
        """Cancel the deadline, unless a job remains. Python would wait for its thread before it exits."""
        if self._timer is not None and not unfinished_jobs():
            self._timer.cancel()

    def _expire(self, loop: asyncio.AbstractEventLoop) -> None:
        # The log may be on the disk that hangs.
        threading.Timer(LOGGING_SECONDS_MAX, os._exit, [Exit.UNEXPECTED]).start()
        remaining = self._watchdog.watched.copy()
        names = [watched.name for watched in remaining if watched.task.cancelling() and not watched.is_stop]
        if not names:
            names = ["a disk" if unfinished_jobs() else "the shutdown"]
        log.error("the remaining tasks and threads:\n%s", format_all_stacks(loop))
        _exit_now(f"The daemon exits without waiting any longer for {', '.join(dict.fromkeys(names))}.")


def _exit_now(message: str) -> None:
    try:
        log.error("%s", message)
        print(f"error: {message}", file=sys.stderr, flush=True)
        logging.shutdown()
    finally:
        os._exit(Exit.UNEXPECTED)
