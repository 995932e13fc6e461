"""Runs trackers as real processes, each with its own data directory."""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from cluster.api.types import StatusResponse
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from cluster.node.config import NodeConfig, parse_config
from cluster.node.init import create_cluster
from testkit.network.ports import free_ports
from testkit.processes import Process
from testkit.waiting import until

PROGRAM = ("-m", "cluster.node.node")
READY_SECONDS = 30.0
POLL_SECONDS = 0.1  # Each poll is a TLS handshake, which costs both sides several milliseconds.


class Tracker:
    """One tracker process. `program` holds the Python arguments, to which the data directory is appended."""

    def __init__(
        self, config: NodeConfig, *, program: Sequence[str] = PROGRAM, prefix: Sequence[str] = ()
    ) -> None:
        self.config = config
        self.node_id, self.folder = config.node_id, config.data_dir
        self.log = self.folder.with_suffix(".log")
        self.process: Process | None = None
        self.program, self._prefix = program, prefix

    @property
    def url(self) -> str:
        return self.config.http

    @property
    def is_alive(self) -> bool:
        return self.process is not None and self.process.is_alive

    @property
    def is_serving(self) -> bool:
        """Whether the tracker has printed its startup message since it was last started."""
        return self.process is not None and '"data_dir"' in self.process.output()

    def start(self, environment: Mapping[str, str] | None = None) -> None:
        """Start the process, without waiting until it serves."""
        if not self.is_alive:
            command = [sys.executable, *self.program, str(self.folder)]
            self.process = Process(command, self.log, environment=environment, prefix=self._prefix)

    def kill(self) -> bool:
        """Kill the process with SIGKILL, and return whether it was running."""
        was_alive = self.is_alive
        if self.process is not None:
            self.process.kill()
        return was_alive


def create_trackers(folder: Path, settings: Sequence[Mapping[str, Any]]) -> list[NodeConfig]:
    """Create the data directories of a new cluster in `folder`. `settings` holds each node's `tracker init` flags."""
    configs = [parse_config(folder / flags["node_id"], flags=flags, environment={}) for flags in settings]
    return create_cluster(configs)


class Trackers:
    """A cluster of tracker processes, named n1, n2 and so on, that listen on one address of this machine."""

    def __init__(
        self,
        folder: Path,
        nodes: int = 3,
        *,
        host: str = "127.0.0.1",
        prefix: Sequence[str] = (),
    ) -> None:
        self.folder = folder
        ports = free_ports(2 * nodes)
        settings = [
            {
                "node_id": f"n{number + 1}",
                "http": f"{host}:{ports[2 * number]}",
                "raft": f"{host}:{ports[2 * number + 1]}",
            }
            for number in range(nodes)
        ]
        self.nodes = {
            config.node_id: Tracker(config, prefix=prefix) for config in create_trackers(folder, settings)
        }
        self._operator = next(iter(self.nodes.values())).config.folder
        self._clients: list[TrackerClient] = []

    @property
    def ca(self) -> Path:
        return self._operator.ca

    @property
    def urls(self) -> list[str]:
        return [node.url for node in self.nodes.values()]

    def client(self, *node_ids: str, operator: bool = False) -> TrackerClient:
        """Return a client for the given nodes, or for all nodes. `close` closes the client."""
        client = TrackerClient(
            [self.nodes[node_id].url for node_id in node_ids or self.nodes],
            ca=self.ca,
            client_certificate=(self._operator.operator, self._operator.operator_key) if operator else None,
        )
        self._clients.append(client)
        return client

    async def start(self, *node_ids: str) -> None:
        """Start these trackers, or all, and wait until each is ready."""
        for node_id in node_ids or self.nodes:
            self.nodes[node_id].start()
        await asyncio.gather(*(self.until_ready(node_id) for node_id in node_ids or self.nodes))

    async def status(self, node_id: str) -> StatusResponse | None:
        """Return a node's status, or None if the node does not respond within two seconds."""
        url = self.nodes[node_id].url
        async with TrackerClient([url], ca=self.ca) as client:
            with suppress(TrackerError):
                return await client.with_timeout(2.0).status(at=url)
        return None

    async def until_ready(self, node_id: str, seconds: float = READY_SECONDS) -> None:
        node = self.nodes[node_id]

        async def is_ready() -> bool:
            assert node.is_alive, node.log.read_text()[-2000:]
            status = await self.status(node_id)
            return status is not None and status.ready

        await until(is_ready, seconds, f"{node_id} is ready", poll_seconds=POLL_SECONDS)

    async def leader(self) -> str:
        """Wait until a majority of the nodes agrees on a leader, and return the leader's id."""
        found = ""

        async def agreed() -> bool:
            nonlocal found
            votes = []
            for node_id in self.nodes:
                status = await self.status(node_id)
                if status and status.quorum:
                    votes.append(status.leader)
            found = next((vote for vote in votes if vote and votes.count(vote) * 2 > len(self.nodes)), "")
            return bool(found)

        await until(agreed, READY_SECONDS, "a leader", poll_seconds=POLL_SECONDS)
        return found

    def kill(self, *node_ids: str) -> None:
        """Kill the given nodes, or all nodes, simultaneously with SIGKILL."""
        chosen = [self.nodes[node_id] for node_id in node_ids or self.nodes]
        for node in chosen:
            if node.process is not None:
                node.process.send(signal.SIGKILL)
        for node in chosen:
            node.kill()

    async def terminate(self, node_id: str) -> int:
        """Stop a tracker with SIGTERM, and return its exit code."""
        process = self.nodes[node_id].process
        assert process is not None
        return await asyncio.to_thread(process.stop, READY_SECONDS)

    async def close(self) -> None:
        for client in self._clients:
            await client.close()
        self.kill()
