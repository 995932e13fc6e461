"""Passes a connection of the relay on to the node that has its target peer, or that has issued its ticket.

No node records where the others' peers are. It asks all of them at once, on their HTTP ports:

1. It sends `TRIMARAN-FIND KEY`, where the key is a peer id or a ticket.
2. The node that has the key answers with a nonce, which ends in a tag of its id. The others close the connection.
3. It sends the client's address, signed together with the nonce, the key and that node's id, and then the client's bytes.

The signature is needed because the target peer may dial that address. The tag is needed because a node may have an
address that another has had, and then also gets the query that is meant for the other.
"""

from __future__ import annotations

import asyncio
import re
import secrets
import socket
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from typing import Final

from cluster.api import types as t
from cluster.api.signatures import signer_of
from cluster.consensus import Consensus, NodeInfo
from cluster.service.authority import Authority
from cluster.service.links import Links
from trimaran.network.addresses import host_and_port
from trimaran.network.dialing import closed_on_error, open_directly, race, receive_exactly
from trimaran.network.resolver import CachingResolver

QUERY: Final = re.compile(rb"TRIMARAN-FIND ([0-9a-z]{32,52})\n")
_NONCE_BYTES: Final = 16  # Including the tag.
_TAG_BYTES: Final = 4
_HEADER_BYTES: Final = 320  # The signed address is padded with spaces to this length.


@dataclass(eq=False)
class Forwarding:
    """Both sides of the protocol. The methods raise `OSError`, and their callers must set a timeout."""

    _consensus: Consensus
    _authority: Authority
    _links: Links

    def __post_init__(self) -> None:
        self._resolve = CachingResolver()

    @property
    def node_id(self) -> str:
        return self._consensus.node_id

    async def find(self, key: str, client: t.SocketAddress) -> socket.socket:
        """Return a connection on which the node that has `key` expects the bytes of `client`."""
        queries = [
            partial(self._ask, node, url, key)
            for node in self._other_nodes()
            for url in dict.fromkeys([node.http, *self._links.urls_of(node)])
        ]
        if not queries:
            raise ConnectionRefusedError("there is no other node")
        opened, challenge = await race(queries, 0, lambda answer: answer[0].close())
        with closed_on_error(opened):
            address = f"{client.ip} {client.port}"
            header = f"{self._authority.sign('forwarding', f'{challenge} {address}')} {address}"
            await asyncio.get_running_loop().sock_sendall(opened, header.encode().ljust(_HEADER_BYTES))
        return opened

    async def accept(self, connection: socket.socket, key: str) -> t.SocketAddress:
        """Answer a query that has been read already, and return the address of the forwarded client."""
        nonce = secrets.token_bytes(_NONCE_BYTES - _TAG_BYTES) + _tag(self.node_id)
        await asyncio.get_running_loop().sock_sendall(connection, nonce)
        header = await receive_exactly(connection, _HEADER_BYTES)
        signature, _, address = header.decode(errors="replace").rstrip().partition(" ")
        signer = signer_of(
            signature, "forwarding", f"{_challenge(nonce, key, self._consensus.node_id)} {address}"
        )
        if all(node.key_fingerprint != signer for node in self._other_nodes()):
            raise ConnectionAbortedError("the connection was not forwarded by a node")
        ip, port = address.split()
        return t.SocketAddress(ip=ip, port=int(port))

    def _other_nodes(self) -> list[NodeInfo]:
        return [
            node.info
            for node in self._consensus.status().nodes
            if node.info.node_id != self._consensus.node_id
        ]

    async def _ask(self, node: NodeInfo, url: str, key: str) -> tuple[socket.socket, str]:
        with closed_on_error(await open_directly(*host_and_port(url), self._resolve)) as opened:
            await asyncio.get_running_loop().sock_sendall(opened, f"TRIMARAN-FIND {key}\n".encode())
            nonce = await receive_exactly(opened, _NONCE_BYTES)
            other_tags = {_tag(other.node_id) for other in self._other_nodes()} - {_tag(node.node_id)}
            if nonce[-_TAG_BYTES:] in other_tags:
                raise ConnectionRefusedError(f"another node has this address of {node.node_id}")
            return opened, _challenge(nonce, key, node.node_id)


def _tag(node_id: str) -> bytes:
    return sha256(node_id.encode()).digest()[:_TAG_BYTES]


def _challenge(nonce: bytes, key: str, node_id: str) -> str:
    """Return the text that binds a signature to one query, so that a host at a node's old address cannot reuse it."""
    return f"{nonce.hex()} {key} {node_id}"
