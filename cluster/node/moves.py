"""The moves of a home's tracker: it follows the addresses of its computer, and tells the peers (decision 407).

`node.py` runs `Moves`, and enters the first address in the membership. The other nodes need no news: this node dials
them, and they know it by its key. `peer/tracker/tracker_search.py` is the side of the peers.
"""

from __future__ import annotations

import asyncio
import logging
import os
import random
import re
from contextlib import suppress
from dataclasses import replace
from typing import Final

from cluster.api.certificates import CertificateError
from cluster.api.durable_files import write_durably
from cluster.api.network.own_addresses import LOOPBACK, own_hosts
from cluster.api.tasks import cancel_and_wait
from cluster.client.moves import TrackerUrls, call_peer
from cluster.node.certificates.renewal import CertificateRenewal
from cluster.node.config import HostPort, NodeConfig, http_address, load_config, render
from cluster.node.errors import ConfigError
from cluster.node.join import NodeAuthority
from cluster.service.service import Service
from state_machine.state.rows import Peer

_log = logging.getLogger("trimaran.moves")

LOOK_SECONDS: Final = 2.0
TELL_SECONDS: Final = 5.0  # between two rounds of calls, for two leases after a move
TELL_AGAIN_SECONDS: Final = 15.0  # later
CALLS_PER_ROUND_MAX: Final = 64


def follows_its_computer(config: NodeConfig) -> bool:
    """Whether the node is a home's tracker, and nobody has given it a host name or tied it to one address."""
    has_no_name = re.fullmatch(r"[\d.]+", http_address(config.http).host) is not None
    return config.folder.owner.exists() and has_no_name and config.http_listen.host == "0.0.0.0"  # noqa: S104


class Moves:
    """`config` has the node's present addresses. `look` once before the node serves, then `keep_following`."""

    def __init__(
        self, config: NodeConfig, service: Service, authority: NodeAuthority, renewal: CertificateRenewal
    ) -> None:
        self.config = config
        self._service = service
        self._authority = authority
        self._renewal = renewal
        self._noted_ms = 0

    async def keep_following(self) -> None:
        telling = asyncio.create_task(self._keep_telling())
        try:
            while True:
                await asyncio.sleep(LOOK_SECONDS)
                if await self.look():
                    await cancel_and_wait(telling)
                    telling = asyncio.create_task(self._keep_telling())
                await asyncio.to_thread(self._note_reached)
        finally:
            await cancel_and_wait(telling)

    async def look(self) -> bool:
        """Take the addresses that the computer has now. Return whether they are new."""
        config, port = self.config, http_address(self.config.http).port
        nodes = [each.info for each in self._service.consensus.status().nodes]
        others = [http_address(node.http).host for node in nodes if node.node_id != config.node_id]
        try:
            hosts = await asyncio.to_thread(own_hosts, others)
            outside = await asyncio.to_thread(config.folder.outside_url)
        except OSError as error:
            _log.warning("the addresses of this computer cannot be read: %s", error)
            return False
        urls = [f"https://{host}:{port}" for host in hosts or [LOOPBACK]]
        urls = list(dict.fromkeys([outside, *urls])) if outside else urls
        if urls == self._service.addresses:
            return False
        _log.info("this node is reached at %s", ", ".join(urls))
        # Without a network the last address stays in the membership, because it may come back.
        if hosts and hosts[0] != http_address(config.http).host:
            self.config = config = _at_host(config, hosts[0])
            self._authority.http = config.http
            await asyncio.to_thread(self._save_host, hosts[0])
        # Browsers and curl look for the host in the certificate.
        await self._renewal.follow(
            replace(config, names=(*config.names, *(http_address(url).host for url in urls)))
        )
        self._service.addresses = urls
        return True

    def _save_host(self, host: str) -> None:
        """Write it to `node.toml`, where the operators' commands look for it."""
        try:
            saved = _at_host(load_config(self.config.data_dir, environment={}), host)
            write_durably(saved.folder.settings, render(saved).encode(), mode=0o600)
        except (ConfigError, OSError) as error:
            _log.warning("the new address cannot be saved: %s", error)

    def _note_reached(self) -> None:
        """Keep the time of the last request of a member, for `trimaran status`."""
        reached_ms, file = self._service.reached_ms, self.config.folder.reached
        if reached_ms != self._noted_ms:
            with suppress(OSError):  # a full disk
                file.touch()
                os.utime(file, (reached_ms / 1000, reached_ms / 1000))
                self.config.folder.new_computer_marker.unlink(missing_ok=True)
                self._noted_ms = reached_ms

    # --- telling the peers ----------------------------------------------------------------------

    async def _keep_telling(self) -> None:
        """Call each peer at its last addresses until it has taken the news, or has found the trackers by itself."""
        service, loop = self._service, asyncio.get_running_loop()
        leases_count_at = loop.time() + 2 * service.settings.lease_seconds  # earlier ones say nothing
        told: set[str] = set()
        while True:
            is_recent, state = loop.time() < leases_count_at, service.machine.state
            due = [
                (peer_id, peer)
                for peer_id, peer in state.peers.items()
                if peer.addresses and peer_id not in told and (is_recent or peer_id not in state.leases)
            ]
            if due and not service.consensus.status().runs_twice:
                called = random.sample(due, min(len(due), CALLS_PER_ROUND_MAX))
                with suppress(CertificateError):  # its file is being replaced, or cannot be read now
                    told.update(await self._tell(called))
            await asyncio.sleep(TELL_SECONDS if is_recent else TELL_AGAIN_SECONDS)

    async def _tell(self, peers: list[tuple[str, Peer]]) -> list[str]:
        """Return the ids of those that have taken the news."""
        tls = await asyncio.to_thread(self._authority.peer_client_context)
        news = TrackerUrls(self._service.addresses)
        answers = await asyncio.gather(
            *(call_peer(tls, peer_id, self._addresses_of(peer), news) for peer_id, peer in peers)
        )
        return [peer_id for (peer_id, _), answer in zip(peers, answers, strict=True) if answer is not None]

    def _addresses_of(self, peer: Peer) -> tuple[str, ...]:
        # A copy of a tracker that is only asleep must not draw its members away: the two would then differ.
        addresses = () if self.config.folder.new_computer_marker.exists() else peer.addresses
        if self._service.claim is None or peer.user != self._service.claim.user:
            return addresses
        # The owner's peer may run on this computer, and then has moved with it.
        return (f"https://{LOOPBACK}:{http_address(peer.addresses[-1]).port}", *addresses)


def _at_host(config: NodeConfig, host: str) -> NodeConfig:
    http = f"https://{host}:{http_address(config.http).port}"
    return replace(config, http=http, raft=HostPort(host, config.raft.port))
