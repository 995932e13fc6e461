"""Measures the cost of syncing a new version (traffic, disk I/O, time and memory), and compares it with the goals.

    python -m benchmarks.versions [--only SCENARIO,...] [--scale S] [--rounds N]

`--scale` multiplies the sizes and file counts, but not the goals. A scenario that needs root, or a missing program
or wheel, is skipped with the reason. The exit code is 1 if a scenario failed, for example with corrupt data. A
missed goal is only printed.
"""

from __future__ import annotations

import csv
import os
import random
import shutil
import sqlite3
import statistics
import subprocess
import sys
import time
import zipfile
import zlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from benchmarks.contenders.contender import Work
from benchmarks.contenders.ssh import Rsync
from benchmarks.pair import GROUP, WAIT_SECONDS_MAX, Counters, Pair, check, run, started
from benchmarks.scenarios import MB, MIB, Measurement, Scenarios, Trial, run_scenarios, write_random
from peer.settings import DEFAULT_TIMINGS
from testkit.network_namespaces import Unavailable
from testkit.processes import ROOT, wait_until

LINK_BYTES_PER_SECOND = 12_500_000
ROUTES = ("get", "two-way", "mirror", "replica", "cached_path")
WHEELS = ROOT / ".benchmarks" / "wheels"


type MakeVersions = Callable[[Path, Path, float], None]  # Fills two directories, at a scale.


class RsyncCompressed(Rsync):
    def script(self) -> str:
        """Return an rsync command with `--checksum`, because unpacking a wheel changes every modification time."""
        return (
            f'rsync -az --delete --checksum -e "ssh -F {self.settings}" '
            f'"seeder:{self.work.source}/" "{self.targets()[0]}"\n'
        )

    def targets(self) -> list[Path]:
        return [self.work.folder / "by-rsync"]


def unpack(release: str, folder: Path, scale: float) -> None:
    """Write the files of a release's wheel. A scale below 1 selects files by a hash of the name."""
    cache = WHEELS / release
    if not any(cache.glob("*.whl")):
        command = [sys.executable, "-m", "pip", "download", release, "--dest", str(cache), "--no-deps"]
        command += ["--only-binary=:all:", "--platform=manylinux2014_x86_64", "--python-version=3.11"]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        if result.returncode:
            raise Unavailable(f"pip cannot download {release}: {result.stderr.strip()}")
    with zipfile.ZipFile(next(cache.glob("*.whl"))) as wheel:
        names = [name for name in wheel.namelist() if zlib.crc32(name.encode()) < scale * 2**32]
        wheel.extractall(folder, names)


def releases(old: str, new: str) -> MakeVersions:
    def make(first: Path, second: Path, scale: float) -> None:
        unpack(old, first, scale)
        unpack(new, second, scale)

    return make


def table_rows(scale: float) -> list[tuple[int, str, float]]:
    rng = random.Random(1)
    words = ["".join(rng.choices("aeiostnrlcdm", k=rng.randint(3, 9))) for _ in range(20_000)]
    return [(key, " ".join(rng.choices(words, k=12)), rng.random()) for key in range(int(500_000 * scale))]


def databases(first: Path, second: Path, scale: float) -> None:
    """Write a SQLite database, and a copy in which one row in 200 is updated."""
    with closing(sqlite3.connect(first / "data.db")) as database, database:
        database.execute("CREATE TABLE items (key INTEGER PRIMARY KEY, text, score)")
        database.executemany("INSERT INTO items VALUES (?, ?, ?)", table_rows(scale))
    with closing(sqlite3.connect(shutil.copy(first / "data.db", second))) as database, database:
        database.execute("UPDATE items SET score = score / 3 WHERE CAST(score * 1e6 AS INT) % 200 = 0")


