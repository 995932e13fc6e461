"""Measures what Trimaran costs on a laptop: commands without `start`, and an idle home with the only tracker.

    python -m benchmarks.laptop [--only SCENARIO,...] [--scale S] [--rounds N]

Everything runs from a wheel in a new virtual environment, so that its bytecode is precompiled. `--scale` multiplies
the number of files, the number of commands and the idle time.
"""

from __future__ import annotations

import os
import resource
import shlex
import statistics
import subprocess
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from benchmarks import two_way
from benchmarks.contenders import syncthing
from benchmarks.scenarios import Measurement, Scenarios, Trial, run_scenarios
from peer.settings import DEFAULT_TIMINGS
from testkit import network_namespaces
from testkit.cli_users import run_as_job
from testkit.wheel import install_wheel
from trimaran.home import lock_holder, tracker_folder

COMMANDS_PER_ROUND = 5
FILES = 1_000
IDLE_SECONDS = 60.0


class Usage(NamedTuple):
    cpu_seconds: float
    wake_ups: int  # Voluntary context switches: each is a sleep of a thread, and so one wake-up.


class IdleCost(NamedTuple):
    percent_of_core: float
    wake_ups_per_second: float


def usage_of(pids: list[int]) -> Usage:
    """Return the totals of all live threads of these processes."""
    cpu_ns = wake_ups = 0
    for thread in (thread for pid in pids for thread in Path(f"/proc/{pid}/task").iterdir()):
        with suppress(FileNotFoundError, ProcessLookupError):  # The thread has ended.
            cpu_ns += int((thread / "schedstat").read_text().split()[0])
            wake_ups += int(
                (thread / "status").read_text().partition("\nvoluntary_ctxt_switches:")[2].split()[0]
            )
    return Usage(cpu_ns / 1e9, wake_ups)


@dataclass
class Laptop:
    program: Path
    home: Path
    host: network_namespaces.Host

    @property
    def environment(self) -> dict[str, str]:
        inherited = {name: value for name, value in os.environ.items() if not name.startswith("TRIMARAN_")}
        return inherited | {"TRIMARAN_HOME": str(self.home)}

    def run(self, *words: str) -> str:
        """Run a command as a script does, and return its output."""
        return subprocess.check_output(
            [*self.host.prefix, self.program, *words],
            env=self.environment,
            text=True,
            stderr=subprocess.DEVNULL,
        )

    def type(self, *words: str) -> str:
        """Run a command as a person does, and return its output."""
        return run_as_job(
            shlex.join([*self.host.prefix, str(self.program), *words]), self.environment, self.home.parent
        )


def pid_in(directory: Path) -> int:
    """Return the id of the process that has locked a home or a tracker's data."""
    holder = lock_holder(directory)
    if holder is None:
        raise RuntimeError(f"no process has locked {directory}")
    return holder.pid


@contextmanager
def team(trial: Trial) -> Iterator[tuple[Laptop, Laptop]]:
    """Start Ana, who has the only tracker, and Ben, each in a network namespace. Ana syncs the folder crew/project."""
    program = install_wheel(trial.folder).with_name("trimaran")
    two_way.save(trial.source, two_way.random_files("old", FILES * trial.scale))
    with ExitStack() as stack:
        hosts, _ = stack.enter_context(network_namespaces.limited([0, 0]))
        ana = Laptop(program, trial.folder / "ana", hosts[0])
        ben = Laptop(program, trial.folder / "ben", hosts[1])
        for laptop in (ana, ben):
            stack.callback(laptop.run, "stop")
        ana.run("start", "--name", "ana")
        ana.run("group", "create", "crew")
        ana.run("sync", "add", "crew/project", str(trial.source))
        ben.run("join", ana.run("invite", "create", "crew").strip(), "--name", "ben")
        yield ana, ben


