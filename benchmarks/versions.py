"""Measures the cost of syncing a new version (traffic, disk I/O, time and memory), and compares it with the goals.

    python -m benchmarks.versions [--only SCENARIO,...] [--scale S] [--rounds N]

`--scale` multiplies the sizes and file counts, but not the goals. A scenario that needs root, or a missing program
or wheel, is skipped with the reason. The exit code is 1 if a scenario failed, for example with corrupt data. A
missed goal is only printed.
"""

from __future__ import annotations

import argparse
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
import zipfile
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks import results
from benchmarks.contenders.contender import Work
from benchmarks.contenders.ssh import Rsync
from benchmarks.pair import WAIT_SECONDS_MAX, Counters, check, started
from peer.settings import DEFAULT_TIMINGS
from testkit.network_namespaces import Unavailable
from testkit.processes import ROOT, wait_until

MB, MIB = 1_000_000, 1 << 20
WHEELS = ROOT / ".benchmarks" / "wheels"


@dataclass(frozen=True)
class Trial:
    folder: Path  # An empty directory.
    scale: float
    rounds: int

    @property
    def source(self) -> Path:
        return self.folder / "source"


@dataclass(frozen=True)
class Measurement:
    """One measurement and its goal."""

    what: str
    measured: float | None  # None if Trimaran refused the work, which misses the goal.
    goal: float  # An upper limit, unless `is_more_better` is set.
    note: str = ""
    others: Mapping[str, float] = field(default_factory=dict)  # The same measurement of other programs.
    is_more_better: bool = False

    @property
    def is_met(self) -> bool:
        if self.measured is None:
            return False
        return self.measured >= self.goal if self.is_more_better else self.measured <= self.goal


Scenarios = dict[str, Callable[[Trial], Iterator[Measurement]]]


class RsyncCompressed(Rsync):
    def script(self) -> str:
        """Return an rsync command with `--checksum`, because unpacking a wheel changes every modification time."""
        return (
            f'rsync -az --delete --checksum -e "ssh -F {self.settings}" '
            f'"seeder:{self.work.source}/" "{self.targets()[0]}"\n'
        )

    def targets(self) -> list[Path]:
        return [self.work.folder / "by-rsync"]


def unpack(trial: Trial, release: str) -> None:
    """Replace the source with the files of a release's wheel. A scale below 1 selects files by a hash of the name."""
    cache = WHEELS / release
    if not any(cache.glob("*.whl")):
        command = [sys.executable, "-m", "pip", "download", release, "--dest", str(cache), "--no-deps"]
        command += ["--only-binary=:all:", "--platform=manylinux2014_x86_64", "--python-version=3.11"]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        if result.returncode:
            raise Unavailable(f"pip cannot download {release}: {result.stderr.strip()}")
    shutil.rmtree(trial.source, ignore_errors=True)
    with zipfile.ZipFile(next(cache.glob("*.whl"))) as wheel:
        names = [name for name in wheel.namelist() if zlib.crc32(name.encode()) < trial.scale * 2**32]
        wheel.extractall(trial.source, names)


def write_random(path: Path, size_bytes: int) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("wb") as file:
        for start in range(0, size_bytes, MIB):
            file.write(os.urandom(min(MIB, size_bytes - start)))


def next_release(old: str, new: str, trial: Trial) -> Iterator[Measurement]:
    """Compare the traffic for updating one release of a package to the next with that of `rsync -z`."""
    if reason := Rsync.missing():
        raise Unavailable(reason)
    source = trial.source
    unpack(trial, old)
    with started(trial.folder, {"TRIMARAN_COMPRESS": "always"}) as pair:
        rsync = RsyncCompressed(
            Work(source, 0, trial.folder, [pair.sharer.host], [pair.receiver.host], pair.bridge)
        )
        try:
            rsync.start()
            rsync.go()
            pair.share(source)
            pair.get(source.name)
            unpack(trial, new)
            before = pair.counters()
            rsync.go()
            between = pair.counters()
            pair.share(source, "--replace")
            pair.get(source.name, "--replace")
            ours, theirs = pair.counters().since(between).wire / MB, between.since(before).wire / MB
        finally:
            rsync.stop()
        check(source, rsync.targets()[0])
        check(source, pair.arrivals / source.name)
    yield Measurement("MB on the wire", ours, 2 * theirs + 0.5, others={"rsync -z": theirs})


class ChangeCost(NamedTuple):
    """The result of `watched_change`. Memory is listed for the publisher and then the receiver."""

    counters: Counters  # The median of one change.
    first_sync_seconds: float
    first_peak_bytes: list[int]  # During the first sync and the changes.
    later_peak_bytes: list[int]  # After a restart, which scans everything, and one more change.


