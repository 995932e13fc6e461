"""Starts, signals, measures and stops subprocesses for tests and benchmarks. Measurements read Linux's /proc."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import ClassVar

from trimaran.daemon.lifecycle import wait_for_exit
from trimaran.home import BACKGROUND_LOG, RESUME, lock_holder

ROOT = Path(__file__).parents[1]
TICKS = os.sysconf("SC_CLK_TCK")

# Multicast and DHT queries would leave this machine.
NO_DISCOVERY = {"TRIMARAN_LAN_DISCOVERY": "false", "TRIMARAN_DHT_DISCOVERY": "false"}


class Process:
    """A subprocess in its own session and process group, whose output is appended to the file `log`.

    Its stdin is a pipe that closes when the test process exits, which makes trackers exit too. `environment`
    replaces the whole environment, and None inherits it. `prefix` wraps the command, as in `ip netns exec NAME`.
    """

    # The test suite replaces this with `fork_or_spawn`. Benchmarks and campaigns start new interpreters.
    spawn: ClassVar[Callable[..., subprocess.Popen[bytes]]] = subprocess.Popen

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
            self._child = Process.spawn(
                [*prefix, *command], stdin=subprocess.PIPE, stdout=output, stderr=output, env=environment, cwd=ROOT,
                start_new_session=True,
            )  # fmt: skip

    @property
    def pid(self) -> int:
        return self._child.pid

    @property
    def exit_code(self) -> int | None:
        """The exit code: None while the process runs, and negative if a signal killed the process."""
        return self._child.poll()

    @property
    def is_alive(self) -> bool:
        return self.exit_code is None

    def output(self) -> str:
        """Return the output since this process started."""
        with self.log.open("rb") as file:
            file.seek(self._log_start)
            return file.read().decode(errors="replace")

    # --- signals ----------------------------------------------------------------------------------

    def send(self, number: signal.Signals) -> None:
        """Send a signal to the whole process group."""
        if self.is_alive:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.pid, number)

    def kill(self) -> None:
        """Kill the process group with SIGKILL, and wait for the process to exit."""
        self.send(signal.SIGKILL)
        self._child.wait()
        self._close()

    def stop(self, within_seconds: float = 10.0, number: signal.Signals = signal.SIGTERM) -> int:
        """Send the signal `number`, wait up to `within_seconds`, and kill what is left. Return the exit code."""
        if self.is_alive:
            self._child.send_signal(number)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._child.wait(within_seconds)
        self.kill()
        assert self.exit_code is not None
        return self.exit_code

    def pause(self) -> bool:
        """Suspend the process with SIGSTOP until `resume`. Return whether it stopped within two seconds."""
        self.send(signal.SIGSTOP)
        deadline = time.monotonic() + 2
        while self.is_alive and time.monotonic() < deadline:
            if _state(self.pid) == "T":
                return True
        return False

    def resume(self) -> None:
        self.send(signal.SIGCONT)

    async def ends_within(self, seconds: float) -> bool:
        """Return whether the process exits within `seconds`. Does not block the event loop."""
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

    # --- resource usage ---------------------------------------------------------------------------

    def cpu_seconds(self) -> float:
        """Return the user and system CPU time of the process, its live children, and the children it has reaped."""
        # Fields 11 to 14 are utime, stime, cutime and cstime; see proc(5).
        return sum(int(field) for _, fields in self._session() for field in fields[11:15]) / TICKS

    def peak_bytes(self) -> int:
        """Return the largest peak resident set size of any live process in the session."""
        peak = 0
        for pid, _ in self._session():
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                for line in Path(f"/proc/{pid}/status").read_text().splitlines():
                    if line.startswith("VmHWM:"):
                        peak = max(peak, int(line.split()[1]) * 1024)
        return peak

    def pids(self) -> list[int]:
        """Return the ids of the process and its live children."""
        return [pid for pid, _ in self._session()]

    def _session(self) -> list[tuple[int, list[str]]]:
        """Return (pid, the fields of /proc/PID/stat after the command name) for every live process in the session."""
        found = []
        for entry in os.scandir("/proc"):
            if entry.name.isdigit():
                with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                    fields = Path(f"/proc/{entry.name}/stat").read_text().rpartition(")")[2].split()
                    if int(fields[3]) == self.pid or int(entry.name) == self.pid:
                        found.append((int(entry.name), fields))
        return found


def kill_daemon(home: Path) -> None:
    """Kill a home's on-demand daemon, if there is one, and keep the next daemon from resuming its work."""
    (home / RESUME).unlink(missing_ok=True)  # Otherwise a caller of `cached_path` would restart the daemon.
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
    """Poll until a condition holds, without an event loop. Return the elapsed seconds.

    Raises `TimeoutError` after `seconds`, or `RuntimeError` if a process in `alive` exits.
    """
    started_at = time.monotonic()
    while not condition():
        for process in alive:
            if not process.is_alive:
                raise RuntimeError(
                    f"{process.command[0]} exited while waiting for {what}:\n{process.output()[-2000:]}"
                )
        if time.monotonic() - started_at > seconds:
            raise TimeoutError(f"{what}: not within {seconds:.0f} s")
        time.sleep(0.01)
    return time.monotonic() - started_at


def is_watching(pid: int, directory: Path) -> bool:
    """Return whether a process has an inotify watch on a directory. Other systems cannot tell, and return True."""
    if sys.platform != "linux":
        return True
    watch = f" ino:{directory.stat().st_ino:x} "
    for descriptor in Path(f"/proc/{pid}/fdinfo").iterdir():
        with contextlib.suppress(FileNotFoundError):  # The descriptor has been closed.
            if watch in descriptor.read_text():
                return True
    return False


def wait_until_blocked(pid: int) -> None:
    """Wait until a process that has shown a prompt is blocked on input, or has exited.

    Call this before sending a signal, because Python misses a signal that arrives just before it starts to read.
    """
    wait_until(lambda: _state(pid) in ("S", "I", "Z"), 30, "the process waits for input")


def _state(pid: int) -> str:
    """Return the state letter of ps(1). A minimal Linux system has no `ps`, and macOS has no `/proc`."""
    if Path("/proc/self/stat").exists():
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    return subprocess.check_output(["ps", "-o", "state=", "-p", str(pid)], text=True)[0]
