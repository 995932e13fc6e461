"""Stand-ins for DHT nodes on the loopback interface. Each subclass of `Node` has one habit of the public DHT."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Iterable
from ipaddress import ip_address
from typing import Any

from trimaran.bencoding import bdecode, bencode


def _pack(host: str, port: int) -> bytes:
    return ip_address(host).packed + port.to_bytes(2)


class Node(asyncio.DatagramProtocol):
    """Responds to `get_peers` and `announce_peer` as in BEP 5, with IPv4. It names all of its `contacts`."""

    def __init__(self, contacts: Iterable[Node] = ()) -> None:
        self.contacts = list(contacts)
        self.is_up = True
        self.peers: dict[bytes, list[bytes]] = {}  # The announced compact addresses, by info hash.
        self.queries = 0
        self._id = secrets.token_bytes(20)

    def connection_made(self, transport: Any) -> None:
        self.transport = transport
        self.address: tuple[str, int] = transport.get_extra_info("sockname")

    def id_for(self, info_hash: bytes) -> bytes:
        return self._id

    def result(self, method: bytes, arguments: dict[bytes, Any], host: str) -> dict[bytes, Any] | None:
        """Return the result of a query from `host`, or None to send no response."""
        info_hash = arguments[b"info_hash"]
        if method == b"announce_peer":
            self.peers.setdefault(info_hash, []).append(_pack(host, arguments[b"port"]))
        return {
            b"id": self.id_for(info_hash),
            b"nodes": b"".join(node.id_for(info_hash) + _pack(*node.address) for node in self.contacts),
            b"token": b"token",
            b"values": self.peers.get(info_hash, []),
        }

    def encode(self, transaction: bytes, result: dict[bytes, Any]) -> bytes:
        return bytes(bencode({b"r": result, b"t": transaction, b"y": b"r"}))

    def datagram_received(self, data: bytes, addr: Any) -> None:
        self.queries += 1
        query = bdecode(data)
        if self.is_up and (result := self.result(query[b"q"], query[b"a"], addr[0])):
            self.transport.sendto(self.encode(query[b"t"], result), addr)


class BootstrapServer(Node):
    """Only names other nodes, and writes the key `v` after `y`, although bencode requires sorted keys.

    dht.libtorrent.org does: https://github.com/arvidn/bootstrap-dht, `src/main.cpp`. Bootstrap servers also have
    outages, which `is_up` simulates: https://github.com/transmission/transmission/issues/7176.
    """

    def result(self, method: bytes, arguments: dict[bytes, Any], host: str) -> dict[bytes, Any] | None:
        result = super().result(method, arguments, host) or {}
        return {key: result[key] for key in (b"id", b"nodes")}

    def encode(self, transaction: bytes, result: dict[bytes, Any]) -> bytes:
        return super().encode(transaction, result)[:-1] + b"1:v4:LT\x01\x02e"


class Crawler(Node):
    """Claims an id next to every info hash: https://github.com/arvidn/libtorrent/issues/792."""

    def id_for(self, info_hash: bytes) -> bytes:
        return info_hash[:-2] + self._id[-2:]
