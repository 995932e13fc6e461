"""The answers to announces of BitTorrent clients, over HTTP (BEP 3) and UDP (BEP 15): who else has a seeded link.

The server for guests (`server.py`) passes them to `Announces`. An announce counts only for the address from which it
came. Over UDP most clients send no path, so there the info hash is the secret.
"""

from __future__ import annotations

import asyncio
import hmac
import random
import secrets
import struct
import time
from typing import Any, Final
from urllib.parse import parse_qsl

from fastbencode import bencode

from cluster.api.network.acceptor import plain_address
from peer.guests.seeding import SeededLink, Seeding
from peer.torrent.compact import Address, pack_address

INTERVAL_SECONDS: Final = 60
PEERS_MAX: Final = 50  # in one answer
_PROTOCOL_ID: Final = (0x41727101980).to_bytes(8)
_CONNECT, _ANNOUNCE, _ERROR = 0, 1, 3
_STOPPED: Final = 3
_HEADER: Final = struct.Struct("!8sI4s")  # connection id, action, transaction id
_BODY: Final = struct.Struct("!20s44xI12xH")  # info hash, event, port
_ENDED: Final = b"This link has ended, or cannot be served now."


class Announces(asyncio.DatagramProtocol):
    def __init__(self, seeding: Seeding) -> None:
        self._seeding = seeding
        self._key = secrets.token_bytes(32)
        self.own_hosts: list[str] = []  # the IP addresses at which guests reach this machine

    def _announce(self, seeded: SeededLink, guest: Address, *, has_stopped: bool) -> list[bytes]:
        """Note a guest. Return the seeder and some other guests, in compact form."""
        _, port = guest
        if has_stopped:
            seeded.guests.pop(guest, None)
        elif 0 < port < 65536:
            seeded.add_guest(guest)
        others = [each for each in seeded.guests if each != guest]
        seeders = [(host, seeded.port) for host in self.own_hosts if seeded.port is not None]
        return [pack_address(each) for each in seeders + random.sample(others, min(PEERS_MAX, len(others)))]

    def answer_http(self, info_hash: str, query: str, caller: str) -> bytes:
        """Return the body of the answer. `info_hash` is that of the link whose secret the request has."""
        fields = dict(parse_qsl(query, encoding="latin-1"))
        seeded, port = self._seeding.running.get(info_hash), fields.get("port", "")[:6]
        if seeded is None:
            return bytes(bencode({b"failure reason": _ENDED}))
        guest = plain_address(caller), int(port) if port.isdecimal() else 0
        peers = self._announce(seeded, guest, has_stopped=fields.get("event") == "stopped")
        return bytes(
            bencode({b"interval": INTERVAL_SECONDS, b"peers": _join(peers, 6), b"peers6": _join(peers, 18)})
        )

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def datagram_received(self, data: bytes, addr: tuple[Any, ...]) -> None:
        if len(data) < _HEADER.size or not self._seeding.running or self._transport.get_write_buffer_size():
            return
        connection_id, action, transaction = _HEADER.unpack_from(data)
        host, minute = plain_address(addr[0]), int(time.monotonic() // 60)
        # A connection id proves that the sender receives at its address. So a forged sender causes no larger answer.
        valid = [hmac.digest(self._key, f"{host} {minute - age}".encode(), "sha256")[:8] for age in range(3)]
        if (action, connection_id) == (_CONNECT, _PROTOCOL_ID):
            body = valid[0]
        elif action == _ANNOUNCE and connection_id in valid and len(data) >= _HEADER.size + _BODY.size:
            action, body = self._answer_udp(data, host)
        else:
            return
        self._transport.sendto(action.to_bytes(4) + transaction + body, addr)

    def _answer_udp(self, data: bytes, host: str) -> tuple[int, bytes]:
        info_hash, event, port = _BODY.unpack_from(data, _HEADER.size)
        seeded = self._seeding.running.get(info_hash.hex())
        if seeded is None:
            return _ERROR, _ENDED
        peers = self._announce(seeded, (host, port), has_stopped=event == _STOPPED)
        counts = struct.pack("!III", INTERVAL_SECONDS, len(seeded.guests), 1)
        return _ANNOUNCE, counts + _join(peers, 18 if ":" in host else 6)


def _join(peers: list[bytes], length: int) -> bytes:
    """Join the addresses of one version of IP."""
    return b"".join(peer for peer in peers if len(peer) == length)
