"""Runs the real tracker HTTP service on loopback over an in-memory consensus, with helpers for common requests."""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Mapping
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path
from typing import Any, Literal

import aiohttp
import msgspec
import orjson
from aiohttp import web

from cluster.api.logins import Login, hash_access_key
from cluster.client.idempotency import new_idempotency_key
from cluster.http.server import CLOSE_SECONDS, TrackerServer
from cluster.node.join import NodeAuthority
from cluster.service.service import Service
from cluster.service.settings import ServiceSettings
from state_machine import codec
from state_machine.cluster_version import CLUSTER_VERSION_MAX
from state_machine.commands import BeginTimeline, ClaimTracker
from state_machine.machine import StateMachine
from state_machine.recovery import begin_new_cluster
from testkit.logins import make_login, peer_key
from testkit.network.ports import free_ports, release_port
from testkit.tls import login_tls, node_folder, operator_tls, tracker_tls
from testkit.trackers.memory_consensus import MemoryCluster, MemoryConsensus
from testkit.waiting import until

PASSWORD = "correct horse battery"
_OPERATOR_PATHS = ("/v1/cluster/", "/v1/policy", "/metrics")


def manifest_id(name: str) -> str:
    return sha256(name.encode()).hexdigest()


def file_body(name: str = "a", **changes: Any) -> dict[str, Any]:
    """Return a valid request body for publishing a file, with `changes` applied."""
    return {
        "kind": "file",
        "size_bytes": 100_000,
        "pieces": 2,
        "piece_bytes": 65_536,
        "manifest_id": manifest_id(name),
    } | changes


