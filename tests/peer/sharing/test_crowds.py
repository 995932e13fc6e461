"""A flash crowd: the seeder sends each part once, the leechers pass it on, and active connections stay open."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from one_seeder import LAST, Line, seeding

from cluster.api.types import SWARM_SAMPLE_PEERS
from peer.sharing import fetcher, server
from peer.sharing.fetcher import asking_order
from peer.strategy.head_start import MANIFEST, SECONDS_MAX, HeadStart
from peer.swarm.peer_exchange import PeerExchange, PexFrame, encode
from state_machine import queries
from testkit.logins import peer_id
from testkit.peers.devices import Devices, fast
from testkit.waiting import until
from trimaran.reports.files import SwarmPeer


def crowded(downloaders: int) -> HeadStart:
    head_start = HeadStart()
    for number in range(downloaders):
        head_start.count(f"peer{number}", 0.0)
    return head_start


@pytest.mark.parametrize("part", [0, MANIFEST])
def test_only_the_first_copy_has_a_head_start_and_a_crowd_does_not_extend_it(part: int) -> None:
    head_start = crowded(3000)
    assert head_start.may_send("ben", part, 1.0)
    assert head_start.may_send("ben", part, 1.5), "its transfer may have broken"
    assert not head_start.may_send("cleo", part, 2.0)
    assert head_start.may_send("cleo", 1, 2.0)
    assert head_start.may_send("cleo", part, 1.0 + SECONDS_MAX)
    assert head_start.may_send("dan", part, 1.0 + SECONDS_MAX)


def test_there_is_no_head_start_with_two_leechers_or_at_a_former_leecher() -> None:
    downloaded = crowded(16)
    downloaded.end()
    for head_start in (crowded(2), downloaded):
        assert head_start.may_send("peer0", 0, 1.0)
        assert head_start.may_send("peer1", 0, 1.0)


def test_two_downloaders_are_asked_for_a_manifest_before_the_seeders() -> None:
    peers = [SimpleNamespace(complete=number == 0) for number in range(5)]
    assert [peer.complete for peer in asking_order(peers)] == [False, False, True, False, False]  # type: ignore[arg-type]


async def test_in_a_crowd_the_manifest_the_lists_and_the_pieces_are_passed_on(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The head start does not end here, so the second download can only get its parts from the first."""
    for name in ("SECONDS_MAX", "SECONDS_PER_DOWNLOADER", "CROWD_SECONDS"):
        monkeypatch.setattr(f"peer.strategy.head_start.{name}", 600.0)
    monkeypatch.setattr("peer.sharing.server.HEAD_START_BYTES_MIN", 0)
    source, content = tmp_path / "hull.bin", os.urandom(1_000_000)
    source.write_bytes(content)
    ada, ben, cleo = await devices.add("ada"), await devices.add("ben"), await devices.add("cleo")
    await ada.share(source, "boats")
    (swarm,) = ada.internals.engine.swarms
    for other in ("dan", "eve"):
        swarm.head_start.count(other, asyncio.get_running_loop().time())
    async with asyncio.timeout(60):
        await asyncio.gather(
            ben.get("boats/hull.bin", tmp_path / "bens"), cleo.get("boats/hull.bin", tmp_path / "cleos")
        )
    assert (tmp_path / "bens/hull.bin").read_bytes() == (tmp_path / "cleos/hull.bin").read_bytes() == content
    assert swarm.uploaded_bytes < 1.5 * len(content)


