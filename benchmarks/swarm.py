"""Compares transfer speed with libtorrent, rsync, scp and Syncthing.

    python -m benchmarks.swarm [--full] [--only SCENARIO,...] [--contenders NAME,...] [--rounds N] [--scale S]

All contenders encrypt their traffic. Each round runs every contender once, and the results are medians. `--scale`
multiplies the stated sizes. A scenario or contender that needs root or a missing program is skipped, with the
reason. The exit code is 1 if a contender failed.
"""

from __future__ import annotations

import argparse
import filecmp
import mmap
import os
import random
import shutil
import statistics
import subprocess
import sys
import sysconfig
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

from benchmarks import results
from benchmarks.contenders.bittorrent import Libtorrent
from benchmarks.contenders.contender import Contender, Run, WanLink, Work
from benchmarks.contenders.one_by_one import RsyncOneByOne, TrimaranOneByOne
from benchmarks.contenders.ssh import Rsync, Scp
from benchmarks.contenders.syncthing import Syncthing
from benchmarks.contenders.trimaran import Trimaran
from peer.storage.tree_walk import ScanOptions, scan
from testkit import network_namespaces
from testkit.network_namespaces import Host

MIB = 1 << 20
REAL_FILE_BYTES_MAX = 256 << 10
# Creates the hosts of a scenario: (seeders, leechers, the trackers' host).
Topology = Callable[[], AbstractContextManager[tuple[list[Host], list[Host], Host]]]


@dataclass(frozen=True)
class Scenario:
    name: str
    description: str
    size_bytes: int
    topology: Topology
    contenders: tuple[type[Contender], ...]
    files: int = 1
    bound_seconds: Callable[[int], float] | None = None  # The theoretical minimum time for a given size.
    full_only: bool = False
    distance: WanLink | None = None
    has_real_files: bool = False
    first_round_only: tuple[type[Contender], ...] = ()  # Contenders that are too slow to repeat.


def loopback(leechers: int) -> Topology:
    @contextmanager
    def topology() -> Iterator[tuple[list[Host], list[Host], Host]]:
        with network_namespaces.quiet_loopback() as host:
            yield [host], [host] * leechers, host

    return topology


def limited(seeders: list[int], leechers: list[int]) -> Topology:
    @contextmanager
    def topology() -> Iterator[tuple[list[Host], list[Host], Host]]:
        with network_namespaces.limited([*seeders, *leechers]) as (all_hosts, bridge):
            yield all_hosts[: len(seeders)], all_hosts[len(seeders) :], bridge

    return topology


def bound(seeders: list[int], leechers: list[int]) -> Callable[[int], float]:
    """Return the minimum distribution time as a function of the size, given upload rates and unlimited downloads.

    The formula is from Kumar and Ross, "Peer-Assisted File Distribution: The Minimum Distribution Time" (2006).
    """
    return lambda size: max(size / sum(seeders), len(leechers) * size / (sum(seeders) + sum(leechers)))


def one_to_many(count: int, rate: int) -> tuple[Topology, Callable[[int], float]]:
    return limited([rate], [rate] * count), bound([rate], [rate] * count)


_EIGHT, _EIGHT_BOUND = one_to_many(8, 20_000_000)
_CROWD, _CROWD_BOUND = one_to_many(32, 5_000_000)
_UNEQUAL = [2_000_000, 8_000_000, 32_000_000]

SCENARIOS = (
    Scenario("one-to-eight", "256 MiB to eight, CPU-bound, loopback", 256 * MIB, loopback(8),
             (Trimaran, Libtorrent, Rsync, Scp, Syncthing)),
    Scenario("one-to-eight-limited", "128 MiB to eight, 20 MB/s of upload each", 128 * MIB, _EIGHT,
             (Trimaran, Libtorrent, Rsync, Syncthing), bound_seconds=_EIGHT_BOUND),
    Scenario("unequal-seeders", "256 MiB from seeders of 2, 8 and 32 MB/s", 256 * MIB, limited(_UNEQUAL, [0]),
             (Trimaran, Libtorrent), bound_seconds=lambda size: size / sum(_UNEQUAL)),
    Scenario("flash-crowd", "32 MiB to 32, one seeder, 5 MB/s of upload each", 32 * MIB, _CROWD,
             (Trimaran, Libtorrent), bound_seconds=_CROWD_BOUND, full_only=True),
    Scenario("far", "128 MiB over 100 Mbit/s and 100 ms round-trip time", 128 * MIB, loopback(1), (Trimaran, Libtorrent),
             bound_seconds=lambda size: size / 12.5e6, distance=WanLink(0.1, 12_500_000)),
    Scenario("near", "512 MiB over 1 Gbit/s and 20 ms round-trip time", 512 * MIB, loopback(1), (Trimaran, Libtorrent),
             bound_seconds=lambda size: size / 125e6, distance=WanLink(0.02, 125_000_000)),
    Scenario("one-by-one", "200 files of 1 to 200 KiB, each shared and fetched separately", 20 * MIB, loopback(1),
             (TrimaranOneByOne, RsyncOneByOne), files=200),
)  # fmt: skip


