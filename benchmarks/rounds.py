"""Measures repeated downloads by the same running peers, and optionally the utilization of each link.

    python -m benchmarks.rounds [--mib 32] [--leechers 32] [--rate 5000000] [--rounds 3] [--links]

Use this to compare two revisions of the code, by running it alternately in two checkouts. It reuses the peers,
because starting them takes ten times as long as a download, and a machine's speed can drift within minutes.

`--rate` limits each host's upload, and needs root for network namespaces. Without it, the run is CPU-bound.
`--links` prints each host's upload utilization in percent for every 0.1 s, with the seeder in the first row.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.contenders.contender import Work
from benchmarks.contenders.trimaran import Trimaran
from benchmarks.swarm import MIB, warm_memory
from testkit import network_namespaces
from testkit.network_namespaces import Host

SAMPLER_SCRIPT = """
import time
while True:
    rows = [line.split(":") for line in open("/proc/net/dev").read().splitlines()[2:]]
    print(time.monotonic(), *(f"{name.strip()}={row.split()[0]}" for name, row in rows if name.strip()[0] == "v"), flush=True)
    time.sleep(0.1)
"""


@contextmanager
def create_hosts(leechers: int, rate: int) -> Iterator[tuple[list[Host], Host]]:
    if rate:
        with network_namespaces.limited([rate] * (leechers + 1)) as (limited, bridge):
            yield limited, bridge
    else:
        with network_namespaces.quiet_loopback() as host:
            yield [host] * (leechers + 1), host


@contextmanager
def sampling_links(bridge: Host, log: Path) -> Iterator[None]:
    """Sample each link's byte counter into `log` while the block runs."""
    with log.open("wb") as file:
        process = subprocess.Popen([*bridge.prefix, sys.executable, "-c", SAMPLER_SCRIPT], stdout=file)
        try:
            yield
        finally:
            process.kill()
            process.wait()


def show_links(log: Path, rate: int) -> None:
    """Print one row of utilization percentages per link."""
    samples = []
    # The last line may be truncated.
    for line in log.read_text().splitlines()[:-1]:
        at, *links = line.split()
        samples.append(
            (float(at), {name: int(count) for name, _, count in (entry.partition("=") for entry in links)})
        )
    for name in sorted(samples[0][1], key=lambda name: int(name[1:])):
        shares = [
            100 * (now[name] - before[name]) / (to - since) / rate
            for (since, before), (to, now) in itertools.pairwise(samples)
        ]
        print(f"{name:>4} " + "".join(f"{min(share, 99):3.0f}" for share in shares))


def start_steal_meter() -> Callable[[], float]:
    """Return a function that reports the fraction of CPU time that the hypervisor has stolen since this call."""
    stolen, passed = _processor_ticks()

    def share() -> float:
        stolen_now, now = _processor_ticks()
        return (stolen_now - stolen) / max(now - passed, 1)

    return share


def _processor_ticks() -> tuple[int, int]:
    """Return (stolen ticks, total ticks), or (0, 0) if the system does not report them."""
    try:
        ticks = [int(word) for word in Path("/proc/stat").read_text().split(maxsplit=9)[1:9]]
        return ticks[7], sum(ticks)
    except OSError, ValueError:
        return 0, 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.rounds", description=__doc__.splitlines()[0])
    parser.add_argument("--mib", type=int, default=32)
    parser.add_argument("--leechers", type=int, default=32)
    parser.add_argument("--rate", type=int, default=0, help="bytes per second")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--links", action="store_true")
    options = parser.parse_args()
    durations = []
    with (
        tempfile.TemporaryDirectory(prefix="trimaran-rounds-") as base,
        create_hosts(options.leechers, options.rate) as found,
    ):
        folder, (hosts, bridge) = Path(base), found
        source = folder / "source-0"
        work = Work(source, options.mib * MIB, folder, hosts[:1], hosts[1:], bridge)
        contender = Trimaran(work)
        try:
            for number in range(options.rounds):
                source = folder / f"source-{number}"
                with source.open("wb") as file:
                    for _ in range(options.mib):
                        file.write(os.urandom(MIB))
                if number:
                    contender.share_next(source)
                else:
                    contender.start()
                warm_memory(work)
                stolen = start_steal_meter()
                links = options.links and options.rate
                with sampling_links(bridge, folder / "links") if links else contextlib.nullcontext():
                    run = contender.go()
                print(
                    f"{run.last_seconds:.3f} s (first {run.first_seconds:.3f}), {run.cpu_seconds:.2f} CPU s, "
                    f"{stolen():.0%} stolen",
                    flush=True,
                )
                if links:
                    show_links(folder / "links", options.rate)
                durations.append(run.last_seconds)
                for target in contender.targets():
                    shutil.rmtree(target.parent)
                source.unlink()
        finally:
            contender.stop()
    print(f"median {statistics.median(durations):.3f} s")
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