async def test_a_fetch_with_no_timeout_budget_still_waits_for_a_busy_seeder(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """To share what the group has already, a peer compares the manifests."""
    monkeypatch.setattr("peer.sharing.server.HEAD_START_BYTES_MIN", 0)
    answers = iter([False])
    monkeypatch.setattr(HeadStart, "may_send", lambda *_: next(answers, True))
    adas, bens = tmp_path / "hull.bin", tmp_path / "copy.bin"
    adas.write_bytes(b"planks")
    bens.write_bytes(b"planks")
    os.utime(bens, (1e9, 1e9))
    first = await (await devices.add("ada")).share(adas, "boats")
    assert (
        await (await devices.add("ben")).share(bens, "boats", name="hull.bin")
    ).manifest_id == first.manifest_id
    assert next(answers, None) is None


async def test_pipelined_requests_close_the_connection(tmp_path: Path) -> None:
    async with seeding(tmp_path) as seeder:
        line = await Line.open(seeder)
        line.feed(seeder.piece(LAST) * 3)
        await line.ended()
        line.writer.transport.abort()


async def test_the_idle_connections_of_a_fleet_evict_no_active_connection(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.sharing.listener.CONNECTIONS_MAX", 8)
    async with seeding(tmp_path) as seeder:
        lines = [link := await Line.open(seeder)]
        link.feed(
            f"GET /v2/swarms/{seeder.swarm.manifest_id}/link HTTP/1.1\r\nHost: peer\r\n"
            f"Authorization: Bearer {seeder.token()}\r\n\r\n".encode()
        )
        assert (await link.answer())[0] == 200
        lines.append(busy := await Line.open(seeder))
        for number in range(10):
            if number:
                lines.append(await Line.open(seeder))
            for line in (lines[-1], busy):
                line.feed(seeder.piece(LAST))
                assert (await line.answer())[0] == 200
        await lines[2].ended()
        assert link.theirs in seeder.server.http.connections
        for line in lines:
            line.writer.transport.abort()


@pytest.mark.parametrize("withheld", ["manifest", "pieces"])
async def test_fake_seeders_and_a_stalled_seeder_block_no_download(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, withheld: str
) -> None:
    """The trackers return the real seeder only to a download that reports being stuck."""
    monkeypatch.setattr("peer.download.peer_discovery.SAMPLE_SECONDS", 0.05)
    monkeypatch.setattr("peer.strategy.scheduler.FIND_PEERS_SECONDS", 0.1)
    monkeypatch.setattr(fetcher, "TURN_SECONDS", 0.02)
    monkeypatch.setattr(PeerExchange, "_pex_frame", lambda *_: encode(PexFrame([])))
    (source := tmp_path / "hull.bin").write_bytes(os.urandom(200_000))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    cleo = await devices.add("cleo", timings=fast(peer_retry_seconds=0.3))
    version = "boats", "hull.bin", (await ada.share(source, "boats")).manifest_id
    await ben.get("boats/hull.bin", tmp_path / "bens")
    state = devices.trackers[0].machine.state
    await until(lambda: sum(peer.complete for peer in queries.swarm_peers(state, *version)) == 2)
    real = {peer.user: peer for peer in queries.swarm_peers(state, *version)}
    invented = [
        msgspec.structs.replace(real["ben"], peer_id=peer_id(str(number)), addresses=("https://127.0.0.1:9",))
        for number in range(SWARM_SAMPLE_PEERS - 1)
    ]

    def sample(*_: object, is_stuck: bool = False) -> list[SwarmPeer]:
        return [real["ada" if is_stuck else "ben"], *invented]

    async def be_busy(*_: object, **__: object) -> None:
        raise server._HttpError(429, "busy", "busy", 0.2)

    client = cleo.internals.engine.peer_client
    request = client.request

    async def never_end(endpoint: Any, asked: Any) -> Any:  # This simulates a peer that trickles bytes.
        if withheld == "manifest" and endpoint.peer_id != real["ada"].peer_id:
            await asyncio.Event().wait()
        return await request(endpoint, asked)

    monkeypatch.setattr(ben.internals.engine.server, "_upload_piece", be_busy)
    monkeypatch.setattr(client, "request", never_end)
    for node in devices.trackers.nodes:
        monkeypatch.setattr(node.service.samples, "sample", sample)
    async with asyncio.timeout(120):
        await cleo.get("boats/hull.bin", tmp_path / "cleos")