@dataclass(frozen=True, slots=True)
class Reply:
    status: int
    headers: Mapping[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        return orjson.loads(self.body)

    @property
    def code(self) -> str:
        """The error code of a problem document, or "" for a successful response."""
        return str(self.json.get("code", "")) if self.status >= 400 else ""


@dataclass
class Node:
    consensus: MemoryConsensus
    machine: StateMachine
    service: Service
    runner: web.AppRunner | web.ServerRunner
    port: int

    @property
    def url(self) -> str:
        return f"https://127.0.0.1:{self.port}"

    async def listen(self) -> None:
        await web.TCPSite(self.runner, "127.0.0.1", self.port, ssl_context=tracker_tls()).start()

    async def connect(
        self, login: Login | None = None, **options: Any
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Open a TLS connection for raw requests. `options` are those of `asyncio.open_connection`."""
        return await asyncio.open_connection("127.0.0.1", self.port, ssl=login_tls(login), **options)


@dataclass
class Trackers:
    """An in-memory cluster and an HTTP client for it. `trackers[0]` is the initial leader."""

    http: aiohttp.ClientSession
    cluster: MemoryCluster = field(default_factory=MemoryCluster)
    nodes: list[Node] = field(default_factory=list)

    def __getitem__(self, number: int) -> Node:
        return self.nodes[number]

    async def call(
        self,
        method: str,
        path: str,
        *,
        body: Any = None,
        data: bytes | None = None,
        login: Login | None = None,
        key: str | None = None,
        node: int = 0,
        headers: Mapping[str, str] | None = None,
        is_anonymous: bool = False,
    ) -> Reply:
        """Send a request to one node.

        Without a login, a request to an operator's route comes from an operator, unless it `is_anonymous`.
        Writes get a fresh idempotency key unless `key` is given; `key=""` sends none.
        """
        request_headers = dict(headers or {})
        is_operator = login is None and not is_anonymous and path.startswith(_OPERATOR_PATHS)
        tls = operator_tls() if is_operator else login_tls(login)
        if key is None and method != "GET":
            key = new_idempotency_key()
        if key:
            request_headers["Idempotency-Key"] = key
        if body is not None:
            data = orjson.dumps(body)
        if data is not None:
            request_headers.setdefault("Content-Type", "application/json")
        async with self.http.request(
            method,
            self.nodes[node].url + path,
            data=data,
            headers=request_headers,
            ssl=tls,
            allow_redirects=False,
        ) as response:
            return Reply(response.status, response.headers, await response.read())

    def snapshot(self) -> bytes:
        return b"".join(self.nodes[0].machine.freeze().slices())

    def restore(self, snapshot: bytes) -> None:
        """Reset all nodes to the initial state of a new cluster that was restored from `snapshot`."""
        now_ms = self.nodes[0].service.wall_ms()
        for node in self.nodes:
            loader = node.machine.loader()
            loader.feed(snapshot)
            loader.finish()
            keys = list(node.machine.state.signing_keys.items())
            begin_new_cluster(node.machine.state, node.consensus.node_id, now_ms=now_ms, tokens_end_ms=now_ms)
            # Unlike in a real restore, the same nodes keep running, so they keep their signing keys.
            for key_id, key in keys:
                node.machine.state.signing_keys.put(key_id, key)
            node.service.on_snapshot_restored()

    def roll_back(self, snapshot: bytes, *, home_of: str = "") -> None:
        """Reset all nodes as if they had restarted with the data directories that they had at `snapshot`.

        With `home_of`, they run in that user's home from now on, which closes the registration.
        """
        start = codec.encode(BeginTimeline(1 + secrets.randbits(62), self.nodes[0].service.wall_ms()))
        for node in self.nodes:
            loader = node.machine.loader()
            loader.feed(snapshot)
            loader.finish()
            node.machine.apply([start])
            if home_of:
                node.service.claim = ClaimTracker(node.consensus.node_id, home_of, False, None)

    async def user(self, name: str, *, node: int = 0) -> Login:
        """Register a user, and log in as the peer `peer_id(name)`."""
        reply = await self.call("POST", "/v1/users", body={"user": name, "password": PASSWORD}, node=node)
        assert reply.status == 200, reply.body
        return await self.login(name, device=name, node=node)

    async def login(self, name: str, password: str = PASSWORD, *, device: str = "", node: int = 0) -> Login:
        """Log in as the peer `peer_id(device)`, or as a new peer."""
        login = make_login(peer_key(device) if device else None)
        body = {"user": name, "password": password}
        reply = await self.call("POST", "/v1/logins", body=body, login=login, node=node)
        assert reply.status == 200, reply.body
        return login

    async def group(self, name: str, owner: Login, members: Mapping[str, Login] | None = None) -> None:
        """Create a group. `owner` is the owner's login, and `members` maps the users who join to their logins."""
        assert (await self.call("POST", "/v1/groups", body={"name": name}, login=owner)).status == 200
        for user, login in (members or {}).items():
            reply = await self.call("POST", f"/v1/groups/{name}/join-requests", login=login)
            assert reply.status == 200, reply.body
            await self.member(name, user, "accept", owner)

    async def member(self, group: str, user: str, change: Literal["accept", "promote"], login: Login) -> None:
        suffix, body = ("", {}) if change == "accept" else ("/role", {"role": "admin"})
        reply = await self.call("PUT", f"/v1/groups/{group}/members/{user}{suffix}", body=body, login=login)
        assert reply.status == 200, reply.body

    async def access_key(
        self, group: str, admin: Login, secret: str, *, valid_seconds: int | None = None, **changes: Any
    ) -> None:
        body = {
            "grant": {"type": "key", "group": group, "name": "ci"} | changes,
            "secret_hash": hash_access_key(secret),
            "valid_seconds": valid_seconds,
        }
        reply = await self.call("POST", "/v1/invites", body=body, login=admin)
        assert reply.status == 200, reply.body

    async def login_with_key(self, group: str, secret: str, device: str) -> Login:
        """Log in with an access key as the peer `peer_id(device)`."""
        login = make_login(peer_key(device), name=device, access_key=(group, secret))
        reply = await self.call("GET", "/v1/logins/current", login=login)
        assert reply.status == 200, reply.body
        return login

    async def announce(self, peer: str, login: Login, *, node: int = 0, **changes: Any) -> Reply:
        body = {"addresses": ["https://127.0.0.1:9000"], "updates": []} | changes
        path = f"/v1/peers/{peer}/announce"
        return await self.call("POST", path, body=body, login=login, key="", node=node)


async def start_node(
    trackers: Trackers, node_id: str, folder: Path, *, changes: Mapping[str, Any], **parts: Any
) -> Node:
    settings = ServiceSettings(cluster_id="test", data_dir=folder / node_id)
    settings = msgspec.structs.replace(settings, **{**QUICK, **changes})
    machine = StateMachine()
    consensus = trackers.cluster.add(node_id, machine)
    parts.setdefault("authority", NodeAuthority(node_folder(), cluster_id="test", consensus=consensus))
    service = Service(consensus, machine, settings, **parts)
    machine.subscribe(service.hub.publish, service.on_snapshot_restored)
    await consensus.start()
    await service.start()
    # An ephemeral port could be taken by another test's connection while `unreachable` has closed it.
    (port,) = free_ports(1)
    runner = web.ServerRunner(TrackerServer(service), shutdown_timeout=CLOSE_SECONDS)
    node = Node(consensus, machine, service, runner, port)
    await node.runner.setup()
    _abort_late_connections(node.runner)
    await node.listen()
    trackers.nodes.append(node)
    return node


def _abort_late_connections(runner: web.AppRunner | web.ServerRunner) -> None:
    """Close each connection whose handshake ends after the listener has closed, or it would outlast an outage."""
    server: Any = runner.server
    connection_made = server.connection_made

    def check_listener(handler: web.RequestHandler, transport: asyncio.Transport) -> None:
        connection_made(handler, transport)
        if not runner.sites:
            transport.abort()

    server.connection_made = check_listener


QUICK: dict[str, Any] = {
    # Tests hash many passwords, so use the cheapest parameters that Argon2 accepts.
    "hash_memory_kib": 8,
    "hash_passes": 1,
    "propose_seconds": 2.0,
    "read_seconds": 0.5,
    "relay_connections_max": 0,  # The listener of these nodes does not hand connections to the relay.
}


async def stop_node(node: Node) -> None:
    await node.service.stop()
    if isinstance(node.runner.server, TrackerServer):
        await node.runner.server.stop_listening()
    await node.runner.cleanup()
    await node.consensus.stop()


@contextlib.asynccontextmanager
async def running(
    folder: Path, nodes: int = 1, *, changes: Mapping[str, Any] | None = None, **parts: Any
) -> AsyncIterator[Trackers]:
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http:
        trackers = Trackers(http)
        try:
            for number in range(1, nodes + 1):
                await start_node(trackers, f"n{number}", folder, changes=changes or {}, **parts)
            await until(lambda: all(node.service.keys.ready for node in trackers.nodes))
            # The leader would otherwise do this in the middle of a test that counts revisions.
            if trackers[0].machine.cluster_version < CLUSTER_VERSION_MAX:
                await trackers[0].service._cluster_version_round()
            yield trackers
        finally:
            for node in trackers.nodes:
                await stop_node(node)
                release_port(node.port)


async def unreachable(trackers: Trackers) -> None:
    """Close all connections to the trackers and stop accepting new ones. The trackers keep running."""
    for node in trackers.nodes:
        for site in list(node.runner.sites):
            await site.stop()
        assert node.runner.server is not None
        for connection in node.runner.server.connections:
            if connection.transport is not None:
                connection.transport.abort()


async def reachable(trackers: Trackers) -> None:
    """Undo `unreachable`."""
    for node in trackers.nodes:
        await node.listen()
