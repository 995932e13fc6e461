"""Makes the services of a real daemon raise and hang, and checks its health: `make campaign NAME=stalls`.

Ana and Ben sync one folder, without the periodic scan. After each fault in Ana's daemon she saves a file. Her folder
must not keep saying "up to date" without publishing it, and edits must then flow both ways again without a restart.

With `--canary` the services have no supervisor, and the exit code is 0 only if the health check fails.
"""

from __future__ import annotations

import argparse
import asyncio
import signal
import tempfile
from pathlib import Path
from typing import Final

import orjson

from chaos_tests import shutdown
from chaos_tests.service_faults import (
    KINDS,
    FaultKind,
    faulty_supervise,
    healthy_services,
    is_health_truthful,
)
from peer import settings
from peer.rpc.host import call_daemon
from peer.supervision.supervisor import Supervisor
from testkit.peers.processes import Peer
from testkit.trackers.processes import Trackers
from testkit.waiting import until
from trimaran.reports import SyncState
from trimaran.settings import HomeOptions
from trimaran_cli.cli.main import main as run_command

SHARE: Final = "crew/work"
WAIT_SECONDS: Final = 120.0
WATCHDOG_SECONDS: Final = (
    1.0  # The simulation covers the default interval, which would make each hang take 25 s.
)


class FalseHealthError(Exception):
    """A folder has kept saying "up to date" although it could not publish."""


def run_daemon(request_file: str, *, is_supervised: bool) -> None:
    """Run the `trimaran` command with a daemon that injects the fault in `request_file` on SIGUSR1.

    The file holds a fault and the names of its services. The daemon replaces it with the names of all services.
    """

    def inject() -> None:
        fault, names = orjson.loads(Path(request_file).read_bytes())
        services = healthy_services()
        for service in services:
            if service.name in names:
                service.inject(fault)
        response = Path(f"{request_file}.new")
        response.write_bytes(orjson.dumps({"services": sorted({service.name for service in services})}))
        response.replace(request_file)

    signal.signal(signal.SIGUSR1, lambda *_: asyncio.get_running_loop().call_soon_threadsafe(inject))
    settings.DEFAULT_TIMINGS = settings.Timings(
        settle_seconds=0.2, rescan_seconds=86400, watchdog_seconds=WATCHDOG_SECONDS
    )
    Supervisor.supervise = faulty_supervise(is_supervised=is_supervised)  # type: ignore[method-assign]
    run_command()


class Team:
    """Ana, whose daemon gets the faults, and Ben."""

    def __init__(self, folder: Path, trackers: Trackers, *, is_supervised: bool) -> None:
        self._folder = folder
        self._request_file = folder / "fault.json"
        entry = f"import chaos_tests.stalls as s; s.run_daemon({str(self._request_file)!r}, is_supervised={is_supervised})"
        self.ana = Peer("ana", folder / "ana-home", trackers.urls, trackers.ca, program=("-c", entry))
        self.ben = Peer("ben", folder / "ben-home", trackers.urls, trackers.ca)
        self._edits = 0

    async def set_up(self) -> None:
        for peer in (self.ana, self.ben):
            await peer.run("register", peer.name)
            await peer.start()
        await self.ana.run("group", "create", "crew")
        await self.ben.run("group", "join", "crew")
        await self.ana.run("member", "accept", "crew", "ben")
        (self._folder / "ana").mkdir()
        first = self._save(self.ana)
        await self.ana.run("sync", "add", SHARE, str(self._folder / "ana"), "--yes")
        await self.ben.run("sync", "add", SHARE, str(self._folder / "ben"), "--yes")
        await self._until_received(self.ben, first)
        await self.ana.run("replica", "add", "crew", str(self._folder / "replica"))
        await self._until_healthy()

    async def inject(self, fault: FaultKind, names: list[str]) -> list[str]:
        """Inject a fault into these services of Ana's daemon. Return the names of all services that were healthy."""
        assert self.ana.process is not None
        self._request_file.write_bytes(orjson.dumps([fault, names]))
        self.ana.process.send(signal.SIGUSR1)
        await until(lambda: self._request_file.read_bytes().startswith(b"{"), WAIT_SECONDS, "the fault")
        services: list[str] = orjson.loads(self._request_file.read_bytes())["services"]
        return services

    async def check(self, fault: FaultKind, names: list[str]) -> None:
        """Inject a fault, and check the health and the recovery. Raises `FalseHealthError` or `TimeoutError`."""
        await self.inject(fault, names)
        edit = self._save(self.ana)

        async def is_published() -> bool:
            return (self._folder / "ben" / edit).exists()

        if not await is_health_truthful(self._is_up_to_date, is_published):
            raise FalseHealthError(
                f"Ana is up to date without publishing, after the fault {fault} in {names}"
            )
        await self._until_received(self.ben, edit)
        await self._until_received(self.ana, self._save(self.ben))

        async def have_restarted() -> bool:
            return set(names) <= set(await self.inject(fault, []))

        await until(have_restarted, WAIT_SECONDS, "the services restart", poll_seconds=0.5)
        await self._until_healthy()

    def _save(self, peer: Peer) -> str:
        self._edits += 1
        name = f"edit-{self._edits}"
        (self._folder / peer.name / name).write_text(name)
        return name

    async def _until_received(self, peer: Peer, name: str) -> None:
        await until((self._folder / peer.name / name).exists, WAIT_SECONDS, f"{peer.name} receives {name}")

    async def _until_healthy(self) -> None:
        await until(self._is_up_to_date, WAIT_SECONDS, "Ana is up to date", poll_seconds=0.5)

    async def _is_up_to_date(self) -> bool:
        (report,) = await call_daemon(HomeOptions(home=str(self.ana.home)), lambda client: client.sync.list())
        return report.sync_state is SyncState.UP_TO_DATE


async def run(folder: Path, *, is_short: bool, is_supervised: bool = True) -> int:
    """Run the campaign, and return the number of services. The short form breaks all of them at once."""
    trackers = Trackers(folder / "trackers", 1)
    await trackers.start()
    team = Team(folder, trackers, is_supervised=is_supervised)
    try:
        await team.set_up()
        # The scans of a folder are services too, but they end when they are done.
        names = [name for name in await team.inject("exception", []) if not name.startswith("the scan of ")]
        rounds = [["the file watcher"], names] if is_short else [[name] for name in names]
        for selected in rounds:
            for fault in KINDS:
                print(f"{fault} in {', '.join(selected)}", flush=True)
                await team.check(fault, selected)
        return len(names)
    finally:
        team.ana.kill()
        team.ben.kill()
        await trackers.close()


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m chaos_tests.stalls", description=__doc__.splitlines()[0])
    parser.add_argument("--short", action="store_true", help="break all services at once")
    parser.add_argument("--canary", action="store_true", help="run the services without a supervisor")
    options = parser.parse_args()
    shutdown.prepare()
    with tempfile.TemporaryDirectory(prefix="trimaran-stalls-") as folder:
        is_short = options.short or options.canary
        try:
            count = shutdown.run(run(Path(folder), is_short=is_short, is_supervised=not options.canary))
        except FalseHealthError as error:
            print(f"VIOLATED: {error}")
            return 0 if options.canary else 1
    print(f"The health check held for {count} services.")
    return 1 if options.canary else 0


if __name__ == "__main__":
    raise SystemExit(main())
