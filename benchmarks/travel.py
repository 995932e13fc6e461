"""Measures three trackers on laptops in three homes: on a bad network, after the leader's lid closes, and while idle.

    python -m benchmarks.travel [--only SCENARIO,...] [--scale S] [--rounds N]

Everything runs from a wheel in a new virtual environment. `--scale` multiplies the time of observation. It needs root,
nftables, miniupnpd and libtorrent.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterator
from contextlib import contextmanager

from benchmarks.laptop import usage_of
from benchmarks.scenarios import Measurement, Scenarios, Trial, run_scenarios
from testkit.network.internet import Internet, drop
from testkit.network.laptops import Laptop, LaptopTeam
from testkit.network.routers import run_on
from testkit.wheel import install_wheel
from trimaran.home import lock_holder, tracker_folder

OBSERVATION_SECONDS = 300.0
ROUND_TRIP_SECONDS = 0.8
LOSS_PERCENT = 5
SETTLE_SECONDS = 70.0  # A daemon returns to its own tracker within a minute.


@contextmanager
def three_homes(trial: Trial, round_trip_seconds: float = 0.0) -> Iterator[LaptopTeam]:
    python = install_wheel(trial.folder / "wheel")
    with Internet(trial.folder) as internet:
        team = LaptopTeam(internet, has_dht=True, python=python)
        internet.delay_seconds = round_trip_seconds / 4  # A round trip crosses two homes' links twice.
        team.three_homes()
        team.check_sync(*team.laptops)
        yield team


def term_of(team: LaptopTeam) -> int:
    return max(int(laptop.tracker_status()["term"]) for laptop in team.laptops if laptop.is_on)


def bad_network(trial: Trial) -> Iterator[Measurement]:
    """Count the elections with three laptops, and then with two, where a single link decides."""
    with three_homes(trial, ROUND_TRIP_SECONDS) as team:
        for laptop in team.laptops:
            drop(laptop.router, f"iifname lan numgen random mod 100 lt {LOSS_PERCENT}")
        for count in ("three", "two"):
            running = [laptop for laptop in team.laptops if laptop.is_on]
            first_term, ends_at = term_of(team), time.monotonic() + OBSERVATION_SECONDS * trial.scale
            seconds: list[float] = []
            while not seconds or time.monotonic() < ends_at:
                seconds.append(team.check_sync(*running))
                time.sleep(min(30.0, max(0.0, ends_at - time.monotonic())))
            note = f"an exchange of files took {statistics.median(seconds):.0f} s in the median"
            yield Measurement(f"elections, {count} laptops on", term_of(team) - first_term, 0, note)
            leader = team.leader()
            team.close_lid(next(laptop for laptop in running if laptop is not leader))


def lid(trial: Trial) -> Iterator[Measurement]:
    """Close the leader's lid, save a file on each of the others, and wait until both have both."""
    seconds = []
    with three_homes(trial) as team:
        for _ in range(trial.rounds):
            leader = team.leader()
            team.close_lid(leader)
            seconds.append(team.check_sync(*(laptop for laptop in team.laptops if laptop is not leader)))
            team.open_lid(leader)
            team.check_sync(*team.laptops)
            time.sleep(SETTLE_SECONDS * trial.scale)
    yield Measurement(
        "seconds until sync, at most", max(seconds), 20, f"median {statistics.median(seconds):.0f} s"
    )


def internet_bytes(laptop: Laptop) -> int:
    """Return the bytes that a home has sent and received, with all headers. They include the daemon's."""
    counters = run_on(laptop.router, "cat /proc/net/dev").partition("eth0:")[2].split()
    return int(counters[0]) + int(counters[8])


def tracker_cpu_seconds(laptop: Laptop) -> float:
    tracker = lock_holder(tracker_folder(laptop.person.home))
    assert tracker is not None
    return usage_of([tracker.pid]).cpu_seconds


def idle(trial: Trial) -> Iterator[Measurement]:
    """Measure the busiest tracker, which is the leader, with all laptops on and then with one off."""
    seconds = OBSERVATION_SECONDS * trial.scale
    with three_homes(trial) as team:
        for count in ("three", "two"):
            time.sleep(SETTLE_SECONDS * trial.scale)
            running = [laptop for laptop in team.laptops if laptop.is_on]
            before = {laptop: (internet_bytes(laptop), tracker_cpu_seconds(laptop)) for laptop in running}
            time.sleep(seconds)
            megabytes = [
                (internet_bytes(laptop) - before[laptop][0]) / 1e6 * 3600 / seconds for laptop in running
            ]
            percents = [
                (tracker_cpu_seconds(laptop) - before[laptop][1]) * 100 / seconds for laptop in running
            ]
            yield Measurement(
                f"MB an hour, {count} laptops on", max(megabytes), 3, f"at least {min(megabytes):.1f}"
            )
            yield Measurement(
                f"percent of a core, {count} laptops on", max(percents), 1, f"at least {min(percents):.2f}"
            )
            leader = team.leader()
            team.close_lid(next(laptop for laptop in running if laptop is not leader))


SCENARIOS: Scenarios = {"bad-network": bad_network, "lid": lid, "idle": idle}

if __name__ == "__main__":
    raise SystemExit(run_scenarios("travel", __doc__, SCENARIOS))
