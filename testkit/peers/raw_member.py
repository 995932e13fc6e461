"""A member that sends raw requests to trackers and peers, bypassing all checks in the client and the daemon."""

from __future__ import annotations

import ssl
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote

import msgspec

from cluster.api.logins import Login
from cluster.client.client import TrackerClient
from peer.swarm.messages import ListsBody
from testkit.logins import peer_key_of, peer_of
from testkit.peers.devices import GROUP, Device, Devices
from testkit.peers.piece_requester import WHOLE_PIECE, chunks_in
from testkit.tls import ca_file, peer_client_tls
from testkit.trackers.in_memory import Reply
from trimaran.reports import SharedFile

_BODIES: Final = {"manifest": None, "lists": msgspec.msgpack.encode(ListsBody([0, 1]))}


@dataclass(frozen=True)
class RawMember:
    """`token` is for one group, and is never renewed. A `resource` is "manifest", "lists" or "pieces/INDEX"."""

    devices: Devices
    trackers: TrackerClient
    login: Login
    peer_id: str
    token: str
    tls: ssl.SSLContext  # For connections to peers.

    async def request(
        self, device: Device, manifest_id: str, resource: str, body: bytes | None = None
    ) -> tuple[int, bytes]:
        """Ask a device for a part of a version. Return the HTTP status and the body."""
        url = f"https://{device.address}/v2/swarms/{manifest_id}/{resource}"
        headers = {"Authorization": f"Bearer {self.token}", "Connection": "close"}
        body = body or _BODIES.get(resource, WHOLE_PIECE)
        http = self.devices.trackers.http
        async with http.request(
            "POST" if body else "GET", url, data=body, headers=headers, ssl=self.tls, auto_decompress=False
        ) as response:
            return response.status, await response.read()

    async def is_served(self, device: Device, manifest_id: str, resource: str = "pieces/0") -> bool:
        """Return whether a device sends the manifest, a chunk list of the first two files, or any chunk of a piece."""
        status, body = await self.request(device, manifest_id, resource)
        assert status in (200, 401, 403, 404), body
        if status != 200 or resource == "manifest":
            return status == 200
        return any(msgspec.msgpack.decode(body)) if resource == "lists" else bool(chunks_in(body))

    async def publish(self, name: str, file: SharedFile) -> Reply:
        """Publish the entry of an existing version under a name in `GROUP`, without having its content."""
        fields = ("kind", "size_bytes", "pieces", "piece_bytes", "manifest_id")
        body = {"replace": True} | {field: getattr(file, field) for field in fields}
        path = f"/v1/groups/{GROUP}/files/{quote(name)}"
        return await self.devices.trackers.call("PUT", path, body=body, login=self.login)


async def raw_member(devices: Devices, user: str, group: str = GROUP) -> RawMember:
    """Sign in as an existing member of a group, with a peer id of its own."""
    login = await devices.trackers.login(user)
    peer_id = peer_of(login)
    client = TrackerClient([devices.trackers[0].url], ca=ca_file(), login=login)
    trackers = await devices.cleanup.enter_async_context(client)
    token = (await trackers.issue_token(group, peer_id)).token
    return RawMember(devices, trackers, login, peer_id, token, peer_client_tls(peer_key_of(login)))
