"""Devices that use three tracker processes, for scenarios that in-memory trackers cannot cover."""

from __future__ import annotations

import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from cluster.api import certificates
from cluster.client.client import TrackerClient
from peer.home.saved_login import load_login
from peer.settings import PeerSettings
from state_machine import commands as c
from testkit.logins import log_in
from testkit.peers.devices import FAST, GROUP, Device
from testkit.trackers.in_memory import PASSWORD
from testkit.trackers.processes import Trackers


class TlsDevices:
    """The devices of one test. The first user owns `GROUP`, and later users are members."""

    def __init__(self, trackers: Trackers, directory: Path, cleanup: AsyncExitStack) -> None:
        self.trackers = trackers
        self.clients: dict[str, TrackerClient] = {}  # by user, for direct requests to the trackers
        self._directory = directory
        self._cleanup = cleanup

    async def add(self, user: str, *, first: str = "n1", **settings: Any) -> Device:
        """Register a member, and start a device that prefers the tracker `first`.

        `settings` are `PeerSettings` fields.
        """
        await self._register(user)
        nodes = sorted(self.trackers.nodes.values(), key=lambda node: node.node_id != first)
        defaults = PeerSettings(
            home=self._directory / user,
            trackers=tuple(node.url for node in nodes),
            ca=self.trackers.ca,
            listen="127.0.0.1:0",
            timings=FAST,
        )
        device = Device(replace(defaults, **settings), user, PASSWORD, user)
        self._cleanup.push_async_callback(device.stop)
        await device.start()
        return device

    async def _register(self, user: str) -> None:
        client = self.trackers.client()
        await client.register(user, PASSWORD)
        client = await log_in(client, user, PASSWORD)
        if owner := next(iter(self.clients.values()), None):
            await client.send(c.RequestJoin(GROUP))
            await owner.send(c.AcceptRequest(GROUP, user))
        else:
            await client.create_group(GROUP)
        self.clients[user] = client

    async def token(self, device: Device, *node_ids: str) -> str:
        """Get a token for `GROUP` with the login in a device's home, from these trackers or from any."""
        client = self.trackers.client(*node_ids).with_login(load_login(device.home))
        return (await client.issue_token(GROUP, device.peer_id)).token

    def client_context(self, device: Device) -> ssl.SSLContext:
        """Return a TLS context that presents the certificate in a device's home."""
        return certificates.peer_client_context(
            self.trackers.ca, device.home / "peer.pem", device.home / "peer.key"
        )


@asynccontextmanager
async def running_tls_devices(directory: Path) -> AsyncIterator[TlsDevices]:
    async with AsyncExitStack() as cleanup:
        trackers = Trackers(directory / "trackers")
        cleanup.push_async_callback(trackers.close)
        await trackers.start()
        yield TlsDevices(trackers, directory, cleanup)
