"""Measures two-way sync between two devices, beside Syncthing: latency, the cost of a rename, and idle CPU.

    python -m benchmarks.two_way [--only SCENARIO,...] [--scale S] [--rounds N]

Both programs run with their default settings, one after the other, in the same network namespaces and on equal
folders. `--scale` multiplies the file counts, the size of the renamed directory and the idle time.
Files are saved by renaming, as editors do.
"""

from __future__ import annotations

import os
import shutil
import statistics
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

from benchmarks import pair
from benchmarks.contenders import syncthing
from benchmarks.scenarios import MB, MIB, Measurement, Scenarios, Trial, run_scenarios, write_random
from peer.settings import DEFAULT_TIMINGS
from testkit import network_namespaces
from testkit.network_namespaces import Unavailable
from testkit.processes import Process, wait_until

FILE_BYTES = 2_000
PROJECT_FILES = 1_000  # The size of the folder in which one file is edited.
BURST_FILES = 1_000
IDLE_FILES = 10_000
IDLE_SECONDS = 120.0
SLOW_LINK_BYTES_PER_SECOND = MIB
VIDEO_BYTES = 30 * MIB  # It keeps the slow link busy for longer than either program delays an edit.
RENAMED_FILES = 100
RENAMED_BYTES = 5_000 * MB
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

        self.wait_until(has_all, "the saved files")

    def received_bytes(self) -> int:
        """Return the bytes that both hosts have received, including headers and the trackers' traffic."""
        tables = (Path(f"/proc/{daemon.pid}/net/dev").read_text() for daemon in self.daemons)
        return sum(int(table.partition("eth0:")[2].split()[0]) for table in tables)

    def written_bytes(self) -> int:
        return sum(pair.read_and_written(pid)[1] for daemon in self.daemons for pid in daemon.pids())

    def has_stopped_writing(self) -> bool:
        """Watch the daemons for ten seconds, and return whether they have written less than 1 MB."""
        before = self.written_bytes()
        time.sleep(2 * REST_SECONDS)
        return self.written_bytes() - before < MB

    def wait_until(self, condition: Callable[[], bool], what: str) -> None:
        wait_until(condition, pair.WAIT_SECONDS_MAX, what, self.daemons)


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
def running_trimaran(root: Path, folders: list[Path], link_bytes_per_second: int) -> Iterator[Devices]:
    with pair.started(root, link_bytes_per_second=link_bytes_per_second) as started:
        for person, folder in zip((started.sharer, started.receiver), folders, strict=True):
            pair.run(person, "sync", "add", f"{pair.GROUP}/project", str(folder))
        yield Devices(folders, started.peers)


@contextmanager
def running_syncthing(root: Path, folders: list[Path], link_bytes_per_second: int) -> Iterator[Devices]:
    with ExitStack() as stack:
        hosts, _ = stack.enter_context(network_namespaces.limited([link_bytes_per_second] * 2))
        homes, daemons = [root / "home-0", root / "home-1"], []
        syncthing.write_configs(homes, hosts, folders, SYNCTHING_FOLDER)
        for home, host in zip(homes, hosts, strict=True):
            daemons.append(syncthing.serve(home, host))
            stack.callback(daemons[-1].kill)
            wait_until(lambda home=home: syncthing.is_idle(home), 600, "Syncthing's first scan", daemons)  # type: ignore[misc]
        yield Devices(folders, daemons)


def compare[T](
    trial: Trial, files: Mapping[str, bytes], measure: Callable[[Devices], T], link_bytes_per_second: int = 0
) -> tuple[T, T]:
    """Sync `files` with Trimaran and then with Syncthing, and return the result of `measure` for each."""
    if reason := syncthing.Syncthing.missing():
        raise Unavailable(reason)
    results = []
    for running in (running_trimaran, running_syncthing):
        root = trial.folder / running.__name__
        folders = [root / "first" / "project", root / "second" / "project"]
        save(folders[0], files)
        folders[1].parent.mkdir()
        with running(root, folders, link_bytes_per_second) as devices:
            devices.wait_for(files, receiver=1)
            results.append(measure(devices))
        shutil.rmtree(root)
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


