"""Measures two-way sync between two devices, beside Syncthing: the latency of an edit, a burst of saves, and idle CPU.

    python -m benchmarks.two_way [--only SCENARIO,...] [--scale S] [--rounds N]

Both programs run with their default settings, one after the other, in the same network namespaces and on equal
folders. `--scale` multiplies the file counts and the idle time. Files are saved by renaming, as editors do.
"""

from __future__ import annotations

import os
import statistics
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from benchmarks import pair
from benchmarks.contenders import syncthing
from benchmarks.versions import Measurement, Scenarios, Trial, run_scenarios
from testkit import network_namespaces
from testkit.network_namespaces import Unavailable
from testkit.processes import Process, wait_until

FILE_BYTES = 2_000
PROJECT_FILES = 1_000  # The size of the folder in which one file is edited.
BURST_FILES = 1_000
IDLE_FILES = 10_000
IDLE_SECONDS = 120.0
REST_SECONDS = 5.0  # The pause before a measurement, in which the work that follows a transfer ends.
# These are the values that Syncthing gives a new folder.
SYNCTHING_FOLDER = 'type="sendreceive" rescanIntervalS="3600" fsWatcherEnabled="true" fsWatcherDelayS="10"'


class Devices(NamedTuple):
    """The two synced folders, and the daemon of each."""

    folders: list[Path]
    daemons: list[Process]

    def sync(self, files: Mapping[str, bytes], *, sender: int = 0) -> float:
        """Save files on one device, and return the seconds from the first save until the other device has all."""
        time.sleep(REST_SECONDS)
        started_at = time.monotonic()
        save(self.folders[sender], files)
        self.wait_for(files, receiver=1 - sender)
        return time.monotonic() - started_at

    def wait_for(self, files: Mapping[str, bytes], receiver: int) -> None:
        missing = list(files)

        def has_all() -> bool:
            while missing and content_of(self.folders[receiver] / missing[-1]) == files[missing[-1]]:
                missing.pop()
            return not missing

        wait_until(has_all, pair.WAIT_SECONDS_MAX, "the saved files", self.daemons)


def content_of(path: Path) -> bytes | None:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None


def random_files(folder_name: str, count: float) -> dict[str, bytes]:
    """Return the contents of at least one file by path, with 100 files in each subfolder."""
    numbers = range(max(1, int(count)))
    return {
        f"{folder_name}/{number // 100:03d}/{number:05d}.txt": os.urandom(FILE_BYTES) for number in numbers
    }


def save(folder: Path, files: Mapping[str, bytes]) -> None:
    for name, content in files.items():
        path = folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        temporary = path.with_name(f"{path.name}~")
        temporary.write_bytes(content)
        temporary.replace(path)


@contextmanager
def running_trimaran(root: Path, folders: list[Path]) -> Iterator[Devices]:
    with pair.started(root) as started:
        for person, folder in zip((started.sharer, started.receiver), folders, strict=True):
            pair.run(person, "sync", "add", f"{pair.GROUP}/project", str(folder))
        yield Devices(folders, started.peers)


@contextmanager
def running_syncthing(root: Path, folders: list[Path]) -> Iterator[Devices]:
    with ExitStack() as stack:
        hosts, _ = stack.enter_context(network_namespaces.limited([0, 0]))
        homes, daemons = [root / "home-0", root / "home-1"], []
        syncthing.write_configs(homes, hosts, folders, SYNCTHING_FOLDER)
        for home, host in zip(homes, hosts, strict=True):
            daemons.append(syncthing.serve(home, host))
            stack.callback(daemons[-1].kill)
            wait_until(lambda home=home: syncthing.is_idle(home), 600, "Syncthing's first scan", daemons)  # type: ignore[misc]
        yield Devices(folders, daemons)


def compare(
    trial: Trial, files: Mapping[str, bytes], measure: Callable[[Devices], float]
) -> tuple[float, float]:
    """Sync `files` with Trimaran and then with Syncthing, and return the result of `measure` for each."""
    if reason := syncthing.Syncthing.missing():
        raise Unavailable(reason)
    results = []
    for running in (running_trimaran, running_syncthing):
        root = trial.folder / running.__name__
        folders = [root / "first" / "project", root / "second" / "project"]
        save(folders[0], files)
        folders[1].parent.mkdir()
        with running(root, folders) as devices:
            devices.wait_for(files, receiver=1)
            results.append(measure(devices))
    return results[0], results[1]


def edit(trial: Trial) -> Iterator[Measurement]:
    """Change one small file. The devices take turns."""
    files = random_files("old", PROJECT_FILES * trial.scale)

    def measure(devices: Devices) -> float:
        edits = [{next(iter(files)): os.urandom(FILE_BYTES)} for _ in range(trial.rounds)]
        return statistics.median(devices.sync(edited, sender=turn % 2) for turn, edited in enumerate(edits))

    ours, theirs = compare(trial, files, measure)
    yield Measurement(
        "seconds until a small edit arrives", ours, min(3.0, theirs), others={"Syncthing": theirs}
    )


def burst(trial: Trial) -> Iterator[Measurement]:
    """Save many new files as fast as possible."""

    def measure(devices: Devices) -> float:
        bursts = (random_files(f"new-{turn}", BURST_FILES * trial.scale) for turn in range(trial.rounds))
        return statistics.median(devices.sync(files) for files in bursts)

    ours, theirs = compare(trial, random_files("old", 1), measure)
    yield Measurement("seconds until a burst of saves arrives", ours, theirs, others={"Syncthing": theirs})


def idle(trial: Trial) -> Iterator[Measurement]:
    """Leave a large synced folder alone, and report the daemon that uses more CPU time."""
    seconds = IDLE_SECONDS * trial.scale

    def measure(devices: Devices) -> float:
        time.sleep(2 * REST_SECONDS)
        before = [daemon.cpu_seconds() for daemon in devices.daemons]
        time.sleep(seconds)
        used = (daemon.cpu_seconds() - start for daemon, start in zip(devices.daemons, before, strict=True))
        return 100 * max(used) / seconds

    ours, theirs = compare(trial, random_files("old", IDLE_FILES * trial.scale), measure)
    yield Measurement("percent of a core while idle", ours, 1, others={"Syncthing": theirs})


SCENARIOS: Scenarios = {"edit": edit, "burst": burst, "idle": idle}

if __name__ == "__main__":
    raise SystemExit(run_scenarios("two_way", __doc__, SCENARIOS))
