"""A client of the BitTorrent DHT (BEP 5, with IPv6 by BEP 32), with which send links and moved trackers are found.

This is a read-only node (BEP 43): it answers no queries. Instead of a routing table, it remembers a few nodes that have
responded, so that a lookup also works while the bootstrap servers are down.

Addresses from the DHT are untrusted, and the caller verifies them with a TLS handshake.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
import socket
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing, suppress
from datetime import UTC, date, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec

from trimaran.bencoding import bdecode, bencode
from trimaran.network.addresses import join_host_port
from trimaran.system.durable_files import write_durably

type Found = Callable[[list[str]], object]  # Receives URLs like `https://IP:PORT`.
type Address = tuple[str, int]
type _SavedNodes = list[tuple[str, Annotated[int, msgspec.Meta(gt=0, lt=65536)]]]

PUBLIC_NODES: Final = (
    ("dht.libtorrent.org", 25401),
    ("dht.transmissionbt.com", 6881),
    ("router.bt.ouinet.work", 6881),
)
CLOSEST: Final = 8  # The number of nodes that store an address: K in BEP 5.
ROUNDS_MAX: Final = 16  # Per lookup, because hostile nodes can always return closer nodes.
PEERS_PER_ANSWER_MAX: Final = 16  # Keeps one node from crowding out the peers that other nodes return.
REMEMBERED_MAX: Final = 32
ANSWER_SECONDS: Final = 1.5
_DATAGRAM_BYTES_MAX: Final = 1500
_ID_BYTES: Final = 20


def rendezvous_days(now: datetime | None = None) -> list[date]:
    """Return the days whose daily info hashes are in use. Within an hour of midnight UTC, that is two, as clocks differ."""
    now = now or datetime.now(UTC)
    return sorted({(now + timedelta(hours=hours)).date() for hours in (-1, 1)})


async def look_up_and_announce(
    first_nodes: Sequence[Address],
    memory: Path,
    family: socket.AddressFamily,
    info_hash: bytes,
    port: int,
    found: Found,
) -> int:
    """Look up an info hash, and announce `port` (unless 0) to the closest nodes. Return how many of those responded.

    The lookup starts at the bootstrap nodes `first_nodes`. Only if they lead nowhere does it start at the nodes that
    the previous lookup has saved in the directory `memory`, which a hostile network may have chosen.
    """
    # Other bootstrap nodes may lead to a private DHT, whose lookups must stay there.
    file = memory / f"{hashlib.sha256(msgspec.json.encode([family, first_nodes])).hexdigest()[:16]}.json"
    remembered = await asyncio.to_thread(_load_nodes, file)
    loop = asyncio.get_running_loop()
    first: list[Address] = []
    for host, node_port in first_nodes:
        with suppress(OSError, UnicodeError):
            resolved = await loop.getaddrinfo(host, node_port, family=family, type=socket.SOCK_DGRAM)
            first += [(str(ip), node_port) for *_, (ip, *_) in resolved]
    try:
        transport, queries = await loop.create_datagram_endpoint(_Queries, family=family)
    except OSError:  # This device does not support the address family.
        return 0
    with closing(transport):
        tokens = await _look_up(queries, family, info_hash, first, found)
        tokens = tokens or await _look_up(queries, family, info_hash, remembered, found)
        nodes = _spread(tokens)
        if nodes and nodes[:REMEMBERED_MAX] != remembered:  # If no node responds, this device may be offline.
            await asyncio.to_thread(_save_nodes, file, nodes[:REMEMBERED_MAX])
        closest = nodes[:CLOSEST]
        if not port:
            return len(closest)
        responses = await asyncio.gather(
            *(
                queries.ask(node, b"announce_peer", info_hash=info_hash, port=port, token=tokens[node])
                for node in closest
            )
        )
    return sum(response is not None for response in responses)


def _load_nodes(file: Path) -> list[Address]:
    """Return the saved nodes. They are only hints, so an unreadable file counts as empty."""
    try:
        nodes = msgspec.json.decode(file.read_bytes(), type=_SavedNodes)
        return [(str(ip_address(host)), port) for host, port in nodes]
    except OSError, ValueError:
        return []


def _save_nodes(file: Path, nodes: list[Address]) -> None:
    with suppress(OSError):
        file.parent.mkdir(exist_ok=True)  # This fails if the home has been deleted, which must not return.
        write_durably(file, msgspec.json.encode(nodes), mode=0o600)


def _spread(nodes: Iterable[Address]) -> list[Address]:
    """Move the first node of each subnet (/24 or /64) ahead of all second ones, and so on. Otherwise keep the order.

    A node chooses its id freely, so a crawler can claim to be closest on many ports and neighboring addresses.
    """
    counts: Counter[bytes] = Counter()
    ranks: dict[Address, int] = {}
    for host, port in nodes:
        ip = ip_address(host)
        subnet = ip.packed[: 3 if ip.version == 4 else 8]
        counts[subnet] += 1
        ranks[host, port] = counts[subnet]
    return sorted(ranks, key=ranks.__getitem__)


async def _look_up(
    queries: _Queries, family: socket.AddressFamily, info_hash: bytes, first: list[Address], found: Found
) -> dict[Address, bytes]:
    """Run an iterative Kademlia `get_peers` lookup. Return the announce tokens, closest first."""

    def distance(node_id: bytes) -> int:
        return int.from_bytes(node_id) ^ int.from_bytes(info_hash)

    # The XOR distance of each node that has not failed. The first nodes start as the farthest.
    distances = dict.fromkeys(first, 1 << 8 * _ID_BYTES)
    asked: set[Address] = set()
    tokens: dict[Address, bytes] = {}

    async def ask(node: Address) -> None:
        answer = await queries.ask(node, b"get_peers", info_hash=info_hash)
        if answer is None:
            del distances[node]
            return
        if answer.token:
            distances[node], tokens[node] = distance(answer.id), answer.token
        else:  # It stores nothing, so it must not take a place among the closest.
            del distances[node]
        peers = map(_unpack_address, answer.values[:PEERS_PER_ANSWER_MAX])
        found([f"https://{join_host_port(*peer)}" for peer in peers if peer and _may_name(node, peer)])
        # Compact node info is a 20-byte id followed by a 6-byte (IPv4) or 18-byte (IPv6) address.
        nodes, size = (answer.nodes, 26) if family == socket.AF_INET else (answer.nodes6, 38)
        for offset in range(0, len(nodes) - size + 1, size):
            other = _unpack_address(nodes[offset + _ID_BYTES : offset + size])
            if other is not None and other not in asked and _may_name(node, other):
                distances[other] = distance(nodes[offset : offset + _ID_BYTES])

    for _ in range(ROUNDS_MAX):
        unasked = set(_spread(sorted(distances, key=distances.__getitem__))[:CLOSEST]) - asked
        if not unasked:
            break
        asked |= unasked
        await asyncio.gather(*map(ask, unasked))
    return {node: tokens[node] for node in sorted(tokens, key=distances.__getitem__)}


def _may_name(node: Address, named: Address) -> bool:
    """Return whether `node` may refer this peer to `named`. A public node must not point into a private network."""
    (host, _), (named_host, _) = node, named
    return ip_address(named_host).is_global or not ip_address(host).is_global


class _Answer(msgspec.Struct):
    id: bytes
    token: bytes = b""
    values: list[bytes] = []
    nodes: bytes = b""
    nodes6: bytes = b""


class _Queries(asyncio.DatagramProtocol):
    """Matches queries with their responses on one UDP socket (KRPC in BEP 5)."""

    def __init__(self) -> None:
        self._id = secrets.token_bytes(_ID_BYTES)
        self._open: dict[tuple[Address, bytes], asyncio.Future[_Answer]] = {}

    def connection_made(self, transport: Any) -> None:
        self._transport: asyncio.DatagramTransport = transport

    async def ask(self, node: Address, method: bytes, **arguments: bytes | int) -> _Answer | None:
        """Send a query and return the response, or None if no valid response arrives in time."""
        transaction = secrets.token_bytes(4)
        named = {name.encode(): value for name, value in arguments.items()} | {b"id": self._id}
        answered = self._open[node, transaction] = asyncio.get_running_loop().create_future()
        self._transport.sendto(
            bencode({b"t": transaction, b"y": b"q", b"q": method, b"a": named, b"ro": 1}), node
        )
        await asyncio.wait([answered], timeout=ANSWER_SECONDS)
        return answered.result() if answered.done() else None

    def datagram_received(self, data: bytes, addr: tuple[Any, ...]) -> None:
        # This input is untrusted. Anything but a response to an open query is ignored.
        with suppress(ValueError, TypeError, KeyError, AttributeError):
            message = bdecode(data[:_DATAGRAM_BYTES_MAX])
            answer = msgspec.convert({name.decode(): value for name, value in message[b"r"].items()}, _Answer)
            self._open.pop((addr[:2], message[b"t"])).set_result(answer)


def _unpack_address(packed: bytes) -> Address | None:
    """Decode a compact address (BEP 23, BEP 7). Return None unless it is a valid unicast address with a port."""
    if len(packed) not in (6, 18):
        return None
    host, port = ip_address(packed[:-2]), int.from_bytes(packed[-2:])
    return (str(host), port) if port and not host.is_multicast and not host.is_unspecified else None
