"""The real tracker service and state machine, as one node with an in-memory log on the simulated network."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final, cast

import msgspec
from msgspec.structs import replace

from cluster.api import types as t
from cluster.consensus import NodeInfo
from cluster.http.server import TrackerServer
from cluster.service.service import Service
from cluster.service.settings import ServiceSettings
from peer.home.records import GroupKey
from state_machine.cluster_version import CLUSTER_VERSION_MAX
from state_machine.commands import AcceptRequest, ClaimTracker, LeaveGroup, RaiseClusterVersion, RequestJoin
from state_machine.machine import StateMachine
from state_machine.recovery import begin_new_cluster
from state_machine.schema.withdrawals import Withdrawal
from testkit.trackers import memory_consensus
from testkit.trackers.memory_consensus import MemoryCluster
from trimaran.wall_clock import unix_ms

from .loop import Process, patch
from .network import NETWORK, PORT
from .tls import Authority

ADDRESS: Final = "192.0.2.100"
URL: Final = f"https://{ADDRESS}:{PORT}"
_TOKEN_MS: Final = 7 * 86_400_000
_DOWNTIME_SECONDS: Final = 3.0  # Two real restores are further apart than this.


class Tracker:
    """A tracker with one share. `history` has its listed versions, oldest first."""

    def __init__(self) -> None:
        self.history: list[t.FileView] = []
        self._claim: ClaimTracker | None = None
        # These are called when the change is committed, before any device hears of it.
        self.on_published: Callable[[t.FileView], None] = lambda _: None
        # This gets the version that has left the history, and the record that is new in the state. One may be None.
        self.on_withdrawn: Callable[[t.FileView | None, Withdrawal | None], None] = lambda *_: None

    async def start(self, directory: Path, machine: StateMachine) -> None:
        self.process, self._machine = Process("tracker", ADDRESS), machine
        self._recorded = set(self._withdrawals())
        self.consensus = MemoryCluster().add("n1", machine)
        # Clients discover the node under the address that its status advertises.
        patch(memory_consensus, NodeInfo=lambda node_id, *_: NodeInfo(node_id, "", URL, ""))
        await self.process.start(self._serve(directory))

    async def _serve(self, directory: Path) -> None:
        settings = ServiceSettings(
            cluster_id="simulation",
            data_dir=directory,
            hash_memory_kib=8,
            hash_passes=1,
            heartbeat_seconds=1.0,
            relay_connections_max=0,
        )
        service = Service(self.consensus, self._machine, settings, cast(Any, Authority()), claim=self._claim)

        self._service = service

        def on_change(change: Any) -> None:
            for event in change.events:
                self._record(event.type, event.value)
            service.hub.publish(change)

        self._machine.subscribe(on_change, service.on_snapshot_restored)
        await self.consensus.start()
        await service.start()
        await service.write_idempotent(RaiseClusterVersion(CLUSTER_VERSION_MAX))
        while not service.keys.ready:
            await asyncio.sleep(0.1)
        NETWORK.listen(TrackerServer(service))

    def _record(self, event_type: str, value: Any) -> None:
        if event_type in ("file.published", "file.replaced"):
            version = msgspec.convert(msgspec.to_builtins(value), t.FileView)
            self.on_published(version)
            pruned = value.get("pruned_version_ids", ())
            self.history = [listed for listed in self.history if listed.version_id not in pruned] + [version]
        elif event_type == "version.removed":
            version = next(listed for listed in self.history if listed.version_id == value["version_id"])
            self.history.remove(version)
            self.on_withdrawn(version, self._new_withdrawal())
        elif event_type == "file.changed" and (withdrawal := self._new_withdrawal()):
            self.on_withdrawn(None, withdrawal)

    def group_key(self, group: str) -> GroupKey:
        return GroupKey(group, self._machine.state.groups[group].group_id)

    def _withdrawals(self) -> dict[str, Withdrawal]:
        return {key: row for _, rows in self._machine.state.withdrawals.items() for key, row in rows.items()}

    def _new_withdrawal(self) -> Withdrawal | None:
        new = [row for key, row in self._withdrawals().items() if key not in self._recorded]
        self._recorded = set(self._withdrawals())
        return next(iter(new), None)

    async def admit(self, group: str, user: str, admin: str) -> None:
        """Commit a user's request to join and its acceptance, as if they came from devices outside the simulation."""
        for command in (RequestJoin(group, actor=user), AcceptRequest(group, user, actor=admin)):
            await self.process.start(self._service.write_idempotent(replace(command, at_ms=unix_ms())))

    async def leave(self, group: str, user: str) -> None:
        command = LeaveGroup(group, actor=user, at_ms=unix_ms())
        await self.process.start(self._service.write_idempotent(command))

    def save_snapshot(self) -> None:
        self._snapshot = self._copy_state()

    async def restore_snapshot(self, directory: Path) -> None:
        """Replace the node with a new cluster that starts from the last snapshot, as `tracker restore` does."""
        machine = await self._stop_and_load(*self._snapshot)
        begin_new_cluster(machine.state, "n1", now_ms=unix_ms(), tokens_end_ms=unix_ms() + _TOKEN_MS)
        await self.start(directory, machine)

    async def roll_back(self, directory: Path) -> None:
        """Restart the node with the state of the last snapshot, as if its home were restored from a file backup."""
        machine = await self._stop_and_load(*self._snapshot)
        # Only a home's tracker recovers by itself. An earlier claim would have closed the registration.
        self._claim = ClaimTracker("n1", "ana", is_founder=True, invite_hash=None)
        await self.start(directory, machine)

    async def restart(self, directory: Path) -> None:
        """Restart the node with its current state, which begins a timeline."""
        await self.start(directory, await self._stop_and_load(*self._copy_state()))

    def _copy_state(self) -> tuple[bytes, list[t.FileView]]:
        return b"".join(self._machine.freeze().slices()), list(self.history)

    async def _stop_and_load(self, state: bytes, history: list[t.FileView]) -> StateMachine:
        NETWORK.kill(self.process)
        self.history = list(history)
        await asyncio.sleep(_DOWNTIME_SECONDS)
        machine = StateMachine()
        loader = machine.loader()
        loader.feed(state)
        loader.finish()
        return machine
