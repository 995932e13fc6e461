"""Lets the daemons in one network find an embedded tracker after its address has changed; see `TrackerSearch`."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

from cluster.consensus import Consensus
from cluster.node.config import NodeConfig
from cluster.service.periodic_tasks import sleep_coalesced
from trimaran.network.lan import answer_queries
from trimaran.network.own_addresses import local_ip_addresses
from trimaran.tasks import cancel_and_wait

POLL_SECONDS: Final = 3.0


@dataclass(eq=False)
class LanDiscovery:
    """Answers the queries for this node."""

    _config: NodeConfig
    _consensus: Consensus
    _own_keys: Callable[
        [], list[str]
    ]  # Returns the key fingerprints under which members may look for this node.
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
        finally:
            await cancel_and_wait(responder)

    def _may_be_clone(self) -> bool:
        return self._consensus.status().has_clone or self._config.folder.new_device_marker.exists()
