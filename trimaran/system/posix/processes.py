"""Inspects processes with psutil, and stops them with signals.

On Linux, open files are read from /proc instead. psutil examines every file of a process, and so would hang on an
unrelated network disk that does not respond.
"""

from __future__ import annotations

import os
import resource
import signal
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final, NoReturn

assert sys.platform != "win32"

from trimaran.system.forks import fork_lock

if TYPE_CHECKING:
    from trimaran.system._event_loop import EventLoop

HANGUP_SIGNALS: Final = (signal.SIGHUP,)
_STOP_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
_M_ARENA_MAX: Final = -8


# --- Other processes ---


def is_running(pid: int) -> bool:
    with fork_lock:
        import psutil  # noqa: PLC0415 - most commands never need it

    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.Error:
        return False


def request_stop(pid: int) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGTERM)


def kill(pid: int) -> None:
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)


def stop_group(leader_pid: int, *, kills: bool) -> None:
    os.killpg(leader_pid, signal.SIGKILL if kills else signal.SIGTERM)


def has_outlived_leader(leader_pid: int) -> bool:
    return _can_signal(-leader_pid) and not _can_signal(leader_pid)


def _can_signal(pid: int) -> bool:
    """Return whether a process exists and can be signalled. A negative `pid` names a process group."""
    try:
        os.kill(pid, 0)
    except OSError:
        return False
    return True


def has_open_file(pid: int, file: Path) -> bool:
    for path in _open_files(pid):
        with suppress(OSError):  # The file may have been closed meanwhile.
            if path.samefile(file):
                return True
    return False


def is_open_for_writing(path: str) -> bool:
    with fork_lock:
        import psutil  # noqa: PLC0415 - most commands never need it

    if sys.platform != "linux":  # The access mode is unknown, so any other process that has the file counts.
        return any(Path(path) in _open_files(pid) for pid in psutil.pids() if pid != os.getpid())
    for pid in psutil.pids():
        for descriptor in _open_files(pid):
            with suppress(OSError):
                # The mode of the link is the access mode of the descriptor.
                if str(descriptor.readlink()) == path and descriptor.lstat().st_mode & 0o200:
                    return True
    return False


def _open_files(pid: int) -> list[Path]:
    """Return a path that leads to each open file of a process, or none if it has ended or belongs to another user."""
    if sys.platform == "linux":
        with suppress(OSError):
            return list(Path(f"/proc/{pid}/fd").iterdir())
        return []
    with fork_lock:
        import psutil  # noqa: PLC0415 - most commands never need it

    try:
        return [Path(file.path) for file in psutil.Process(pid).open_files()]
    except psutil.Error:
        return []


# --- This process ---


@contextmanager
def call_on_stop_request(loop: EventLoop, stop: Callable[[], object]) -> Iterator[None]:
    for number in _STOP_SIGNALS:
        loop.add_signal_handler(number, stop)
    try:
        yield
    finally:
        for number in _STOP_SIGNALS:
            loop.remove_signal_handler(number)


@contextmanager
def call_at_end_of_stdin(loop: EventLoop, stop: Callable[[], object]) -> Iterator[None]:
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


def is_typed_at_terminal() -> bool:
    """This checks whether the process leads the foreground job of its terminal.

    An interactive shell makes each command line a job. The commands of a script belong to the script's job.
    """
    try:
        return os.tcgetpgrp(2) == os.getpid()
    except OSError:  # Standard error is not the controlling terminal.
        return False


def replace_process(arguments: Sequence[str], environment: Mapping[str, str]) -> NoReturn:
    os.execve(sys.executable, list(arguments), environment)  # noqa: S606 - this process's own interpreter


def discard_output(descriptor: int) -> None:
    os.dup2(os.open(os.devnull, os.O_WRONLY), descriptor)


def prepare_process() -> None:
    """Under `ulimit -v`, make all threads share one heap, because glibc reserves 64 MiB for each; see mallopt(3)."""
    if resource.getrlimit(resource.RLIMIT_AS)[0] == resource.RLIM_INFINITY:
        return
    from trimaran.system.posix._libc import libc  # noqa: PLC0415 - the library does not need ctypes

    os.environ["MALLOC_ARENA_MAX"] = "1"  # The children inherit the limit.
    if (mallopt := getattr(libc, "mallopt", None)) is not None:
        mallopt(_M_ARENA_MAX, 1)


def report_failure() -> None:
    """Do nothing."""
