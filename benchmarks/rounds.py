"""The same peers again and again: what a download costs once everybody is there, and what each link carried meanwhile.

    python -m benchmarks.rounds [--mib 32] [--leechers 32] [--rate 5000000] [--rounds 3] [--tls] [--links]

For comparing two states of the code: starting the peers of a crowd takes ten times as long as its download, and how
fast this machine is changes within minutes. Run it in two checkouts by turns. `--rate` is each host's upload (network
namespaces; root); without it the processors are the limit. `--links` shows how full each upload was, in per cent, every
tenth of a second: the first is the seeder's.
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
from benchmarks.contenders.trimaran import Trimaran, TrimaranInsecure
from benchmarks.swarm import MIB, warm_memory
from testkit import network_namespaces
from testkit.network_namespaces import Host

SAMPLE = """
import time
while True:
    rows = [line.split(":") for line in open("/proc/net/dev").read().splitlines()[2:]]
    print(time.monotonic(), *(f"{name.strip()}={row.split()[0]}" for name, row in rows if name.strip()[0] == "v"), flush=True)
    time.sleep(0.1)
"""


@contextmanager
def place(leechers: int, rate: int) -> Iterator[tuple[list[Host], Host]]:
    if rate:
        with network_namespaces.limited([rate] * (leechers + 1)) as (limited, bridge):
            yield limited, bridge
    else:
        with network_namespaces.quiet_loopback() as host:
            yield [host] * (leechers + 1), host


@contextmanager
def watched(bridge: Host, log: Path) -> Iterator[None]:
    """What came in from each host's link meanwhile is in `log`."""
    with log.open("wb") as file:
        process = subprocess.Popen([*bridge.prefix, sys.executable, "-c", SAMPLE], stdout=file)
        try:
            yield
        finally:
            process.kill()
            process.wait()


def show_links(log: Path, rate: int) -> None:
    """One row for each upload."""
    samples = []
    for line in log.read_text().splitlines()[:-1]:  # the last may be torn
        at, *links = line.split()
        samples.append(
            (float(at), {name: int(count) for name, _, count in (x.partition("=") for x in links)})
        )
    for name in sorted(samples[0][1], key=lambda name: int(name[1:])):
        shares = [
            100 * (now[name] - before[name]) / (to - since) / rate
            for (since, before), (to, now) in itertools.pairwise(samples)
        ]
        print(f"{name:>4} " + "".join(f"{min(share, 99):3.0f}" for share in shares))


def stolen_from_now() -> Callable[[], float]:
    """Return a function that returns the share of the processors' time that the host of this virtual machine took since."""
    stolen, passed = _processor_ticks()

    def share() -> float:
        stolen_now, now = _processor_ticks()
        return (stolen_now - stolen) / max(now - passed, 1)

    return share


def _processor_ticks() -> tuple[int, int]:
    """The stolen ticks and all ticks, or (0, 0) where the system does not count them."""
    try:
        ticks = [int(word) for word in Path("/proc/stat").read_text().split(maxsplit=9)[1:9]]
        return ticks[7], sum(ticks)
    except (OSError, ValueError):
        return 0, 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.rounds", description=__doc__.splitlines()[0])
    parser.add_argument("--mib", type=int, default=32)
    parser.add_argument("--leechers", type=int, default=32)
    parser.add_argument("--rate", type=int, default=0, help="bytes per second")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--tls", action="store_true")
    parser.add_argument("--links", action="store_true")
    options = parser.parse_args()
    kind = Trimaran if options.tls else TrimaranInsecure
    taken = []
    with (
        tempfile.TemporaryDirectory(prefix="trimaran-rounds-") as base,
        place(options.leechers, options.rate) as found,
    ):
        folder, (everybody, bridge) = Path(base), found
        source = folder / "source-0"
        work = Work(source, options.mib * MIB, folder, everybody[:1], everybody[1:], bridge)
        contender = kind(work)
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
                stolen = stolen_from_now()
                links = options.links and options.rate
                with watched(bridge, folder / "links") if links else contextlib.nullcontext():
                    run = contender.go()
                print(
                    f"{run.last_seconds:.3f} s (first {run.first_seconds:.3f}), {run.cpu_seconds:.2f} CPU s, "
                    f"{stolen():.0%} stolen",
                    flush=True,
                )
                if links:
                    show_links(folder / "links", options.rate)
                taken.append(run.last_seconds)
                for target in contender.targets():
                    shutil.rmtree(target.parent)
                source.unlink()
        finally:
            contender.stop()
    print(f"median {statistics.median(taken):.3f} s")
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