def watched_change(trial: Trial, files: int, file_bytes: int) -> ChangeCost:
    """Measure appending one byte to a small file in a watched folder that the receiver syncs."""
    source, small = trial.source, "settings.txt"
    names = [
        f"{number // 100:04d}/{number:06d}.bin" for number in range(max(1, int(files * trial.scale) - 1))
    ]
    for name in names:
        write_random(source / name, file_bytes)
    write_random(source / small, 100)
    with started(trial.folder) as pair:
        copy, awaited = pair.arrivals / source.name, [*names, small]

        def has_all() -> bool:
            while awaited and (copy / awaited[-1]).exists():
                awaited.pop()
            return not awaited

        def has_change() -> bool:
            with suppress(FileNotFoundError):
                return (copy / small).read_bytes() == (source / small).read_bytes()
            return False

        def change() -> Counters:
            before = pair.counters()
            with (source / small).open("ab") as file:
                file.write(b"!")
            wait_until(has_change, WAIT_SECONDS_MAX, "the change", pair.peers)
            # The receiver's file watcher reacts to the update only after a delay, and that work counts too.
            time.sleep(DEFAULT_TIMINGS.settle_seconds)
            return pair.counters().since(before)

        started_at = time.monotonic()
        pair.watch(source)
        pair.follow()
        wait_until(has_all, WAIT_SECONDS_MAX, "the initial sync", pair.peers)
        first_sync_seconds = time.monotonic() - started_at
        costs = [change() for _ in range(trial.rounds)]
        first_peak_bytes = [peer.peak_bytes() for peer in pair.peers]
        pair.start_peers()
        change()
        check(source, copy)
        median = Counters(*map(statistics.median, zip(*costs, strict=True)))
        return ChangeCost(
            median, first_sync_seconds, first_peak_bytes, [peer.peak_bytes() for peer in pair.peers]
        )


def one_byte(trial: Trial) -> Iterator[Measurement]:
    cost = watched_change(trial, 1000, 2 * MB).counters
    yield Measurement("MB on the wire", cost.wire / MB, 1)
    yield Measurement("MB that the publisher reads", cost.sharer_read / MB, 20)
    yield Measurement("MB that the publisher writes", cost.sharer_written / MB, 20)
    yield Measurement("MB that the receiver reads", cost.receiver_read / MB, 20)
    yield Measurement("MB that the receiver writes", cost.receiver_written / MB, 20)


def large_file(trial: Trial) -> Iterator[Measurement]:
    """Measure deduplication: an insertion into a large file, a rename, and the same content under another name."""
    source, large = trial.source, trial.source / "large.bin"
    write_random(large, int(512 * MIB * trial.scale))
    write_random(source / "notes.txt", 100)  # The rename moves the large file past this one in path order.
    with started(trial.folder) as pair:

        def sent_mb(name: str) -> float:
            before = pair.counters()
            pair.share(source, "--name", name, "--replace")
            pair.get(name, "--replace")
            cost = pair.counters().since(before)
            check(source, pair.arrivals / name)
            return cost.wire / MB

        sent_mb("first")
        with large.open("r+b") as file:
            offset = file.seek(large.stat().st_size // 10)
            rest = file.read()
            file.seek(offset)
            file.writelines([os.urandom(32), rest])
        yield Measurement("MB on the wire, 32 bytes inserted", sent_mb("first"), 2)
        large.rename(source / "renamed.bin")
        yield Measurement("MB on the wire, file renamed", sent_mb("first"), 2)
        write_random(source / "notes.txt", 101)  # Otherwise both shares would have the same manifest.
        yield Measurement("MB on the wire, another share name", sent_mb("second"), 2)


SCENARIOS: Scenarios = {
    "django": partial(next_release, "django==5.1.3", "django==5.1.4"),
    "scipy": partial(next_release, "scipy==1.14.0", "scipy==1.14.1"),
    "one-byte": one_byte,
    "large-file": large_file,
}


def row_of(scenario: str, figure: Measurement) -> dict[str, Any]:
    return {
        "scenario": scenario,
        "what": figure.what,
        "measured": None if figure.measured is None else round(figure.measured, 3),
        "goal": round(figure.goal, 3),
        "is_more_better": figure.is_more_better,
        "verdict": "met" if figure.is_met else "missed",
        "others": {name: round(value, 3) for name, value in figure.others.items()},
        "note": figure.note,
    }


def run_scenarios(module: str, about: str, scenarios: Scenarios) -> int:
    """Parse the command line and run the selected scenarios. Other benchmarks use this too.

    Each scenario has its own results file, so that it can be repeated alone.
    """
    parser = argparse.ArgumentParser(prog=f"python -m benchmarks.{module}", description=about.splitlines()[0])
    parser.add_argument("--only", default="", help=f"comma-separated subset of {','.join(scenarios)}")
    parser.add_argument("--scale", type=float, default=1.0)
    parser.add_argument("--rounds", type=int, default=3, help="repetitions in scenarios that report medians")
    parser.add_argument("--keep", default=module, help="prefix of the results files; empty to save nothing")
    options = parser.parse_args()
    chosen = options.only.split(",") if options.only else list(scenarios)
    if unknown := set(chosen) - set(scenarios):
        parser.error(f"no such scenario: {', '.join(sorted(unknown))}")
    has_failed = False
    for name in chosen:
        rows = []
        with tempfile.TemporaryDirectory(prefix="trimaran-bench-") as folder:
            try:
                for figure in scenarios[name](Trial(Path(folder), options.scale, options.rounds)):
                    rows.append(row_of(name, figure))
                    print(rows[-1], flush=True)
            except Unavailable as reason:
                print(f"{name}: skipped: {reason}", file=sys.stderr)
            except (RuntimeError, OSError, subprocess.SubprocessError) as error:
                has_failed = True
                print(f"{name}: failed: {error}", file=sys.stderr)
            else:
                if options.keep:
                    note = f"scale {options.scale}, {options.rounds} rounds"
                    results.keep(f"{options.keep}-{name}", rows, note)
    return 1 if has_failed else 0


if __name__ == "__main__":
    raise SystemExit(run_scenarios("versions", __doc__, SCENARIOS))
