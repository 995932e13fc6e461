"""The deployment that the disaster test destroys: real trackers, replicas and users as processes, with TLS.

A device is a directory that stands for its disk. There are three *slots*, each with one tracker and one replica,
and a replacement device takes over its predecessor's slot. The operator's certificate and the snapshot are stored
outside all devices.
"""

from __future__ import annotations

import asyncio
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

import trimaran
from cluster.api.device import VARIABLE
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from cluster.node.config import NodeConfig, parse_config
from cluster.node.init import create_cluster, init_join
from cluster.node.recovery.new_cluster import restore
from cluster.node.recovery.saved_snapshots import save_snapshot
from state_machine import commands as c
from testkit.invites import new_tracker_invite
from testkit.logins import log_in
from testkit.network.ports import free_ports
from testkit.peers.processes import PASSWORD, PROGRAM, Peer
from testkit.trackers.processes import Tracker
from testkit.waiting import until
from trimaran.errors import TrimaranError

GROUP: Final = "crew"
ADMIN, SHARER, READER = "ana", "ben", "cho"  # The replicas run under the admin's account.
SECONDS_MAX: Final = 120.0  # The timeout of every step.
PASSPHRASE: Final = "of the disasters"
TRACKER_SETTINGS: Final = {
    "TRIMARAN_SERVICE_SILENCE_SECONDS": "2",
    "TRIMARAN_SERVICE_LEASE_SECONDS": "3",
    "TRIMARAN_SERVICE_ANNOUNCE_SECONDS": "0.7",
    "TRIMARAN_SERVICE_RENEW_SECONDS": "0.5",
    "TRIMARAN_SERVICE_HASH_MEMORY_KIB": "256",
    "TRIMARAN_SERVICE_HASH_PASSES": "1",
}


class Device:
    """One device and its daemon.

    `client` blocks, so call it in a thread. Call it only while the daemon runs, or it starts an on-demand daemon.
    """

    def __init__(self, site: Deployment, name: str, user: str, program: tuple[str, ...] = PROGRAM) -> None:
        self.name, self.disk = name, site.folder / name
        self.replica_directory = self.disk / "replica"
        log = site.folder / f"{name}.log"
        self.peer = Peer(user, self.disk / "home", site.urls, site.ca, log=log, program=program)
        self.client = trimaran.connect(self.peer.home)

    async def set_up(self) -> Device:
        await self.peer.run("login", self.peer.name, seconds=SECONDS_MAX)
        await self.start()
        return self

    async def start(self) -> None:
        await self.peer.start(environment={VARIABLE: self.name})

    async def sign_in_if_needed(self) -> None:
        """Sign in again if the trackers were restored from a snapshot that predates this device's login."""
        try:
            await asyncio.to_thread(self.client.ls, GROUP)
        except TrimaranError:
            await asyncio.to_thread(self.client.account.login, self.peer.name, PASSWORD)

    async def keep(self) -> None:
        """Add a replica of the group on this device."""
        await asyncio.to_thread(self.client.replicas.add, GROUP, self.replica_directory)

    def kill(self) -> None:
        self.client.close()
        self.peer.kill()
        self.client = trimaran.connect(self.peer.home)

    def destroy(self) -> None:
        """Kill the daemon and delete the disk, keeping only the logs."""
        self.kill()
        for log in self.peer.home.glob("*.log"):
            shutil.copy(log, self.disk.with_suffix(f".{log.name}"))
        shutil.rmtree(self.disk)