def commands(trial: Trial) -> Iterator[Measurement]:
    """Time `ls` of a group with a started daemon, and without one from a terminal and from a script."""
    count = max(1, round(COMMANDS_PER_ROUND * trial.rounds * trial.scale))

    def cpu_seconds(laptop: Laptop) -> float:
        children = resource.getrusage(resource.RUSAGE_CHILDREN)
        return children.ru_utime + children.ru_stime + usage_of([pid_in(laptop.home)]).cpu_seconds

    def typed_cost(laptop: Laptop) -> tuple[float, float]:
        """Return the median seconds of a typed command, and the mean CPU seconds of the command and its daemon."""
        laptop.type("ls", "crew")
        cpu_before, seconds = cpu_seconds(laptop), []
        for _ in range(count):
            started_at = time.perf_counter()
            laptop.type("ls", "crew")
            seconds.append(time.perf_counter() - started_at)
        return statistics.median(seconds), (cpu_seconds(laptop) - cpu_before) / count

    with team(trial) as (_, ben):
        started_seconds, started_cpu_seconds = typed_cost(ben)
        ben.run("stop")
        seconds, lingering_cpu_seconds = typed_cost(ben)
        ben.run("stop")
        script_seconds = []
        for _ in range(count):
            started_at = time.perf_counter()
            ben.run("ls", "crew")
            script_seconds.append(time.perf_counter() - started_at)
    others = {"after `start`": started_seconds, "in a script": statistics.median(script_seconds)}
    yield Measurement("seconds", seconds, 1.5 * started_seconds, others=others)
    yield Measurement(
        "CPU seconds of the command and the daemon",
        lingering_cpu_seconds,
        1.5 * started_cpu_seconds,
        others={"after `start`": started_cpu_seconds},
    )


def idle_costs(trial: Trial, pids: Mapping[str, list[int]]) -> dict[str, IdleCost]:
    """Return the median cost of each named set of processes, once they have finished their work."""
    seconds = IDLE_SECONDS * trial.scale
    # Any activity is followed by one full scan, which is a cost of that activity.
    time.sleep(DEFAULT_TIMINGS.rescan_seconds * trial.scale + seconds)
    percents: dict[str, list[float]] = {name: [] for name in pids}
    rates: dict[str, list[float]] = {name: [] for name in pids}
    for _ in range(trial.rounds):
        before = {name: usage_of(pids[name]) for name in pids}
        time.sleep(seconds)
        for name, earlier in before.items():
            later = usage_of(pids[name])
            percents[name].append(100 * (later.cpu_seconds - earlier.cpu_seconds) / seconds)
            rates[name].append((later.wake_ups - earlier.wake_ups) / seconds)
    return {
        name: IdleCost(statistics.median(percents[name]), statistics.median(rates[name])) for name in pids
    }


def idle(trial: Trial) -> Iterator[Measurement]:
    """Leave two connected devices with a synced folder alone, and measure the one that has the tracker."""
    files = two_way.random_files("old", FILES * trial.scale)
    if reason := syncthing.Syncthing.missing():
        raise network_namespaces.Unavailable(reason)
    with team(trial) as (ana, ben):
        ben.run("sync", "add", "crew/project", str(trial.folder / "ben-files"))
        ana.run("rollout", "crew/project", "--wait")
        costs = idle_costs(
            trial, {"tracker": [pid_in(tracker_folder(ana.home))], "its daemon": [pid_in(ana.home)]}
        )
    folders = [trial.folder / "syncthing" / name for name in ("ana-files", "ben-files")]
    two_way.save(folders[0], files)
    folders[1].mkdir()
    with two_way.running_syncthing(folders[0].parent, folders, 0) as devices:
        devices.wait_for(files, receiver=1)
        costs |= idle_costs(trial, {"Syncthing": devices.daemons[0].pids()})
    tracker = costs.pop("tracker")
    percents = {name: cost.percent_of_core for name, cost in costs.items()}
    yield Measurement("percent of a core", tracker.percent_of_core, 0.5, others=percents)
    rates = {name: cost.wake_ups_per_second for name, cost in costs.items()}
    yield Measurement("wake-ups a second", tracker.wake_ups_per_second, 10, others=rates)


SCENARIOS: Scenarios = {"commands": commands, "idle": idle}

if __name__ == "__main__":
    raise SystemExit(run_scenarios("laptop", __doc__, SCENARIOS))