def copy_real_files(target: Path, count: int) -> int:
    """Copy small files that `share` accepts by default, and return their total size.

    They come from the directory in `BENCHMARK_FILES`, or else from this Python's libraries and the system's data.
    """
    defaults = [sysconfig.get_path("stdlib"), sysconfig.get_path("purelib"), "/usr/include", "/usr/share"]
    roots = [os.environ["BENCHMARK_FILES"]] if "BENCHMARK_FILES" in os.environ else defaults
    scans = (scan(Path(root), ScanOptions()) for root in roots)
    files = (
        (found.path.parent / path, target / path)
        for found in scans
        for path, file in found.files.items()
        if file.target is None and file.signature.size_bytes <= REAL_FILE_BYTES_MAX and "/." not in path
    )
    sizes = []
    for original, copy in islice(files, count):
        copy.parent.mkdir(parents=True, exist_ok=True)
        sizes.append(copy.write_bytes(original.read_bytes()))
    if len(sizes) < count:
        raise network_namespaces.Unavailable(f"found only {len(sizes)} real files; set BENCHMARK_FILES")
    return sum(sizes)


def make_source(scenario: Scenario, folder: Path, scale: float) -> tuple[Path, int]:
    """Create a scenario's source, and return (path, size). Random bytes defeat compression and deduplication."""
    if scenario.has_real_files:
        return folder / "source", copy_real_files(folder / "source", int(scenario.files * scale))
    rng = random.Random(scenario.name)
    if scenario.files == 1:
        path = folder / "source.bin"
        size = int(scenario.size_bytes * scale)
        with path.open("wb") as file:
            for start in range(0, size, MIB):
                file.write(os.urandom(min(MIB, size - start)))
        return path, size
    path, size = folder / "source", 0
    for number in range(int(scenario.files * scale)):
        length = rng.randint(1 << 10, 200 << 10)
        file_path = path / f"{number % 100:02d}" / f"{number:05d}.bin"
        file_path.parent.mkdir(parents=True, exist_ok=True)
        file_path.write_bytes(os.urandom(length))
        size += length
    return path, size


def has_same_content(source: Path, target: Path) -> bool:
    if source.is_file():
        return target.is_file() and filecmp.cmp(source, target, shallow=False)
    wanted = {path.relative_to(source) for path in source.rglob("*") if path.is_file()}
    found = {
        path.relative_to(target) for path in target.rglob("*") if path.is_file() and path.name != ".done"
    }
    return wanted == found and all(
        filecmp.cmp(source / path, target / path, shallow=False) for path in wanted
    )