class Deployment:
    """All trackers and devices of a run.

    `replica_program` holds the Python arguments that run the replicas' daemons.
    """

    def __init__(self, folder: Path, replica_program: tuple[str, ...]) -> None:
        self.folder, self._replica_program = folder, replica_program
        self.ca, self._snapshot = folder / "ca.pem", folder / "old.snapshot"
        self._certificate = folder / "operator.pem", folder / "operator.key"
        ports = free_ports(6)
        self._addresses = [
            {"http": f"127.0.0.1:{ports.pop()}", "raft": f"127.0.0.1:{ports.pop()}"} for _ in range(3)
        ]
        self.urls = [f"https://{addresses['http']}" for addresses in self._addresses]
        self.trackers: dict[int, Tracker] = {}  # By slot.
        self.replicas: dict[int, Device] = {}  # By slot.
        self._devices: list[Device] = []
        self._tracker_count = 0
        self._client: TrackerClient | None = None

    async def set_up(self) -> None:
        flags = [self._tracker_flags(slot) for slot in range(3)]
        configs = [
            parse_config(self.folder / node_flags["node_id"], flags=node_flags, environment={})
            for node_flags in flags
        ]
        for slot, config in enumerate(create_cluster(configs)):
            self._start_tracker(slot, config)
        shutil.copy(configs[0].folder.ca, self.ca)
        self._save_operator_credentials(configs[0])
        await self._until_voting()
        client = self._client = TrackerClient(self.urls, ca=self.ca)
        for user in (ADMIN, SHARER, READER):
            await client.register(user, PASSWORD)
        self.admin = await log_in(client, ADMIN, PASSWORD)
        await self.admin.create_group(GROUP)
        for user in (SHARER, READER):
            await (await log_in(client, user, PASSWORD)).send(c.RequestJoin(GROUP))
            await self.admin.send(c.AcceptRequest(GROUP, user))
        self.sharer, self.reader = self.device(SHARER), self.device(READER)
        async with asyncio.TaskGroup() as tasks:
            for work in (self.sharer.set_up(), self.reader.set_up(), *map(self._add_replica, range(3))):
                tasks.create_task(work)

    async def close(self) -> None:
        for device in self._devices:
            device.kill()
        for tracker in self.trackers.values():
            tracker.kill()
        if self._client is not None:
            await self._client.close()

    def device(self, user: str, program: tuple[str, ...] = PROGRAM) -> Device:
        self._devices.append(Device(self, f"{user}-{len(self._devices) + 1}", user, program))
        return self._devices[-1]

    async def _add_replica(self, slot: int) -> None:
        replica = await self.device(ADMIN, self._replica_program).set_up()
        await replica.keep()
        self.replicas[slot] = replica

    def destroy(self, slot: int) -> None:
        """Destroy the tracker, the replica and the disk in one slot."""
        self._destroy_tracker(slot)
        self.replicas.pop(slot).destroy()

    async def replace(self, slot: int) -> None:
        """Fill a destroyed slot with a new tracker and replica.

        The dead replica stays in the group and becomes stale.
        """
        async with self._operator() as operator:
            await until(
                lambda: _remove_tracker(operator, self.trackers[slot].node_id), SECONDS_MAX, "the removal"
            )
        await self._add_tracker(slot)
        await self._add_replica(slot)

    # --- trackers -------------------------------------------------------------------------------

    def _tracker_flags(self, slot: int) -> dict[str, str]:
        self._tracker_count += 1
        return {"node_id": f"n{self._tracker_count}", **self._addresses[slot]}

    def _start_tracker(self, slot: int, config: NodeConfig) -> None:
        self.trackers[slot] = Tracker(config)
        self.trackers[slot].start(TRACKER_SETTINGS)

    def _destroy_tracker(self, slot: int) -> None:
        self.trackers[slot].kill()
        shutil.rmtree(self.trackers[slot].folder)

    def _save_operator_credentials(self, first: NodeConfig) -> None:
        shutil.copy(first.folder.operator, self._certificate[0])
        shutil.copy(first.folder.operator_key, self._certificate[1])

    def _operator(self) -> TrackerClient:
        return TrackerClient(self.urls, ca=self.ca, client_certificate=self._certificate)

    async def _add_tracker(self, slot: int) -> None:
        flags = self._tracker_flags(slot)
        async with self._operator() as operator:
            invite = await new_tracker_invite(operator, flags["node_id"], flags["raft"])
        self._start_tracker(slot, await init_join(invite, self.folder / flags["node_id"], flags, {}))
        await self._until_voting()

    async def _until_voting(self) -> None:
        running = {tracker.node_id: tracker.url for tracker in self.trackers.values() if tracker.is_alive}

        async def do_all_vote() -> bool:
            with suppress(TrackerError):
                statuses = [await operator.status(at=url) for url in running.values()]
                return all(
                    status.ready
                    and {node.id for node in status.nodes if node.role != "learner"} == running.keys()
                    for status in statuses
                )
            await asyncio.sleep(0.1)
            return False

        async with self._operator() as operator:
            await until(do_all_vote, SECONDS_MAX, "all trackers vote")

    async def save_snapshot(self) -> None:
        ca_key = self.trackers[0].config.folder.ca_key
        async with self._operator() as operator:
            await save_snapshot(operator, self._snapshot, ca_key=ca_key, passphrase=PASSPHRASE)

    async def restore_snapshot(self) -> None:
        """Delete all trackers' data, and start a new cluster from the snapshot. The peers keep running."""
        for slot in self.trackers:
            self._destroy_tracker(slot)
        flags = self._tracker_flags(0)
        folder = self.folder / flags["node_id"]
        await restore(self._snapshot, folder, flags, {}, lambda _: None, passphrase=PASSPHRASE)
        config = parse_config(folder, flags=flags, environment={})
        self._start_tracker(0, config)
        self._save_operator_credentials(config)
        await self._until_voting()
        for slot in (1, 2):
            await self._add_tracker(slot)
        for device in (self.sharer, self.reader, *self.replicas.values()):
            await device.sign_in_if_needed()


async def _remove_tracker(operator: TrackerClient, node_id: str) -> bool:
    """Try to remove a dead tracker, and return whether it is gone. This fails while the others elect a leader."""
    with suppress(TrackerError):
        await operator.remove_node(node_id)
    with suppress(TrackerError):
        return all(node.id != node_id or node.role == "removed" for node in (await operator.status()).nodes)
    return False
