"""Lets the team's devices find a tracker in a home after its public address has changed, through the BitTorrent DHT.

`cluster.api.discovery_keys` describes the keys. The daemons do the searching, in `TrackerSearch`.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import socket
import time
from dataclasses import dataclass
from itertools import batched
from typing import Final

from cluster.api.discovery_keys import discovery_key, info_hashes
from cluster.node.data_folder import DataFolder
from cluster.node.roaming import in_turns
from cluster.service.service import Service
from state_machine.cluster_version import CLUSTER_VERSION_1_2
from state_machine.commands import PutDiscoverySecret
from state_machine.state.rows import DISCOVERY_SECRET
from trimaran.network.addresses import host_and_port, is_local_url
from trimaran.network.dht import PUBLIC_NODES, look_up_and_announce

_log = logging.getLogger("trimaran.moves")

POLL_SECONDS: Final = 5.0
REPEAT_SECONDS: Final = 20 * 60.0  # DHT nodes forget an announcement after about half an hour.
RETRY_SECONDS: Final = 60.0
# A node that has slept may have missed a removal, so it first gets this long to find a quorum and catch up.
CATCH_UP_SECONDS: Final = 15.0
DEVICES_MAX: Final = 50  # Each needs its own announcement.
PARALLEL_MAX: Final = 8


async def maintain_discovery_secret(service: Service) -> None:
    """On the leader, create the secret once a node is in a home, and replace it when a node is removed."""
    state = service.state
    # A new or restarted cluster may still have an earlier version, until the leader raises it.
    if not service.consensus.is_leader() or state.cluster_version < CLUSTER_VERSION_1_2:
        return
    node_ids, current = tuple(sorted(service.members())), state.discovery_secrets.get(DISCOVERY_SECRET)
    is_due = len(state.tracker_devices) > 0 if current is None else current.node_ids != node_ids
    if is_due:
        await service.try_write(PutDiscoverySecret(secrets.token_bytes(32), node_ids))


@dataclass(eq=False)
class DhtAnnouncer:
    """Announces this node's public address to each device of the team that may be searching for it."""

    _folder: DataFolder
    _service: Service

    def __post_init__(self) -> None:
        # When each announcement is due again, by info hash and URL. The wall clock also runs during sleep.
        self._due_at: dict[tuple[bytes, str], float] = {}
        self._is_dht_reachable = True
        self._seconds_without_quorum = 0.0
        self._polled_at = time.time()

    async def poll(self) -> None:
        """Send the announcements that are due. Call this every `POLL_SECONDS`."""
        has_slept = abs(time.time() - self._polled_at) > CATCH_UP_SECONDS
        status = self._service.consensus.status()
        self._seconds_without_quorum += POLL_SECONDS
        if status.quorum or has_slept:
            self._seconds_without_quorum = 0.0
        is_informed = (status.quorum and not has_slept) or self._seconds_without_quorum >= CATCH_UP_SECONDS
        url = next((url for url in self._service.addresses if not is_local_url(url)), "")
        # As in `AddressMonitor`, a copy of a tracker must not attract the devices.
        may_be_clone = status.has_clone or self._folder.new_device_marker.exists()
        if url and is_informed and not may_be_clone:
            await self._announce_due(url, has_quorum=status.quorum)
        self._polled_at = time.time()

    async def _announce_due(self, url: str, *, has_quorum: bool) -> None:
        now = time.time()
        # An entry far in the future is from before the clock was set back.
        self._due_at = {entry: at for entry, at in self._due_at.items() if now < at <= now + REPEAT_SECONDS}
        hashes = [info_hash for key in self._wanted_keys(has_quorum) for info_hash in info_hashes(key)]
        due = [info_hash for info_hash in hashes if (info_hash, url) not in self._due_at]
        for batch in batched(due, PARALLEL_MAX):
            await asyncio.gather(*(self._announce(info_hash, url) for info_hash in batch))

    def _wanted_keys(self, has_quorum: bool) -> list[str]:
        """Return the keys of the devices that may lack a quorum. With one, the leases show which devices have it too."""
        service, state = self._service, self._service.state
        if (row := state.discovery_secrets.get(DISCOVERY_SECRET)) is None:
            return []
        own_peer_id = service.claim.peer_id if service.claim is not None else ""
        # Only the devices of people have a login key in their row.
        devices = [
            (peer_id, peer)
            for peer_id, peer in state.peers.items()
            if peer.login_key and peer_id != own_peer_id and not (has_quorum and peer_id in state.leases)
        ]
        devices.sort(key=lambda item: (item[0] not in state.leases, -item[1].last_seen_ms))
        team = service.team()
        devices = [(peer_id, peer) for peer_id, peer in devices if team.has_device(peer_id)]
        return [
            discovery_key(row.secret, peer_id, peer.login_key)
            for peer_id, peer in in_turns(state, devices, DEVICES_MAX)
        ]

    async def _announce(self, info_hash: bytes, url: str) -> None:
        _, port = host_and_port(url)
        stored_count = await look_up_and_announce(
            PUBLIC_NODES, self._folder.dht_nodes, socket.AF_INET, info_hash, port, lambda _: None
        )
        is_stored = stored_count > 0
        self._due_at[info_hash, url] = time.time() + (REPEAT_SECONDS if is_stored else RETRY_SECONDS)
        if self._is_dht_reachable and not is_stored:
            _log.warning(
                "no DHT node responds, so members may not find this tracker after its address has changed"
            )
        self._is_dht_reachable = is_stored
