"""DHT discovery, tested against libtorrent's nodes and with a node that sends invalid responses."""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from peer.send_links.dht import REACHABLE, UNREACHABLE, search_dht
from peer.send_links.keys import SendLinkKeys
from testkit.network_namespaces import Host
from testkit.torrents import private_dht
from testkit.waiting import until
from trimaran.bencoding import bdecode, bencode

KEYS = SendLinkKeys(bytes(16))


class Nonsense(asyncio.DatagramProtocol):
    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, addr: Any) -> None:
        answers = [
            5,
            {b"\xff": 1},
            {b"id": 1},
            {b"id": b"", b"values": [[]]},
            {b"id": b"x", b"nodes": b"short", b"values": [b"x"]},
        ]
        for packet in [
            b"l" * 60_000,
            b"i1e",
            b"le",
            b"9" * 30 + b":",
            *(bencode({b"t": bdecode(data)[b"t"], b"r": response}) for response in answers),
        ]:
            self.transport.sendto(packet, addr)


@pytest.mark.parametrize("host", ["127.0.0.1", "[::1]"])
async def test_one_peer_finds_the_port_that_another_announced(
    host: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    pytest.importorskip("uv")
    ip = host.strip("[]")
    try:
        liar, _ = await asyncio.get_running_loop().create_datagram_endpoint(Nonsense, local_addr=(ip, 0))
    except OSError:
        pytest.skip("optional: this machine has no IPv6")
    found: list[str] = []
    notes: list[str] = []
    with private_dht(Host("loopback", host), tmp_path / "dht.log") as (_, port):
        dht = partial(search_dht, [liar.get_extra_info("sockname")[:2], (ip, port)], tmp_path, notes.append)
        visits = [
            asyncio.create_task(dht(KEYS, lambda: ["https://laptop:7400"], lambda _: None)),
            asyncio.create_task(
                dht(SendLinkKeys(b"another link"), lambda: ["https://laptop:1"], lambda _: None)
            ),
            asyncio.create_task(dht(KEYS, list, found.extend)),
        ]
        await until(lambda: found and REACHABLE in notes, 30)
        assert all([visit.cancel() for visit in visits])  # noqa: C419
    liar.close()
    assert set(found) == {f"https://{host}:7400"}
    assert not [record for record in caplog.records if record.exc_info]


async def test_an_unreachable_dht_is_reported_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("trimaran.network.dht.ANSWER_SECONDS", 0.01)
    monkeypatch.setattr("peer.send_links.dht.PAUSE_SECONDS", 0.0)
    notes: list[str] = []
    lookups: list[None] = []

    def own_addresses() -> list[str]:
        lookups.append(None)
        return []

    silent, _ = await asyncio.get_running_loop().create_datagram_endpoint(
        asyncio.DatagramProtocol, local_addr=("127.0.0.1", 0)
    )
    dht = partial(search_dht, [silent.get_extra_info("sockname")], tmp_path, notes.append)
    visit = asyncio.create_task(dht(KEYS, own_addresses, lambda _: None))
    await until(lambda: len(lookups) > 3)
    visit.cancel()
    silent.close()
    assert notes == [UNREACHABLE]


def test_the_rendezvous_key_changes_daily_and_peers_meet_across_midnight() -> None:
    midnight, hour = datetime(2030, 1, 1, tzinfo=UTC), timedelta(hours=1)
    assert set(KEYS.rendezvous_keys(midnight - 12 * hour)).isdisjoint(
        KEYS.rendezvous_keys(midnight + 12 * hour)
    )
    assert set(KEYS.rendezvous_keys(midnight - hour)) & set(KEYS.rendezvous_keys(midnight + hour))