def busy_link(trial: Trial) -> Iterator[Measurement]:
    """Change a small file on either device, while the first device sends a large file over a slow link."""
    files = random_files("old", 1)

    def edit_during_transfer(devices: Devices, sender: int) -> float:
        video, before = {f"{os.urandom(4).hex()}.mov": os.urandom(VIDEO_BYTES)}, devices.received_bytes()
        save(devices.folders[0], video)
        devices.wait_until(lambda: devices.received_bytes() > before + MIB, "the start of the transfer")
        seconds = devices.sync({name: os.urandom(FILE_BYTES) for name in files}, sender=sender)
        devices.wait_for(video, receiver=1)
        return seconds

    def measure(devices: Devices) -> list[float]:
        return [
            statistics.median(edit_during_transfer(devices, sender) for _ in range(trial.rounds))
            for sender in (0, 1)
        ]

    results = compare(trial, files, measure, SLOW_LINK_BYTES_PER_SECOND)
    for role, ours, theirs in zip(("sender", "receiver"), *results, strict=True):
        yield Measurement(f"seconds for the {role}'s edit", ours, 5, others={"Syncthing": theirs})


def rename(trial: Trial) -> Iterator[Measurement]:
    """Rename a large directory once. The goals leave room for metadata, but not for one file."""

    def measure(devices: Devices) -> tuple[float, float]:
        first, second = devices.folders

        def wait_for_only(name: str) -> None:
            def has_arrived() -> bool:
                return [path.parent.name for path in second.glob("*/*.mov")] == [name] * RENAMED_FILES

            devices.wait_until(has_arrived, f"the directory {name}")
            # The history store takes its snapshots of new files slowly, after their transfer.
            devices.wait_until(devices.has_stopped_writing, "the end of the writes")

        footage = first.parent / "footage"
        for number in range(RENAMED_FILES):
            write_random(footage / f"{number}.mov", int(RENAMED_BYTES * trial.scale / RENAMED_FILES))
        footage.rename(first / "draft")
        wait_for_only("draft")
        received, written = devices.received_bytes(), devices.written_bytes()
        (first / "draft").rename(first / "final")
        wait_for_only("final")
        cost = (devices.received_bytes() - received) / MB, (devices.written_bytes() - written) / MB
        pair.check(first / "final", second / "final")
        return cost

    ours, theirs = compare(trial, random_files("old", 1), measure)
    yield Measurement("MB transferred", ours[0], 5, others={"Syncthing": theirs[0]})
    yield Measurement("MB written by both devices", ours[1], 25, others={"Syncthing": theirs[1]})


def idle(trial: Trial) -> Iterator[Measurement]:
    """Leave a large synced folder alone, and report the daemon that uses more CPU time."""
    seconds = IDLE_SECONDS * trial.scale

    def percent_of_core(devices: Devices) -> float:
        before = [daemon.cpu_seconds() for daemon in devices.daemons]
        time.sleep(seconds)
        used = (daemon.cpu_seconds() - start for daemon, start in zip(devices.daemons, before, strict=True))
        return 100 * max(used) / seconds

    def measure(devices: Devices) -> float:
        devices.wait_until(devices.has_stopped_writing, "the end of the first snapshots")
        # Any activity is followed by one full scan, which is a cost of that activity.
        time.sleep(DEFAULT_TIMINGS.rescan_seconds * trial.scale)
        return statistics.median(percent_of_core(devices) for _ in range(trial.rounds))

    ours, theirs = compare(trial, random_files("old", IDLE_FILES * trial.scale), measure)
    yield Measurement("percent of a core while idle", ours, 0.3, others={"Syncthing": theirs})


SCENARIOS: Scenarios = {"edit": edit, "burst": burst, "busy-link": busy_link, "rename": rename, "idle": idle}

if __name__ == "__main__":
    raise SystemExit(run_scenarios("two_way", __doc__, SCENARIOS))
