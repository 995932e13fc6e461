"""Moves, suspends, readdresses and restores three laptops that each run a tracker, at random.

    python -m chaos_tests.travel [--seed N] [--events N]

After each event, the laptops that are on must exchange new files if at least two of them can vote, and one of those is at
home, where it accepts connections. The status must then call only working trackers ready. Meanwhile, a client on each laptop reads and writes one register at that laptop's
tracker, and the history must be linearizable. It needs root, nftables, miniupnpd and libtorrent.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import secrets
import statistics
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Final

from chaos_tests.checkers import linearizability
from chaos_tests.history import Operation, Recorder
from cluster.api import types as t
from cluster.client.client import TrackerClient
from cluster.client.errors import ApiProblem, TrackerError
from peer.home.saved_login import load_login
from state_machine.commands import PublishVersion
from testkit.network.internet import Internet
from testkit.network.laptops import WAIT_SECONDS, Laptop, LaptopTeam
from testkit.network_namespaces import enter
from testkit.processes import wait_until
from trimaran.home import saved_ca_path

REGISTER: Final = "register"
CALL_SECONDS: Final = 6.0
PAUSE_SECONDS_MAX: Final = 2.0  # Between two calls of one client.
OUTAGE_SECONDS_MAX: Final = (
    25.0  # How long a state without a majority lasts. Some outlast every timeout, and some none.
)
CHECK_SECONDS_MAX: Final = 120.0


class Register:
    """Reads and writes one file's manifest id, and records the history. The clients run in threads."""

    def __init__(self, folder: Path, seed: int) -> None:
        self.recorder = Recorder(folder / "history.jsonl", seed)
        self.is_done = threading.Event()
        self._lock = threading.Lock()

    def run_client(self, laptop: Laptop, seed: int) -> None:
        enter(laptop.person.host)
        asyncio.run(self._call_until_done(laptop, random.Random(seed)))

    async def _call_until_done(self, laptop: Laptop, choices: random.Random) -> None:
        home = laptop.person.home
        async with TrackerClient(["127.0.0.1:7000"], ca=saved_ca_path(home)) as anonymous:
            client = anonymous.with_login(load_login(home)).with_timeout(CALL_SECONDS)
            while not self.is_done.is_set():
                if laptop.is_on:
                    await self._call(client, laptop.name, is_write=choices.random() < 0.3)
                await asyncio.sleep(choices.uniform(0, PAUSE_SECONDS_MAX))

    async def _call(self, client: TrackerClient, name: str, *, is_write: bool) -> None:
        """Call only the laptop's own tracker, because failover would hide a stale answer behind a current one."""
        value = secrets.token_hex(32) if is_write else None
        with self._lock:
            operation = self.recorder.call(
                name, "replace" if is_write else "read", f"file:crew:{REGISTER}", name, value, CALL_SECONDS
            )
        url, end = client.trackers[0], partial(self._end, operation)
        try:
            if value is None:
                end("ok", (await client.send_to(url, t.ShowFile("crew", REGISTER))).file.manifest_id)
            else:
                version = PublishVersion(
                    "crew", REGISTER, "file", 1, 1, 1 << 18, value, replace=True, editors="all"
                )
                await client.send_to(url, version)
                end("ok", None)
        except TrackerError as error:
            if isinstance(error, ApiProblem) and error.code == "not-found":
                end("ok", linearizability.ABSENT)
            else:
                end("fail" if error.outcome == "definite" else "unknown", error.code)

    def _end(self, operation: Operation, end: str, output: str | None) -> None:
        with self._lock:
            self.recorder.end(operation, end, output)  # type: ignore[arg-type]


