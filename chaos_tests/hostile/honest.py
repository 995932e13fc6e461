"""The honest users: three real daemons, and the operations that must keep completing under attack.

Ana is the admin and seeds, Ben downloads, and a server syncs the group. Ana created both the server's access key
and the leaked key, so both keys count against her quotas.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import shutil
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import aiohttp

import trimaran
from chaos_tests.hostile.device import Credentials, Device, Seeder
from cluster.api.invite_links import parse_access_key
from state_machine.limits import HISTORY_PER_FILE_AND_MEMBER_MAX
from testkit.peers.processes import Peer
from testkit.trackers.processes import Trackers
from testkit.waiting import until

GROUP: Final = "crew"
SERVER_QUOTA_BYTES: Final = 8 << 20
DATASET_BYTES: Final = 1 << 20
NOTES_BYTES: Final = 4 << 10
STUCK_SECONDS: Final = 120.0  # An operation that takes this long counts as never completing.
POLL_SECONDS: Final = 0.005  # The resolution of the measured latencies.
PAUSE_SECONDS: Final = 0.25  # Between two operations of one kind.


@dataclass(frozen=True)
class Sample:
    """One completed operation. The times are monotonic seconds."""

    operation: str
    start: float
    end: float


class HonestUsers:
    seeder: Seeder

    def __init__(self, folder: Path, trackers: Trackers, http: aiohttp.ClientSession) -> None:
        self._folder, self._ca, self._http = folder, trackers.ca, http
        self._anonymous = trackers.client()
        self.daemons = {
            name: Peer(name, folder / name, trackers.urls, trackers.ca) for name in ("ana", "ben", "server")
        }
        self.ana, self.ben, self.server = (
            trimaran.connect(daemon.home, trackers=trackers.urls, ca=trackers.ca)
            for daemon in self.daemons.values()
        )
        self.samples: list[Sample] = []
        self._dataset = os.urandom(DATASET_BYTES)
        self._numbers = itertools.count()
        self._versions = itertools.count()
        self._is_stopping = False

    async def start(self) -> None:
        async def start_user(daemon: Peer) -> None:
            await daemon.run("register", daemon.name)
            await daemon.start()

        ana, ben, server = self.daemons.values()
        await asyncio.gather(start_user(ana), start_user(ben))
        self.ana.groups.create(GROUP)
        self.ben.groups.join(GROUP)
        self.ana.members.accept(GROUP, "ben", "member")
        (self._folder / "dataset").write_bytes(self._dataset)
        shared = self.ana.share(self._folder / "dataset", GROUP)
        self.seeder = Seeder(ana.peer_id, f"https://{ana.address}", shared.manifest_id, shared.pieces)
        await server.start(environment={"TRIMARAN_KEY": self.ana.keys.create(GROUP, "server").key or ""})
        # Ana must be the only source of the dataset, or Ben could avoid her full swarm.
        self.server.sync.add(
            GROUP, self._folder / "synced", exclude=["dataset"], quota_bytes=SERVER_QUOTA_BYTES
        )

    def close(self) -> None:
        for client in (self.ana, self.ben, self.server):
            client.close()
        for daemon in self.daemons.values():
            daemon.kill()

    async def work(self) -> None:
        """Repeat all operations until `stop`. Raises if one fails; none is retried."""

        async def repeat(operation: Callable[[], Awaitable[None]]) -> None:
            while not self._is_stopping:
                try:
                    await asyncio.wait_for(operation(), STUCK_SECONDS)
                except Exception as error:
                    raise AssertionError(f"an honest {operation.__name__} failed: {error!r}") from error
                await asyncio.sleep(PAUSE_SECONDS)

        async with asyncio.TaskGroup() as tasks:
            for operation in (self.publish, self.download, self.revoke):
                tasks.create_task(repeat(operation))

    def stop(self) -> None:
        """Let `work` return once the running operations have completed."""
        self._is_stopping = True

    def record(self, operation: str, start: float) -> None:
        self.samples.append(Sample(operation, start, time.monotonic()))

    async def publish(self) -> None:
        """Ana publishes a new version (`publish`), which then arrives in the server's synced folder (`sync`)."""
        # A member may publish only a limited number of versions of one file.
        name = f"notes-{next(self._versions) // HISTORY_PER_FILE_AND_MEMBER_MAX}"
        content = os.urandom(NOTES_BYTES)
        source, synced = self._folder / name, self._folder / "synced" / name
        source.write_bytes(content)
        start = time.monotonic()
        shared = await asyncio.to_thread(self.ana.share, source, GROUP, replace=True)
        assert not shared.is_waiting, "the version was only queued"
        self.record("publish", start)
        start = time.monotonic()
        await until(
            lambda: synced.exists() and synced.read_bytes() == content,
            STUCK_SECONDS,
            "sync",
            poll_seconds=POLL_SECONDS,
        )
        self.record("sync", start)

    async def download(self) -> None:
        """Ben downloads the file whose swarm is under attack. He deletes it, so that he must fetch it again."""
        folder = self._folder / f"download-{next(self._numbers)}"
        start = time.monotonic()
        report = await asyncio.to_thread(self.ben.get, f"{GROUP}/dataset", folder)
        self.record("download", start)
        assert (folder / "dataset").read_bytes() == self._dataset
        assert report.received_bytes == DATASET_BYTES, report
        await asyncio.to_thread(self.ben.unshare, f"{GROUP}/dataset", force=True)
        await asyncio.to_thread(shutil.rmtree, folder)

    async def revoke(self) -> None:
        """Ana revokes a key. The measured time ends when her peer denies a token of that key."""
        name = f"temporary-{next(self._numbers)}"
        _, credentials = await self.create_key(name)
        start = time.monotonic()
        await asyncio.to_thread(self.ana.keys.revoke, GROUP, name)
        await self.until_denied(credentials)
        self.record("revoke", start)

    async def create_key(self, name: str, *, write: bool = False) -> tuple[str, Credentials]:
        """Return the secret of a new key, and the credentials of a device that uses it."""
        key = await asyncio.to_thread(self.ana.keys.create, GROUP, name, write=write)
        secret = parse_access_key(key.key or "").secret
        return secret, await self.authorize(await Device().sign_in_with_key(self._anonymous, GROUP, secret))

    async def authorize(self, device: Device) -> Credentials:
        """Return a device's credentials once Ana's peer has accepted them."""
        credentials = await device.authorize(GROUP, self._ca)
        await self._until_status(credentials, 200)
        return credentials

    async def assert_served(self, credentials: Credentials) -> None:
        """Check that Ana's peer sends a piece. It may first respond with 429, to give another peer a head start."""

        async def is_served() -> bool:
            status = await credentials.request_piece(self._http, self.seeder)
            assert status in (200, 429), f"the seeder responded with {status}"
            return status == 200

        await until(is_served, STUCK_SECONDS, "the seeder sends a piece", poll_seconds=POLL_SECONDS)

    async def until_denied(self, credentials: Credentials) -> None:
        await self._until_status(credentials, 403)

    async def _until_status(self, credentials: Credentials, status: int) -> None:
        async def has_status() -> bool:
            return await credentials.request_piece(self._http, self.seeder) == status

        await until(
            has_status, STUCK_SECONDS, f"the seeder responds with {status}", poll_seconds=POLL_SECONDS
        )
