"""Compares the write performance and failover time of the trackers with etcd, on the same machine.

    python -m benchmarks.consensus [--rounds 3] [--seconds 5] [--clients 1,16,256] [--trials 20]

Each system runs as three processes with fsync and TLS, and `wrk` sends writes to its leader. An etcd write
is a `put` through the HTTP gateway. A Trimaran write publishes a file version, which includes authentication,
authorization and the idempotency cache.

The results are writes per second, p50 and p99 latency, CPU seconds of all nodes per 1,000 writes, peak memory, the
write outage after the leader is killed, and the effect of a rolling restart under load.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from benchmarks import results
from benchmarks.clusters import load_generator, rolling_restart
from benchmarks.clusters.cluster import Cluster
from benchmarks.clusters.etcd import Etcd
from benchmarks.clusters.trimaran import Trimaran
from testkit.processes import wait_until

Samples = dict[str, list[dict[str, float]]]


def main() -> int:
    # Turn SIGTERM into an exception, so that the clusters are stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.consensus", description=__doc__.splitlines()[0]
    )
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=5)
    parser.add_argument("--clients", default="1,16,256")
    parser.add_argument("--trials", type=int, default=20, help="number of leader kills")
    parser.add_argument("--only", choices=["trimaran", "etcd"])
    parser.add_argument("--writes-only", action="store_true", help="skip the rolling restart")
    parser.add_argument("--no-keep", action="store_true", help="do not save the results")
    options = parser.parse_args()
    if not shutil.which("wrk"):
        print("benchmarks.consensus needs the load generator wrk (Debian: wrk)", file=sys.stderr)
        return 2
    kinds: list[type[Cluster]] = [Trimaran, Etcd]
    if options.only:
        kinds = [kind for kind in kinds if kind.name == options.only]
    for kind in list(kinds):
        if reason := kind.missing():
            print(f"{kind.name}: skipped: {reason}", file=sys.stderr)
            kinds.remove(kind)
    rows: list[dict[str, Any]] = []

    def record(**row: Any) -> None:
        rows.append(row)
        print(row, flush=True)

    before = os.getloadavg()[0]
    with (
        tempfile.TemporaryDirectory(prefix="trimaran-bench-") as folder,
        running(kinds, Path(folder)) as clusters,
    ):
        for clients in map(int, options.clients.split(",")):
            for row in compare_writes(clusters, clients, options.rounds, options.seconds):
                record(**row)
        if options.trials:
            kill_leaders(clusters, options.trials, record)
        for cluster in clusters:
            if isinstance(cluster, Trimaran) and not options.writes_only:
                record(cluster=cluster.name, **rolling_restart.measure(cluster))
    note = f"load average before {before:.1f}, after {os.getloadavg()[0]:.1f}, which includes this benchmark"
    if options.no_keep:
        print(results.table(rows))
    else:
        results.keep("consensus", rows, note)
    return 0


@contextmanager
def running(kinds: list[type[Cluster]], folder: Path) -> Iterator[list[Cluster]]:
    """Run a cluster of each kind while the block runs."""
    clusters = [kind(folder / kind.name) for kind in kinds]
    try:
        for cluster in clusters:
            cluster.folder.mkdir()
            cluster.start()
        yield clusters
    finally:
        for cluster in clusters:
            cluster.stop()


def compare_writes(
    clusters: list[Cluster], clients: int, rounds: int, seconds: int
) -> Iterator[dict[str, Any]]:
    """Yield the median write performance of each cluster. Runs alternate, so that machine noise affects all alike."""
    samples: Samples = {cluster.name: [] for cluster in clusters}
    loads: list[float] = []
    for _ in range(rounds):
        loads.append(os.getloadavg()[0])
        for cluster in clusters:
            samples[cluster.name].append(write_load(cluster, clients, seconds))
    for cluster in clusters:
        yield {
            "cluster": cluster.name, "clients": clients, **medians(samples[cluster.name]),
            "peak_mib": round(cluster.peak_bytes() / 2**20), "load_average": round(statistics.median(loads), 1),
        }  # fmt: skip


def write_load(cluster: Cluster, clients: int, seconds: int) -> dict[str, float]:
    """Run `wrk` against the leader once, and check that every acknowledged write raised the revision."""
    before = cluster.revision()
    result = load_generator.run(cluster, clients, seconds)
    if not result["acknowledged"]:
        raise RuntimeError(f"{cluster.name} acknowledged no write in {seconds} s")
    changed = cluster.revision() - before
    assert changed >= result["acknowledged"], f"{result['acknowledged']} acknowledged, {changed} changes"
    return {
        "writes_per_second": result["per_second"],
        "p50_ms": result["p50_ms"],
        "p99_ms": result["p99_ms"],
        "cpu_seconds_per_1000": result["cpu_seconds"] / result["acknowledged"] * 1000,
    }


def kill_leaders(clusters: list[Cluster], trials: int, record: Callable[..., None]) -> None:
    gaps: dict[str, list[float]] = {cluster.name: [] for cluster in clusters}
    for trial in range(trials):
        for cluster in clusters:
            gaps[cluster.name].append(kill_leader(cluster, trial))
    for cluster in clusters:
        seconds = gaps[cluster.name]
        record(
            cluster=cluster.name, trials=trials, no_write_seconds_median=round(statistics.median(seconds), 3),
            no_write_seconds_max=round(max(seconds), 3),
        )  # fmt: skip


def kill_leader(cluster: Cluster, trial: int) -> float:
    """Kill the leader, and return the seconds until another node acknowledges a write. Then restart the old leader."""
    leader = cluster.wait_for_leader()
    others = [number for number in range(3) if number != leader]
    assert cluster.write_once(others[0], trial * 1000, 10), "the write before the kill failed"
    started_at = time.monotonic()
    cluster.nodes[leader].kill()
    attempt = 0
    while True:
        attempt += 1
        if cluster.write_once(others[attempt % 2], trial * 1000 + attempt, 0.5):
            break
        if time.monotonic() - started_at > 30:
            raise TimeoutError(f"{cluster.name}: no write within 30 s of a kill")
        time.sleep(0.01)
    gap = time.monotonic() - started_at
    cluster.restart(leader)
    wait_until(
        lambda: cluster.write_once(leader, 10**6 + trial, 1), 30, f"{cluster.name} node {leader} is back"
    )
    return gap


def medians(samples: list[dict[str, float]]) -> dict[str, float]:
    return {name: round(statistics.median(sample[name] for sample in samples), 3) for name in samples[0]}


if __name__ == "__main__":
    raise SystemExit(main())
