"""Measures the main performance goals: downloads, one change in a large folder, and tracker writes.

    python -m benchmarks.goals [--only SCENARIO,...] [--scale S] [--rounds N]

The options and the exit code are the same as in the versions benchmark. `benchmarks.report` copies the results into
the manual.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator

from benchmarks import consensus, swarm
from benchmarks.clusters.etcd import Etcd
from benchmarks.clusters.trimaran import Trimaran
from benchmarks.contenders.bittorrent import Libtorrent
from benchmarks.contenders.contender import Contender
from benchmarks.contenders.ssh import Rsync, Scp
from benchmarks.contenders.syncthing import Syncthing
from benchmarks.contenders.trimaran import TrimaranCommands
from benchmarks.pair import Refused
from benchmarks.scenarios import MB, MIB, Measurement, Scenarios, Trial, run_scenarios
from benchmarks.versions import watched_change
from testkit.network_namespaces import Unavailable

CONTENDERS: tuple[type[Contender], ...] = (TrimaranCommands, Rsync, Scp, Libtorrent, Syncthing)
SMALL_FILE_BYTES = 1000
WRITE_CLIENTS = 64
WRITE_SECONDS = 5


def download(
    trial: Trial, name: str, size_bytes: int, files: int, *, has_real_files: bool = False
) -> tuple[float, dict[str, float], float]:
    """Return the seconds until the data is on disk for Trimaran and for the other programs, and those of `share`."""
    for kind in CONTENDERS:
        if reason := kind.missing():
            raise Unavailable(reason)
    scenario = swarm.Scenario(
        name,
        "",
        size_bytes,
        swarm.loopback(1),
        CONTENDERS,
        files,
        has_real_files=has_real_files,
        first_round_only=(Scp, Libtorrent, Syncthing),
    )
    rows = swarm.run_scenario(scenario, list(CONTENDERS), trial.rounds, trial.scale, trial.folder)
    if len(rows) < len(CONTENDERS):
        raise RuntimeError("not every program completed the download")
    ours, *others = rows
    seconds_of_others = {row["contender"]: row["on_disk_seconds"] for row in others}
    return ours["on_disk_seconds"], seconds_of_others, ours["share_seconds"]


def folder(trial: Trial) -> Iterator[Measurement]:
    ours, others, share = download(trial, "folder", 1000 * MB, files=10_000)
    yield Measurement("seconds for `get`", ours, others["rsync"], f"`share`: {share:.1f}", others)


def real_files(trial: Trial) -> Iterator[Measurement]:
    ours, others, share = download(trial, "real-files", 0, files=20_000, has_real_files=True)
    yield Measurement("seconds for `get`", ours, 1.3 * others["rsync"], f"`share`: {share:.1f}", others)
    yield Measurement("seconds for `share`", share, 0.8 * others["rsync"])


def one_file(trial: Trial) -> Iterator[Measurement]:
    ours, others, share = download(trial, "one-file", 1024 * MIB, files=1)
    yield Measurement("seconds for `get`", ours, others["rsync"], f"`share`: {share:.1f}", others)


def one_change(trial: Trial) -> Iterator[Measurement]:
    cost = watched_change(trial, 100_000, SMALL_FILE_BYTES)
    note = f"first sync: {cost.first_sync_seconds:.0f} s"
    yield Measurement("CPU seconds of both peers", cost.counters.cpu_seconds, 1, note)
    yield Measurement("kB on the wire", cost.counters.wire / 1000, 200)


def million_files(trial: Trial) -> Iterator[Measurement]:
    try:
        cost = watched_change(trial, 1_000_000, SMALL_FILE_BYTES)
    except Refused as refusal:
        yield Measurement("CPU seconds of both peers", None, 3, f"`{refusal.code}`")
        return
    note = f"first sync: {cost.first_sync_seconds:.0f} s"
    yield Measurement("CPU seconds of both peers", cost.counters.cpu_seconds, 3, note)
    for when, peaks in (
        ("in the first sync", cost.first_peak_bytes),
        ("after a restart", cost.later_peak_bytes),
    ):
        for peer, peak_bytes in zip(("publisher", "receiver"), peaks, strict=True):
            yield Measurement(f"MB of the {peer}'s peak memory {when}", peak_bytes / MB, 1000)


def writes(trial: Trial) -> Iterator[Measurement]:
    if reason := Etcd.missing():
        raise Unavailable(reason)
    if not shutil.which("wrk"):
        raise Unavailable("wrk is not installed (Debian: wrk)")
    with consensus.running([Trimaran, Etcd], trial.folder) as clusters:
        ours, etcd = consensus.compare_writes(clusters, WRITE_CLIENTS, trial.rounds, WRITE_SECONDS)
    rate, etcd_rate = ours["writes_per_second"], etcd["writes_per_second"]
    note = (
        f"{rate / etcd_rate:.2f} of etcd; CPU of all nodes per write: "
        f"{ours['cpu_seconds_per_1000']:.2f} ms, etcd {etcd['cpu_seconds_per_1000']:.2f} ms"
    )
    yield Measurement(
        "writes per second", rate, 0.4 * etcd_rate, note, {"etcd": etcd_rate}, is_more_better=True
    )


SCENARIOS: Scenarios = {
    "folder": folder,
    "real-files": real_files,
    "one-file": one_file,
    "one-change": one_change,
    "million-files": million_files,
    "writes": writes,
}

if __name__ == "__main__":
    raise SystemExit(run_scenarios("goals", __doc__, SCENARIOS))
