"""Finds an embedded tracker again after its IP address has changed.

Addresses from the tracker, from other peers or from the local network are only hints; see docs/decisions/relay-and-roaming.md.

The peer accepts an address only from a node whose key it already knows, or from the successor to which such a
node has handed over.
"""

from __future__ import annotations

import asyncio
import logging
import random
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import msgspec
from aiohttp import web

from cluster.api import certificates
from cluster.client.address_updates import (
    URLS_MAX,
    TrackerUrls,
    call_daemon,
    fetch_node_status,
    read_urls,
)
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from peer.home.home import HomeCluster, load_cluster
from peer.home.identity import Identity
from peer.tracker.agent import TrackerAgent
from trimaran.network.lan import find_nodes

log = logging.getLogger("trimaran.peer.trackers")

ASK_SECONDS: Final = 10.0  # The interval between rounds of asking peers during an outage.
ASKED_PER_ROUND_MAX: Final = 8
STATUS_SECONDS_MAX: Final = 2.0


@dataclass(eq=False)
class TrackerSearch:
    """Asks peers for tracker addresses, and answers their requests. Use only from the event loop."""

    _client: TrackerClient
    _agent: TrackerAgent
    _identity: Identity
    _home: Path
    _ca: Path
    _searches_lan: bool

    async def _cluster(self) -> HomeCluster:
        return await asyncio.to_thread(load_cluster, self._home) or HomeCluster(user="", trackers=())

    def _is_successor(self, cluster: HomeCluster, key: str, handover: str) -> bool:
        # The signature outlives an abandoned take-over, so a reachable tracker overrides it.
        return self._agent.trackers_unreachable and cluster.is_successor(key, handover)

    async def _verify_and_adopt(self, urls: list[str]) -> bool:
        """Adopt the addresses that a known node at one of `urls` reports. Return whether one responded."""
        cluster = await self._cluster()
        status = await fetch_node_status(
            urls, self._ca, cluster.node_keys, partial(self._is_successor, cluster)
        )
        if status is not None:
            log.info("found the tracker %s at %s", status.node, ", ".join(status.addresses))
            await self._client.update_from_status(status)
        return status is not None

    async def run(self) -> None:
        """While the trackers are unreachable, periodically ask a random sample of cached peers, and the local network."""
        while True:
            await asyncio.sleep(ASK_SECONDS * random.uniform(0.7, 1.3))  # noqa: S311 - jitter
            if self._agent.trackers_unreachable and (await self._cluster()).is_in_a_home:
                peers = list(
                    {peer.peer_id: peer.addresses for _, peer in self._agent.cache.group_peers()}.items()
                )
                asked = random.sample(peers, min(len(peers), ASKED_PER_ROUND_MAX))
                await asyncio.gather(self._search_lan(), *(self._ask(*peer) for peer in asked))

    async def _search_lan(self) -> None:
        if not self._searches_lan:
            return
        found = await find_nodes((await self._cluster()).node_keys)
        ports = {urlsplit(url).port or 443 for url in self._client.trackers}
        await self._try_new(
            [f"https://{host}:{port}" for hosts in found.values() for host in hosts for port in ports]
        )

    async def _ask(self, peer_id: str, addresses: list[str]) -> None:
        await self._try_new(await call_daemon(self._identity.client_context(), peer_id, addresses) or [])

    async def _try_new(self, urls: list[str]) -> None:
        if new := [url for url in urls if url not in self._client.trackers]:
            await self._verify_and_adopt(new)

    async def handle_get(self, _: web.BaseRequest) -> web.Response:
        """Handle GET: return the known tracker URLs.

        A peer certificate is enough, because the caller's token may have expired during the outage.
        """
        known = TrackerUrls(self._client.trackers[-URLS_MAX:])
        return web.Response(body=msgspec.json.encode(known), content_type="application/json")

    async def receive_addresses(self, request: web.BaseRequest) -> web.Response:
        """Handle PUT: a node reports its new addresses. Responds 502 if they cannot be verified."""
        caller = certificates.remote_certificate(request.get_extra_info("ssl_object"))
        if caller is None or certificates.identity_in_certificate(caller, certificates.NODE_URI) is None:
            return web.Response(status=403)
        try:
            update = await read_urls(request.content, request.content_length)
        except ValueError:
            return web.Response(status=400)
        key, cluster = certificates.key_fingerprint(caller.public_key()), await self._cluster()
        if key not in cluster.node_keys and not self._is_successor(cluster, key, update.handover):
            return web.Response(status=403)
        urls = update.trackers
        if not self._knows(urls):
            # Ask the known trackers first, because they may report that the caller has been removed.
            with suppress(TrackerError):
                await self._client.with_timeout(STATUS_SECONDS_MAX).status()
        if self._knows(urls) or await self._verify_and_adopt(urls):
            return await self.handle_get(request)
        return web.Response(status=502)

    def _knows(self, urls: list[str]) -> bool:
        return set(urls) <= set(self._client.trackers)
