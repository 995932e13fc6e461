"""Lets the embedded trackers in one network find each other after all of their addresses have changed."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from cluster.consensus import Consensus
from cluster.node.config import NodeConfig
from cluster.service.periodic_tasks import sleep_coalesced
from trimaran.network.lan import answer_queries, find_nodes
from trimaran.network.own_addresses import local_ip_addresses
from trimaran.tasks import cancel_and_wait

POLL_SECONDS: Final = 3.0
TRIAL_SECONDS: Final = 5.0  # How long Raft dials a discovered address instead of the one in the membership.


@dataclass(eq=False)
class LanDiscovery:
    """Answers the queries for this node, and searches for the others while there is no quorum."""

    _config: NodeConfig
    _consensus: Consensus
    _own_keys: Callable[
        [], list[str]
    ]  # Returns the key fingerprints under which members may look for this node.
    _redirect: Callable[[str, str | None], None]  # See `RaftNode.redirect`.
    _urls: Callable[[], Sequence[str]]  # Returns this node's URLs, which `AddressMonitor` keeps up to date.

    async def run(self) -> None:
        responder: asyncio.Task[None] | None = None
        published = None
        urls: Sequence[str] | None = None
        own_hosts: list[str] = []
        try:
            while True:
                if urls != self._urls():  # Reading the addresses in each round would wake a thread.
                    urls = self._urls()
                    own_hosts = await asyncio.to_thread(local_ip_addresses)
                hosts = [] if self._may_be_clone() else own_hosts
                if published != (self._own_keys(), hosts) or (responder and responder.done()):
                    await cancel_and_wait(responder)
                    published = self._own_keys(), hosts
                    if hosts:
                        responder = asyncio.create_task(
                            answer_queries(*published, self._config.http_listen.port)
                        )
                await sleep_coalesced(POLL_SECONDS)
                if hosts and not self._consensus.status().quorum:
                    await self._search()
        finally:
            await cancel_and_wait(responder)

    def _may_be_clone(self) -> bool:
        return self._consensus.status().has_clone or self._config.folder.new_device_marker.exists()

    async def _search(self) -> None:
        """Dial the discovered addresses for a while. Once there is a quorum, each node proposes its own address."""
        missing = {
            node.info.key_fingerprint: node.info
            for node in self._consensus.status().nodes
            if not node.reachable
        }
        if not missing:
            return
        for key, hosts in (await find_nodes(missing)).items():
            if hosts:
                host = random.choice(hosts)  # noqa: S311 - each gets a turn eventually
                self._redirect(missing[key].node_id, f"{host}:{missing[key].raft.rpartition(':')[2]}")
        await asyncio.sleep(TRIAL_SECONDS)
        # A forged response must not keep this node from the real address.
        for node in missing.values():
            self._redirect(node.node_id, None)