def tables(first: Path, second: Path, scale: float) -> None:
    """Write a CSV file, and a copy in which one row in 200 is deleted, and as many are appended."""
    rows, rng = table_rows(scale), random.Random(2)
    added = len(rows) // 200
    kept = [row for row in rows[:-added] if rng.randrange(200)]
    for folder, content in ((first, rows[:-added]), (second, kept + rows[-added:])):
        with (folder / "data.csv").open("w", newline="") as file:
            csv.writer(file).writerows(content)


def follow(pair: Pair, source: Path, route: str) -> Callable[[], Path | None]:
    """Let the receiver follow a share. Return a function that delivers a version, and returns the receiver's copy."""
    shared, copy = f"{GROUP}/{source.name}", pair.arrivals / source.name
    pair.arrivals.mkdir()
    if route == "two-way":  # The device that has received the folder is the one that edits it.
        shutil.copytree(source, copy)
        shutil.rmtree(source)
        run(pair.receiver, "sync", "add", shared, str(copy))
        run(pair.sharer, "sync", "add", shared, str(source))
    else:
        pair.share(source)
    if route == "mirror":
        run(pair.receiver, "sync", "add", shared, str(copy), "--mode", "mirror")
    elif route == "replica":
        run(pair.receiver, "replica", "add", GROUP, str(pair.arrivals))

    def deliver() -> Path | None:
        if route != "two-way":
            pair.share(source, "--replace", *["--wait"] * (route == "replica"))
        if route == "get":
            pair.get(source.name, "--replace")
        elif route == "cached_path":
            code = f"import trimaran; print(trimaran.cached_path({shared!r}))"
            return Path(pair.run_on_receiver(sys.executable, "-c", code).decode().strip())
        elif route == "replica":
            return None  # `--wait` has checked it.
        else:
            for person in (pair.sharer, pair.receiver)[route == "mirror" :]:
                run(person, "sync", "wait", shared)
        return copy

    return deliver


def next_version(make: MakeVersions, routes: Sequence[str], trial: Trial) -> Iterator[Measurement]:
    """Compare the traffic for a new version with that of `rsync -z`, with default settings at 100 Mbit/s."""
    if reason := Rsync.missing():
        raise Unavailable(reason)
    old, new = trial.folder / "old", trial.folder / "new"
    for folder in (old, new):
        folder.mkdir()
    make(old, new, trial.scale)
    for route in routes:
        folder = trial.folder / route
        source = shutil.copytree(old, folder / "source")
        with started(folder, link_bytes_per_second=LINK_BYTES_PER_SECOND) as pair:
            rsync = RsyncCompressed(
                Work(new, 0, folder, [pair.sharer.host], [pair.receiver.host], pair.bridge)
            )
            shutil.copytree(old, rsync.targets()[0])
            deliver = follow(pair, source, route)
            deliver()
            before = pair.counters()
            try:
                rsync.start()
                rsync.go()
            finally:
                rsync.stop()
            between = pair.counters()
            subprocess.run(
                ["rsync", "-rc", "--delete", "--exclude=.trimaran*", f"{new}/", source], check=True
            )
            copy = deliver()
            ours, theirs = pair.counters().since(between).wire / MB, between.since(before).wire / MB
            for found in filter(None, (copy, rsync.targets()[0])):
                check(new, found)
        yield Measurement(f"MB on the wire, by {route}", ours, theirs / 2, others={"rsync -z": theirs})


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
    "database": partial(next_version, databases, ROUTES),
    "table": partial(next_version, tables, ["get"]),
    "django": partial(next_version, releases("django==5.1.3", "django==5.1.4"), ["get", "two-way"]),
    "scipy": partial(next_version, releases("scipy==1.14.0", "scipy==1.14.1"), ["get"]),
    "pillow": partial(next_version, releases("pillow==11.1.0", "pillow==11.2.1"), ["get"]),
    "one-byte": one_byte,
    "large-file": large_file,
}


if __name__ == "__main__":
    raise SystemExit(run_scenarios("versions", __doc__, SCENARIOS))
