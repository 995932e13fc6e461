"""A group with replicas, for scenario tests.

Replicas act on periodic checks and on timers of days. `Crew.reconcile`, `Crew.advance_clock` and `Crew.suspended`
control these from inside the daemon. A redesign of the daemon must port those three methods, but not the tests.
"""

from __future__ import annotations

import os
import random
from contextlib import AbstractAsyncContextManager, suppress
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from peer.replica.directory import SHARES
from peer.replica.replica import Replica
from peer.storage.trash import TRASH
from testkit.files import read, write
from testkit.peers.devices import GROUP, Device, Devices
from testkit.waiting import eventually, until
from trimaran.reports import LocalReplica, ShareResult

BIG: Final = random.Random(1).randbytes(2 << 20)
DAY_SECONDS: Final = 86_400
DAY_MS: Final = 1000 * DAY_SECONDS


class Crew:
    """The devices of a group by user, as in `crew["ben"]`. Ana owns the group."""

    def __init__(self, devices: Devices) -> None:
        self.devices = devices
        self.trackers = devices.trackers
        self.directory = devices.directory
        self._by_user: dict[str, Device] = {}

    def __getitem__(self, user: str) -> Device:
        return self._by_user[user]

    async def start(self, user: str, machine: str = "", **settings: Any) -> Device:
        """Make sure that a user's device runs. A new user joins the group first."""
        if user not in self._by_user:
            self._by_user[user] = await self.devices.add(user, machine=machine, **settings)
        elif not self[user].is_running:
            await self[user].start(**settings)
        return self[user]

    async def add_replica(self, user: str, machine: str = "", *, quota_bytes: int | None = None) -> Path:
        """Add an approved replica on a user's device, and return its directory."""
        device = await self.start(user, machine)
        await device.replicas.add(GROUP, self.replica(user), quota_bytes=quota_bytes)
        await self["ana"].replicas.approve(GROUP, device.peer_id)
        return self.replica(user)

    def replica(self, user: str) -> Path:
        return self.directory / f"{user}-replica"

    async def set_replication_factor(self, copies: int) -> None:
        await self["ana"].call(lambda client: client.groups.config(GROUP, {"replication_factor": copies}))

    async def share(
        self,
        path: Path,
        user: str = "ana",
        *,
        name: str | None = None,
        replace: bool = True,
        force: bool = False,
        wait: bool = True,
        timeout_seconds: float = 60,
    ) -> ShareResult:
        """Publish a new version. By default, wait until the replicas have it."""
        return await self[user].share(
            path,
            GROUP,
            name=name,
            replace=replace,
            force=force,
            wait=wait,
            timeout_seconds=timeout_seconds,
            allow_mass_deletion=True,
        )

    async def fetch(self, name: str) -> dict[str, bytes]:
        """Return the files of a share, as an uninvolved member downloads them. That member serves nothing afterwards."""
        eve = await self.start("eve")
        report = await eve.get(f"{GROUP}/{name}", self.directory / "fetched" / os.urandom(4).hex())
        await eve.unshare(f"{GROUP}/{name.partition('@')[0]}", force=True)
        return read(Path(report.path))

    async def report(self, user: str) -> LocalReplica:
        """Return the status of the only replica on a user's device."""
        (report,) = await self[user].replicas.local()
        return report

    async def replica_counts(self, name: str) -> list[int]:
        """Return how many replicas hold each version of a share, oldest first."""
        return [
            version.copies.replicas if version.copies else 0
            for version in await self["ana"].log(f"{GROUP}/{name}")
        ]

    async def until_replicated(self, name: str, *counts: int) -> None:
        await eventually(lambda: self.replica_counts(name), lambda found: found == list(counts))

    async def until_reason(self, user: str, code: str) -> LocalReplica:
        """Wait until a replica reports that it does not work, for the reason with this code."""

        async def report() -> LocalReplica:
            await self.reconcile(user)
            return await self.report(user)

        return await eventually(report, lambda found: found.reason_code == code)

    # --- common starting points -----------------------------------------------------------------

    async def share_two_versions(self) -> tuple[dict[str, bytes], dict[str, bytes]]:
        """Publish two versions of `model`, wait for the replicas, and return the files of both."""
        model = write(self.directory / "model", weights=BIG, notes=b"first", empty=b"")
        first = read(model)
        await self.share(model)
        await self.share(write(model, weights=BIG[::-1], notes=None, more=b"second"))
        return first, read(model)

    async def released_by_ben(self) -> Path:
        """Have Ben's replica store two versions and release them as over-replicated. Return Ben's replica directory."""
        directory = await self.add_replica("ben")
        await self.add_replica("cho")
        await self.share_two_versions()
        await self["ana"].unshare(f"{GROUP}/model")
        # Suspend Cho's replica, so that Ben's is the one that releases the versions.
        async with self.suspended("cho"):
            await self.set_replication_factor(1)
            await until(lambda: not (directory / "model").exists())
        return directory

    # --- the trackers' state --------------------------------------------------------------------

    def snapshot(self) -> bytes:
        return self.trackers.snapshot()

    def backdate_shutdown(self, user: str, by_ms: int) -> None:
        """Make the trackers believe that a user's devices have been offline for longer."""
        for node in self.trackers.nodes:
            state = node.machine.state
            for peer_id in state.peers_by_user[user]:
                peer = state.peers.get(peer_id)
                assert peer is not None and peer.offline_since_ms
                state.peers.put(peer_id, replace(peer, offline_since_ms=peer.offline_since_ms - by_ms))

    def backdate_removals(self, by_ms: int) -> None:
        """Make the trackers believe that all removed shares were removed earlier."""
        for node in self.trackers.nodes:
            table = node.machine.state.removed_files
            for key, row in list(table.rows(GROUP).items()):
                table.put(GROUP, key, replace(row, removed_ms=row.removed_ms - by_ms))

    # --- controls inside the daemon -------------------------------------------------------------

    async def reconcile(self, *users: str) -> None:
        """Run the periodic checks of these replicas twice.

        Any action that is due has started by the time this returns.
        """
        for user in (*users, *users):
            await self.internals(user).scrubber.check()
            await self.internals(user).run_round(is_full=True)

    def advance_clock(self, user: str, seconds: float) -> None:
        """Let time pass for one replica, but not for the trackers."""
        inventory = self.internals(user).inventory
        since = inventory.over_replicated_since
        since |= {share_id: at - seconds for share_id, at in since.items()}
        for record in (share.record for share in inventory.shares.values()):
            record.scrubbed_at -= seconds
            record.released_at = record.released_at and record.released_at - seconds
            record.removed_at = record.removed_at and record.removed_at - seconds

    def suspended(self, user: str) -> AbstractAsyncContextManager[None]:
        """Keep a replica from making decisions, while it stays online."""
        return self.internals(user).lock

    def internals(self, user: str) -> Replica:
        return self[user].internals.engine.replicas.by_group[GROUP]


def stored_contents(replica: Path) -> list[bytes]:
    """Return the contents of a replica's objects, plain files and trash. Hard links to one file count once."""
    patterns = (f"{SHARES}/*/objects/*", f"{TRASH}/**/*", "[!.]*", "[!.]*/**/*")
    contents = {}
    for path in (path for pattern in patterns for path in replica.glob(pattern)):
        with suppress(FileNotFoundError, IsADirectoryError):
            contents[path.stat().st_ino] = path.read_bytes()
    return sorted(contents.values())


def object_with(replica: Path, content: bytes) -> Path:
    """Return the path of the only object with this content."""
    (found,) = (path for path in replica.glob(f"{SHARES}/*/objects/*") if path.read_bytes() == content)
    return found


def flip_bit(path: Path, offset: int = 0) -> None:
    """Damage one bit of a read-only file, and keep its modification time."""
    before = path.stat()
    path.chmod(0o644)
    with path.open("r+b") as file:
        file.seek(offset)
        byte = file.read(1)
        file.seek(offset)
        file.write(bytes([byte[0] ^ 1]))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))