def possible_events(team: LaptopTeam) -> dict[str, Callable[[], None]]:
    """Return each event that can happen now, by its description."""
    events: dict[str, Callable[[], None]] = {}
    for laptop in team.laptops:
        if laptop.is_on:
            events[f"{laptop.name} closes the lid"] = partial(team.close_lid, laptop)
        else:
            events[f"{laptop.name} opens the lid"] = partial(team.open_lid, laptop)
            events[f"{laptop.name} opens the lid again"] = partial(team.open_lid, laptop)  # Twice as likely.
        if laptop.is_at_home:
            events[f"{laptop.name} goes to a cafe"] = partial(team.go_to_cafe, laptop)
        else:
            events[f"{laptop.name} goes home"] = partial(team.go_home, laptop)
        events[f"{laptop.name}'s home gets a new address"] = partial(team.change_public_address, laptop)
        # A second loss before the first is repaired could take the last copy of a write.
        if laptop.is_on and not any(other.is_restored for other in team.laptops):
            events[f"{laptop.name} continues with a copy"] = partial(team.continue_with_copy, laptop)
            if laptop.backup.exists():
                events[f"{laptop.name} restores a backup"] = partial(team.go_back, laptop, to_original=False)
                events[f"{laptop.name} returns to the original"] = partial(
                    team.go_back, laptop, to_original=True
                )
    return events


def _is_ready(laptop: Laptop) -> bool:
    return bool((laptop.tracker_status() or {}).get("ready"))


def play(team: LaptopTeam, choices: random.Random, event_count: int) -> list[float]:
    """Play the events, and return how long each exchange of files took. Raises `TimeoutError` if one does not end."""
    seconds = []
    for _ in range(event_count):
        # Some events coincide, so that no tracker can tell another about the first.
        for _ in range(choices.choice((1, 1, 2, 3))):
            description, happen = choices.choice(sorted(possible_events(team).items()))
            print(description.removesuffix(" again"), flush=True)
            happen()
        running = [laptop for laptop in team.laptops if laptop.is_on]
        outage_seconds = choices.uniform(0, OUTAGE_SECONDS_MAX)
        voters = [laptop for laptop in running if not laptop.is_restored]
        if len(voters) >= 2 and any(laptop.is_at_home for laptop in voters):
            seconds.append(team.check_sync(*running))
            for laptop in running:
                if laptop.is_restored:
                    wait_until(partial(_is_ready, laptop), WAIT_SECONDS, f"{laptop.name} has caught up")
                    laptop.is_restored = False
            team.check_status(next(laptop for laptop in voters if laptop.is_at_home))
            print(
                f"  {', '.join(laptop.name for laptop in running)} synced after {seconds[-1]:.0f} s",
                flush=True,
            )
        else:
            print("  no two voters can connect", flush=True)
            time.sleep(outage_seconds)
    for laptop in team.laptops:
        if not laptop.is_on:
            team.open_lid(laptop)
        if not laptop.is_at_home:
            team.go_home(laptop)
    return [*seconds, team.check_sync(*team.laptops)]


def run(folder: Path, seed: int, event_count: int) -> str:
    """Run one scenario, and return its summary. Raises `AssertionError`, `TimeoutError` and `Unavailable`."""
    register = Register(folder, seed)
    with Internet(folder) as internet, ThreadPoolExecutor(3) as threads:
        team = LaptopTeam(internet, has_dht=True)
        laptops = team.three_homes()
        clients = [
            threads.submit(register.run_client, laptop, seed + number)
            for number, laptop in enumerate(laptops)
        ]
        try:
            seconds = play(team, random.Random(seed), event_count)
        finally:
            register.is_done.set()
        for client in clients:
            client.result()
    operations = register.recorder.close().operations
    verdict = linearizability.check(
        operations, linearizability.ABSENT, linearizability.file_model, CHECK_SECONDS_MAX
    )
    assert verdict.result == "held", verdict.message
    for name in ("read", "replace"):
        clients_served = {
            operation.client for operation in operations if (operation.name, operation.end) == (name, "ok")
        }
        assert len(clients_served) >= 2, (
            f"only {clients_served} completed a {name}, so the history proves little"
        )
    return (
        f"seed {seed}: {verdict.checked} operations are linearizable; {len(seconds)} exchanges took "
        f"{statistics.median(seconds):.0f} s in the median, and {max(seconds):.0f} s at most"
    )


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m chaos_tests.travel", description=__doc__.splitlines()[0])
    parser.add_argument("--seed", type=int, default=random.randrange(1 << 20))
    parser.add_argument("--events", type=int, default=40)
    options = parser.parse_args()
    folder = Path(tempfile.mkdtemp(prefix="trimaran-travel-"))
    print(f"seed {options.seed}; the logs are in {folder}", flush=True)
    print(run(folder, options.seed, options.events))
    return 0


if __name__ == "__main__":
    sys.exit(main())
