"""The search for a tracker that has moved: this peer's side of `cluster/node/moves.py` (decision 407).

The tracker calls this peer, and names its new addresses. A peer behind a firewall gets no call, so it asks the peers that
it knows. Either way it asks for the status at these addresses, and believes only a node whose key the trackers have
listed. It then keeps the addresses in that status, not those that it was told.

`LocalSession` (`peer/session/local.py`) runs the search beside the engine, and gives its routes to the piece server.
"""

from __future__ import annotations

import asyncio
import logging
import random
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec
from aiohttp import web

from cluster.api import certificates
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from cluster.client.moves import URLS_MAX, TrackerUrls, call_peer, read_urls, status_of_node
from peer.home.home import HomeCluster, load_cluster
from peer.home.identity import Identity
from peer.tracker.agent import TrackerAgent

log = logging.getLogger("trimaran.peer.trackers")

ASK_SECONDS: Final = 10.0  # between two rounds, while no tracker answers
ASKED_PER_ROUND_MAX: Final = 8
STATUS_SECONDS_MAX: Final = 2.0


class TrackerSearch:
    """For the event loop only."""

    def __init__(
        self, client: TrackerClient, agent: TrackerAgent, identity: Identity, home: Path, ca: Path
    ) -> None:
        self._client = client
        self._agent = agent
        self._identity = identity
        self._home = home
        self._ca = ca

    async def _cluster(self) -> HomeCluster:
        return await asyncio.to_thread(load_cluster, self._home) or HomeCluster(user="", trackers=())

    async def _follow(self, urls: list[str]) -> bool:
        """Take the addresses that a present node names, if one answers at these URLs. Return whether one does."""
        status = await status_of_node(urls, self._ca, (await self._cluster()).node_keys)
        if status is not None:
            log.info("the tracker %s has moved to %s", status.node, ", ".join(status.addresses))
            await self._client.learn(status)
        return status is not None

    # --- asking other peers ---------------------------------------------------------------------

    async def keep_asking(self) -> None:
        while True:
            await asyncio.sleep(ASK_SECONDS * random.uniform(0.7, 1.3))  # noqa: S311 - jitter
            if self._agent.trackers_unreachable and (await self._cluster()).is_in_a_home:
                peers = list(self._agent.cache.last_addresses.items())
                asked = random.sample(peers, min(len(peers), ASKED_PER_ROUND_MAX))
                await asyncio.gather(*(self._ask(*peer) for peer in asked))

    async def _ask(self, peer_id: str, addresses: list[str]) -> None:
        named = await call_peer(self._identity.client_context(), peer_id, addresses) or []
        if new := [url for url in named if url not in self._client.trackers]:
            await self._follow(new)

    # --- routes ---------------------------------------------------------------------------------

    async def show(self, _: web.BaseRequest) -> web.Response:
        """Name the known trackers. The caller's certificate is enough: its token may have expired without them."""
        known = TrackerUrls(self._client.trackers[-URLS_MAX:])
        return web.Response(body=msgspec.json.encode(known), content_type="application/json")

    async def take_news(self, request: web.BaseRequest) -> web.Response:
        """A node names its addresses."""
        caller = certificates.certificate_of(request.get_extra_info("ssl_object"))
        node_keys = (await self._cluster()).node_keys
        if caller is None or certificates.key_fingerprint(caller.public_key()) not in node_keys:
            return web.Response(status=403)
        try:
            urls = await read_urls(request.content, request.content_length)
        except ValueError:
            return web.Response(status=400)
        if not self._knows(urls):
            with suppress(TrackerError):  # another node may answer, and say that the caller was removed
                await self._client.within(STATUS_SECONDS_MAX).status()
        if self._knows(urls) or await self._follow(urls):
            return await self.show(request)
        return web.Response(status=502)

    def _knows(self, urls: list[str]) -> bool:
        return set(urls) <= set(self._client.trackers)
