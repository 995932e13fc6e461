"""Programs that tests and benchmarks start, measure from outside, and end."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

from trimaran.home import BACKGROUND_LOG, RESUME, lock_holder
from trimaran.processes import wait_for_exit

ROOT = Path(__file__).parents[1]
TICKS = os.sysconf("SC_CLK_TCK")


class Process:
    """A running program in a process group of its own. Its output is appended to the file `log`.

    Its standard input stays open until this process ends, so that trackers end with the test that started them.
    `environment` is the complete environment of the program; None gives it the one of this process. `prefix` is a command
    that runs the program, such as `ip netns exec NAME`.
    """

    def __init__(
        self,
        command: Sequence[str],
        log: Path,
        *,
        environment: Mapping[str, str] | None = None,
        prefix: Sequence[str] = (),
    ) -> None:
        self.command, self.log = list(command), log
        log.parent.mkdir(parents=True, exist_ok=True)
        with log.open("ab") as output:
            self._log_start = output.tell()
            self._child = subprocess.Popen(
                [*prefix, *command], stdin=subprocess.PIPE, stdout=output, stderr=output, env=environment, cwd=ROOT,
                start_new_session=True,
            )  # fmt: skip

    @property
    def pid(self) -> int:
        return self._child.pid

    @property
    def exit_code(self) -> int | None:
        """None while the program runs; negative when a signal ended it."""
        return self._child.poll()

    @property
    def is_alive(self) -> bool:
        return self.exit_code is None

    def output(self) -> str:
        """What the program has written so far."""
        with self.log.open("rb") as file:
            file.seek(self._log_start)
            return file.read().decode(errors="replace")

    # --- ending and pausing ---------------------------------------------------------------------------

    def send(self, number: signal.Signals) -> None:
        if self.is_alive:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.pid, number)

    def kill(self) -> None:
        """End the program and its children at once, as `kill -9` does."""
        self.send(signal.SIGKILL)
        self._child.wait()
        self._close()

    def stop(self, within_seconds: float = 10.0, number: signal.Signals = signal.SIGTERM) -> int:
        """Ask the program to end, and kill it when it does not. Returns the exit code."""
        if self.is_alive:
            self._child.send_signal(number)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._child.wait(within_seconds)
        self.kill()
        assert self.exit_code is not None
        return self.exit_code

    def pause(self) -> bool:
        """Stop the program until `resume`; returns whether it stands still."""
        self.send(signal.SIGSTOP)
        deadline = time.monotonic() + 2
        while self.is_alive and time.monotonic() < deadline:
            if Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()[0] == "T":
                return True
        return False

    def resume(self) -> None:
        self.send(signal.SIGCONT)

    async def ends_within(self, seconds: float) -> bool:
        """Wait for the program's end without blocking the event loop."""
        deadline = time.monotonic() + seconds
        while self.is_alive:
            if time.monotonic() > deadline:
                return False
            await asyncio.sleep(0.01)
        self._close()
        return True

    def _close(self) -> None:
        if self._child.stdin is not None:
            self._child.stdin.close()

    # --- measuring ------------------------------------------------------------------------------------

    def cpu_seconds(self) -> float:
        """User and system time of the program, its living children, and the children it has waited for."""
        return sum(int(field) for _, fields in self._session() for field in fields[11:15]) / TICKS

    def peak_bytes(self) -> int:
        """The peak resident set of the largest process of its session."""
        peak = 0
        for pid, _ in self._session():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                for line in Path(f"/proc/{pid}/status").read_text().splitlines():
                    if line.startswith("VmHWM:"):
                        peak = max(peak, int(line.split()[1]) * 1024)
        return peak

    def _session(self) -> list[tuple[int, list[str]]]:
        """Every living process of its session, as (pid, the fields of its stat after the name)."""
        found = []
        for entry in os.scandir("/proc"):
            if entry.name.isdigit():
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                    fields = Path(f"/proc/{entry.name}/stat").read_text().rpartition(")")[2].split()
                    if int(fields[3]) == self.pid or int(entry.name) == self.pid:
                        found.append((int(entry.name), fields))
        return found


def kill_daemon(home: Path) -> None:
    """Kill the on-demand daemon of a home, if it has one, so that its successor resumes nothing."""
    daemon = lock_holder(home)
    if daemon is not None and daemon.pid != os.getpid():
        with contextlib.suppress(ProcessLookupError):
            os.kill(daemon.pid, signal.SIGKILL)
        wait_for_exit(daemon.pid)
    (home / RESUME).unlink(missing_ok=True)


def kill_daemons_below(directory: Path) -> None:
    """Kill the daemons that commands have started in any home below a directory."""
    for parent, _, names in os.walk(directory):
        if BACKGROUND_LOG in names:
            kill_daemon(Path(parent))


def wait_until(
    condition: Callable[[], bool], seconds: float, what: str, alive: Iterable[Process] = ()
) -> float:
    """Wait until the condition holds, for programs without an event loop; returns the seconds it took.

    Raises `TimeoutError`, or `RuntimeError` when one of the processes `alive` has ended.
    """
    begun = time.monotonic()
    while not condition():
        for process in alive:
            if not process.is_alive:
                raise RuntimeError(
                    f"{process.command[0]} ended while waiting for {what}:\n{process.output()[-2000:]}"
                )
        if time.monotonic() - begun > seconds:
            raise TimeoutError(f"{what}: not within {seconds:.0f} s")
        time.sleep(0.01)
    return time.monotonic() - begun


def wait_until_blocked(pid: int) -> None:
    """Wait until a program that has shown a prompt waits for the answer, or has ended. Call this before sending it a
    signal: Python overlooks one that arrives in the moment before it begins to read."""
    state = ["ps", "-o", "state=", "-p", str(pid)]
    wait_until(
        lambda: subprocess.check_output(state).startswith((b"S", b"I", b"Z")), 30, "it waits for input"
    )
