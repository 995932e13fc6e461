"""Roaming for an embedded tracker: detects changes of the device's IP addresses and notifies peers.

After a change, this module updates the node's configuration and certificate, and pushes the new URLs to the
peers, where `TrackerSearch` receives them. The node separately proposes its primary address to the Raft
membership, and `HomeLinks` tells the other nodes.

Only the team's devices are notified, and none while a clone of the node is detected.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
import re
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import islice, zip_longest
from typing import Final

from cluster.api.certificates import CertificateError
from cluster.client.address_updates import TrackerUrls, call_daemon
from cluster.node.certificates.renewal import CertificateRenewal
from cluster.node.config import HostPort, NodeConfig, http_address, load_config, render_node_toml
from cluster.node.errors import ConfigError
from cluster.node.join import NodeAuthority
from cluster.node.links import HomeLinks
from cluster.service.periodic_tasks import sleep_coalesced
from cluster.service.rate_limits import resolve_quota_owner
from cluster.service.service import Service
from state_machine.state.rows import Peer
from state_machine.state.state import State
from trimaran.network.monitor import NetworkMonitor
from trimaran.network.own_addresses import LOOPBACK, local_ip_addresses
from trimaran.system.durable_files import write_durably
from trimaran.tasks import cancel_and_wait

_log = logging.getLogger("trimaran.moves")

POLL_SECONDS: Final = 5.0
NOTIFY_SECONDS: Final = 5.0  # The interval between notification rounds, for two lease periods after a change.
NOTIFY_LATER_SECONDS: Final = 15.0  # The interval after that.
CALLS_PER_ROUND_MAX: Final = 64


def is_roaming(config: NodeConfig) -> bool:
    """Return whether the node is an embedded tracker that advertises an IPv4 address and listens on all.

    A node with a host name or a specific listen address keeps its configured address, unless the name is its external
    address.
    """
    is_ip_address = re.fullmatch(r"[\d.]+", http_address(config.http).host) is not None
    is_embedded = config.folder.owner.exists()
    may_change = is_ip_address or config.folder.external_marker.exists()
    return is_embedded and may_change and config.http_listen.host == "0.0.0.0"  # noqa: S104


@dataclass(eq=False)
class AddressMonitor:
    """Keeps the node's advertised addresses up to date. `config` always has the current addresses.

    Call `refresh_addresses` once before the node starts serving, then run `monitor_addresses` as a task.
    """

    config: NodeConfig
    _service: Service
    _authority: NodeAuthority
    _renewal: CertificateRenewal
    _links: HomeLinks

    def __post_init__(self) -> None:
        self._saved_contact_ms = 0

    async def monitor_addresses(self) -> None:
        """Poll for address changes until cancelled, and restart the notifications after each change."""
        notifier = asyncio.create_task(self._notify_loop())
        network = NetworkMonitor()
        try:
            while True:
                await sleep_coalesced(POLL_SECONDS)
                has_changed = await self.refresh_addresses()
                if network.poll() or has_changed:
                    self._links.reconnect()
                if has_changed:
                    await cancel_and_wait(notifier)
                    notifier = asyncio.create_task(self._notify_loop())
        finally:
            await cancel_and_wait(notifier)

    async def refresh_addresses(self) -> bool:
        """Read the device's addresses and adopt them. Return whether they changed.

        There are two results. `service.addresses` gets all URLs, for the status and for the peers. `config`
        and `node.toml` get only the primary address, which goes into the Raft membership. That is a local one, unless
        the node has joined under its external address.
        """
        config, port = self.config, self.config.http_listen.port
        nodes = [member.info for member in self._service.consensus.status().nodes]
        others = [http_address(node.http).host for node in nodes if node.node_id != config.node_id]

        is_alone = self._is_owner_alone()

        def read() -> tuple[list[str], str | None, bool, str, list[str]]:
            self._save_last_contact(is_alone=is_alone)
            # Addresses with a route to the other nodes come first, so `hosts[0]` is the primary address. The external
            # URL is that of the router's port mapping, and "" or None if there is no mapping.
            folder = config.folder
            return (
                local_ip_addresses(others),
                folder.external_url(),
                folder.external_marker.exists(),
                folder.handover(),
                folder.hints(),
            )

        try:
            # Each call of a thread wakes the process several times, so one call does all file work of a poll.
            hosts, external_url, is_external, self._authority.handover, hints = await asyncio.to_thread(read)
        except OSError as error:
            _log.warning("cannot read this device's addresses: %s", error)
            return False
        self._links.set_hints(hints)
        urls = [f"https://{host}:{port}" for host in hosts or [LOOPBACK]]
        # Without a network, keep the last address in the membership, because the address may come back.
        primary_url = urls[0] if hosts else config.http
        if is_external and external_url:
            primary_url = external_url
        urls = list(dict.fromkeys([external_url, *urls])) if external_url else urls
        if urls == self._service.addresses:
            return False
        _log.info("this node is reachable at %s", ", ".join(urls))
        if primary_url != config.http:
            self.config = config = _at_url(config, primary_url)
            await asyncio.to_thread(self._save_url, primary_url)
        # Reissue the certificate for all of the addresses, because browsers and curl check the host name. The
        # extra names stay out of `self.config`, so that old addresses do not accumulate.
        await self._renewal.reconfigure(
            replace(config, names=(*config.names, *(http_address(url).host for url in urls)))
        )
        self._service.addresses = urls
        return True

    def _save_url(self, url: str) -> None:
        """Save the new address in `node.toml`, where operator commands read the node's address."""
        try:
            saved = _at_url(load_config(self.config.data_dir), url)
            write_durably(saved.folder.settings, render_node_toml(saved).encode(), mode=0o600)
        except (ConfigError, OSError) as error:
            _log.warning("the new address cannot be saved: %s", error)

    def _is_owner_alone(self) -> bool:
        """Return whether the team is known to have no device of a user other than this node's owner."""
        service = self._service
        if service.claim is None or service.unready_reason():
            return False
        team, owner = service.team(), service.claim.user
        return not any(
            peer.user != owner and team.has_device(peer_id) for peer_id, peer in service.state.peers.items()
        )

    def _save_last_contact(self, *, is_alone: bool) -> None:
        """Record when a user other than the owner last sent a request, and this node's URL then, for `trimaran status`."""
        reached_ms, file = self._service.reached_ms, self.config.folder.last_contact_file
        with suppress(OSError):  # If the disk is full, the next poll retries.
            if is_alone:
                file.unlink(missing_ok=True)  # Nobody is missing, so the silence is no fault.
            elif reached_ms != self._saved_contact_ms:
                file.write_text(next(iter(self._service.addresses), ""), encoding="utf-8")
                os.utime(file, (reached_ms / 1000, reached_ms / 1000))
                # The marker says that this data folder came from another device, and suppresses notifications
                # (see `_addresses_of`). Another user has now found the tracker here, so they may resume.
                self.config.folder.new_device_marker.unlink(missing_ok=True)
                self._saved_contact_ms = reached_ms

    async def _notify_loop(self) -> None:
        """Notify each peer at its last known addresses, until it acknowledges or finds a tracker on its own."""
        service, loop = self._service, asyncio.get_running_loop()
        # A lease shows that a peer has found a tracker, but only once the leases from before the change have
        # expired.
        old_leases_expired_at = loop.time() + 2 * service.settings.lease_seconds
        notified: set[str] = set()
        while True:
            is_recent = loop.time() < old_leases_expired_at
            state, team = service.state, service.team()
            due = [
                (peer_id, peer)
                for peer_id, peer in state.peers.items()
                if peer.addresses and peer_id not in notified and (is_recent or peer_id not in state.leases)
            ]
            due = [(peer_id, peer) for peer_id, peer in due if team.has_device(peer_id)]
            if due and not service.consensus.status().has_clone:
                # The certificate is being replaced or is temporarily unreadable.
                with suppress(CertificateError):
                    notified.update(await self._notify(fair_sample(state, due)))
            await asyncio.sleep(NOTIFY_SECONDS if is_recent else NOTIFY_LATER_SECONDS)

    async def _notify(self, peers: list[tuple[str, Peer]]) -> list[str]:
        """Send the current addresses to `peers`. Return the ids of the peers that acknowledged."""
        tls = await asyncio.to_thread(self._authority.peer_client_context)
        update = TrackerUrls(self._service.addresses, self._authority.handover)
        acknowledged: list[str] = []

        async def notify(peer_id: str, peer: Peer) -> None:
            try:
                if await call_daemon(tls, peer_id, self._addresses_of(peer), update) is not None:
                    acknowledged.append(peer_id)
            except Exception:  # One peer's response must not end the notifications of the others.
                _log.exception("notifying peer %s failed", peer_id)

        await asyncio.gather(*(notify(peer_id, peer) for peer_id, peer in peers))
        return acknowledged

    def _addresses_of(self, peer: Peer) -> tuple[str, ...]:
        """Return the addresses at which to notify a peer, if any. `peer.addresses` must not be empty."""
        # A tracker that was copied from another device must not attract the peers. The original may only be
        # asleep, and the two would diverge.
        is_from_another_device = self.config.folder.new_device_marker.exists()
        addresses = () if is_from_another_device else peer.addresses
        claim = self._service.claim
        is_owners_peer = claim is not None and peer.user == claim.user
        if not is_owners_peer:
            return addresses
        # The owner's peer may run on this device, in which case its old addresses are stale too. So try
        # loopback first, even for a copied tracker.
        peer_port = http_address(peer.addresses[-1]).port
        return (f"https://{LOOPBACK}:{peer_port}", *addresses)


def in_turns(state: State, peers: list[tuple[str, Peer]], count_max: int) -> list[tuple[str, Peer]]:
    """Return the first peers of each quota owner in turn, so that fake devices displace only their owner's."""
    by_owner: defaultdict[str, list[tuple[str, Peer]]] = defaultdict(list)
    owners = {user: resolve_quota_owner(state, user) for user in {peer.user for _, peer in peers}}
    for peer_id, peer in peers:
        by_owner[owners[peer.user]].append((peer_id, peer))
    ordered = (item for turn in zip_longest(*by_owner.values()) for item in turn if item is not None)
    return list(islice(ordered, count_max))


def fair_sample(state: State, peers: list[tuple[str, Peer]]) -> list[tuple[str, Peer]]:
    """Choose the peers of one round of notifications."""
    return in_turns(state, random.sample(peers, len(peers)), CALLS_PER_ROUND_MAX)


def _at_url(config: NodeConfig, url: str) -> NodeConfig:
    return replace(config, http=url, raft=HostPort(http_address(url).host, config.raft.port))
