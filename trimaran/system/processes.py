"""Finds, stops and replaces processes. A `pid` always refers to this machine and this container."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import signal
    from collections.abc import Callable, Mapping, Sequence
    from contextlib import AbstractContextManager
    from pathlib import Path
    from typing import NoReturn

    from trimaran.system._event_loop import EventLoop

    HANGUP_SIGNALS: tuple[signal.Signals, ...]  # The signals that a process gets when its terminal is closed.

    # --- Other processes ---

    def is_running(pid: int) -> bool:
        """Return whether a process is alive. A zombie, which has exited but has not been reaped, counts as dead."""

    def request_stop(pid: int) -> None:
        """Ask a process to shut down; see `call_on_stop_request`. Does nothing if the process has ended."""

    def kill(pid: int) -> None:
        """End a process at once, without any cleanup. Does nothing if the process has ended."""

    def stop_group(leader_pid: int, *, kills: bool) -> None:
        """Ask all processes of a group to shut down, or kill them."""

    def has_outlived_leader(leader_pid: int) -> bool:
        """Return whether a process group exists without its leader. If a leader exists, the id may have been reused."""

    def has_open_file(pid: int, file: Path) -> bool:
        """Return whether a local process has `file` open. Return False if this user may not inspect the process.

        This verifies a pid that was read from a locked file. If another host or container holds the lock, the same
        number may belong to an unrelated process here.
        """

    def is_open_for_writing(path: str) -> bool:
        """Return whether a process that this user may inspect has a file open for writing. On macOS, reading counts too."""

    # --- This process ---

    def call_on_stop_request(loop: EventLoop, stop: Callable[[], object]) -> AbstractContextManager[None]:
        """Call `stop` on the event loop after each `request_stop` or Ctrl-C, while the block runs."""

    def call_at_end_of_stdin(loop: EventLoop, stop: Callable[[], object]) -> AbstractContextManager[None]:
        """Call `stop` on the event loop when standard input closes, which happens when the parent process exits."""

    def is_typed_at_terminal() -> bool:
        """Return whether a person seems to have typed this command, rather than a script having run it."""

    def replace_process(arguments: Sequence[str], environment: Mapping[str, str]) -> NoReturn:
        """Run this Python interpreter again, instead of the current program. Only the standard streams stay open."""

    def discard_output(descriptor: int) -> None:
        """Redirect a descriptor to the null device, which also closes the pipe or file that it referred to."""

    def prepare_process() -> None:
        """Adapt a new command or daemon to the system, before it does anything else."""

    def report_failure() -> None:
        """Show the error output of a failed command if it has no terminal, and the system has no log for it."""

elif sys.platform == "win32":
    from trimaran.system.windows.processes import *
else:
    from trimaran.system.posix.processes import *