def warm_memory(work: Work) -> None:
    """Touch free memory just before a timed run.

    A virtual machine returns free memory to its host within seconds, and faulting it back in costs seconds per GB.
    """
    free = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_AVPHYS_PAGES")
    size_bytes = min(8 * work.size_bytes * len(work.leechers), 3 << 30, free // 2)
    with mmap.mmap(-1, size_bytes, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | mmap.MAP_POPULATE):
        pass


def run_once(kind: type[Contender], work: Work, check: bool) -> Run:
    """Run one contender once. If `check` is set, verify the downloads.

    The note `on_disk_seconds` includes a final sync, because most programs finish before their data is durable.
    """
    contender = kind(work)
    try:
        # The kernel may have dropped the source from the page cache during a slow contender's run.
        subprocess.run(
            ["find", work.source, "-type", "f", "-exec", "cat", "{}", "+"],
            stdout=subprocess.DEVNULL,
            check=True,
        )
        contender.start()
        os.sync()  # Flush the previous run's writes, so that they are not measured.
        warm_memory(work)
        run = contender.go()
        finished_at = time.monotonic()
        os.sync()
        run.notes["on_disk_seconds"] = run.last_seconds + time.monotonic() - finished_at
        if check and not all(has_same_content(work.source, target) for target in contender.targets()):
            raise RuntimeError(f"{kind.name} delivered data that differs from the source")
        return run
    finally:
        contender.stop()


def run_scenario(
    scenario: Scenario, kinds: list[type[Contender]], rounds: int, scale: float, base: Path
) -> list[dict[str, Any]]:
    """Return a row for each contender that did not fail."""
    samples: dict[str, list[Run]] = {kind.name: [] for kind in kinds}
    failures: dict[str, str] = {}
    source_folder = base / "source"
    source_folder.mkdir()
    source, size = make_source(scenario, source_folder, scale)
    with scenario.topology() as (seeders, leechers, tracker):
        for round_number in range(rounds):
            for kind in kinds:
                if kind.name in failures or (round_number and kind in scenario.first_round_only):
                    continue
                folder = base / f"{round_number}-{kind.name.replace(' ', '-')}"
                folder.mkdir()
                work = Work(source, size, folder, seeders, leechers, tracker, distance=scenario.distance)
                try:
                    samples[kind.name].append(run_once(kind, work, check=round_number == 0))
                except (RuntimeError, TimeoutError, OSError) as error:
                    failures[kind.name] = str(error)
                    print(f"{scenario.name}: {kind.name} failed: {error}", file=sys.stderr)
                finally:
                    shutil.rmtree(folder, ignore_errors=True)
        moved = size * len(leechers)
    shutil.rmtree(source_folder)
    rows = []
    for kind in kinds:
        runs = samples[kind.name]
        if kind.name in failures:
            continue
        last = statistics.median(run.last_seconds for run in runs)
        row: dict[str, Any] = {
            "scenario": scenario.name, "contender": kind.name, "last_seconds": round(last, 3),
            "gb_per_second": round(moved / last / 1e9, 3),
            "cpu_seconds_per_gb": round(statistics.median(run.cpu_seconds for run in runs) / moved * 1e9, 3),
            "peak_mib": round(max(run.peak_bytes for run in runs) / MIB, 1), "runs": len(runs),
        }  # fmt: skip
        if scenario.bound_seconds:
            row["of_bound"] = round(last / scenario.bound_seconds(size), 3)
        for name in runs[0].notes:
            row[name] = round(statistics.median(run.notes[name] for run in runs), 4)
        rows.append(row)
        print(row, flush=True)
    return rows


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.swarm", description=__doc__.splitlines()[0])
    parser.add_argument("--full", action="store_true", help="include the long scenarios, and run five rounds")
    parser.add_argument("--only", default="")
    parser.add_argument("--contenders", default="")
    parser.add_argument("--rounds", type=int)
    parser.add_argument("--scale", type=float, default=1.0)
    parser.add_argument("--keep", default="swarm", help="name of the results file; empty to save nothing")
    options = parser.parse_args()
    rounds = options.rounds or (5 if options.full else 2)
    only = set(filter(None, options.only.split(",")))
    chosen = set(filter(None, options.contenders.split(",")))
    if unknown := only - {scenario.name for scenario in SCENARIOS}:
        parser.error(f"no such scenario: {', '.join(sorted(unknown))}")
    if unknown := chosen - {kind.name for scenario in SCENARIOS for kind in scenario.contenders}:
        parser.error(f"no such contender: {', '.join(sorted(unknown))}")
    rows: list[dict[str, Any]] = []
    has_failed = False
    for scenario in SCENARIOS:
        if (only and scenario.name not in only) or (scenario.full_only and not options.full and not only):
            continue
        print(f"--- {scenario.name}: {scenario.description}", flush=True)
        kinds = []
        for kind in scenario.contenders:
            if chosen and kind.name not in chosen:
                continue
            if reason := kind.missing():
                print(f"{kind.name}: skipped: {reason}", file=sys.stderr)
            else:
                kinds.append(kind)
        with tempfile.TemporaryDirectory(prefix="trimaran-bench-") as base:
            try:
                measured = run_scenario(scenario, kinds, rounds, options.scale, Path(base))
            except network_namespaces.Unavailable as reason:
                print(f"{scenario.name}: skipped: {reason}", file=sys.stderr)
            else:
                rows += measured
                has_failed |= len(measured) < len(kinds)
    if options.keep and rows:
        results.keep(options.keep, rows, note=f"scale {options.scale}, {rounds} rounds")
    return 1 if has_failed else 0


if __name__ == "__main__":
    raise SystemExit(main())
