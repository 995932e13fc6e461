"""Shares whose files changed, vanished or rotted: only the chunks that are wrong are lost."""

from __future__ import annotations

import asyncio
import os
import shutil
from pathlib import Path

import aiohttp
import pytest

from cluster.client.client import TrackerClient
from peer.strategy.events import WaitReason
from peer.swarm import connections
from testkit.peers.piece_requester import WHOLE_PIECE
from testkit.peers.sessions import Peers, Session, get, share, silently_other_bytes
from testkit.waiting import until
from trimaran.reports import PsRow, State

PIECE = 256 << 10


def make_folder(root: Path, files: int = 8) -> Path:
    """Make a folder whose files have one piece each."""
    root.mkdir(parents=True)
    for number in range(files):
        (root / f"{number}.bin").write_bytes(os.urandom(PIECE))
    return root


async def only_row(session: Session) -> PsRow:
    (row,) = await session.ps()
    return row


async def row_in_state(session: Session, state: State) -> PsRow:
    async with asyncio.timeout(10):
        while (row := await only_row(session)).state is not state:
            await asyncio.sleep(0.02)
    return row


async def test_one_rotten_piece_costs_only_that_piece_and_nobody_is_reported(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reported: list[object] = []

    async def report_peer(*given: object, **named: object) -> None:
        reported.append(given)

    monkeypatch.setattr(TrackerClient, "report_peer", report_peer)
    root = make_folder(tmp_path / "boat")
    whole = shutil.copytree(root, tmp_path / "copy/boat")
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, root)
    silently_other_bytes(root / "3.bin")
    getting = asyncio.create_task(get(ben, "boat", tmp_path / "there"))
    row = await row_in_state(ada, State.CHANGED)
    assert "3.bin" in row.reason and "the rest is shared" in row.reason
    async with asyncio.timeout(20):
        while (row := await only_row(ben)).done_bytes < 7 * PIECE:
            await asyncio.sleep(0.02)
    # A second sharer has the piece: the download goes on by itself.
    cleo = await peers.open("cleo")
    await share(cleo, whole)
    async with asyncio.timeout(20):
        await getting
    assert (tmp_path / "there/boat/3.bin").read_bytes() == (whole / "3.bin").read_bytes()
    assert not reported


async def test_a_file_that_vanished_costs_only_itself(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A folder was shared while a program had a temporary file in it."""
    peers.set_timings(rescan_seconds=0.1)
    peers.set_timings(unavailable_seconds=0.1)
    root = make_folder(tmp_path / "boat")
    draft = root / ".draft"
    draft.write_bytes(b"ada")
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, root)
    draft.unlink()
    row = await row_in_state(ada, State.CHANGED)
    assert row.reason == f"{draft} is gone; the rest is shared"
    getting = asyncio.create_task(get(ben, "boat", tmp_path / "there"))
    async with asyncio.timeout(10):
        while not (rows := await ben.ps()) or not rows[0].reason.endswith("of .draft"):
            await asyncio.sleep(0.02)
    assert rows[0].reason.startswith(WaitReason.PIECES_MISSING.value)
    assert rows[0].done_bytes == 8 * PIECE
    draft.write_bytes(b"ada")  # the same bytes again, in a new file
    async with asyncio.timeout(20):
        await getting
    assert (await row_in_state(ada, State.COMPLETE)).reason == ""


async def test_a_restored_copy_is_shared_again_because_its_bytes_are_right(
    peers: Peers, tmp_path: Path
) -> None:
    """Every file has another inode and time, as after a restore from a backup."""
    root = make_folder(tmp_path / "boat")
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, root)
    await peers.close(ada)
    shutil.copytree(root, tmp_path / "backup", copy_function=shutil.copy)
    shutil.rmtree(root)
    (tmp_path / "backup").rename(root)
    ada = await peers.open("ada")
    await ada.start_engine()
    await row_in_state(ada, State.COMPLETE)
    assert (await get(ben, "boat", tmp_path / "there")).received_bytes == 8 * PIECE


async def test_pieces_that_are_withdrawn_while_a_connection_opens_can_return(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The other peer believed the first list of pieces, and ignored the news that they are there again."""
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(3 * PIECE))
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    engine = ada.engine
    assert engine is not None
    (swarm,) = engine.swarms
    receive, is_first = connections._receive_hello, True

    def offer_again() -> None:
        swarm.add_pieces(swarm.all_pieces)
        engine.connections.push_have(swarm)

    async def received(socket: object) -> object:
        nonlocal is_first
        hello = await receive(socket)  # type: ignore[arg-type]
        if is_first:
            is_first = False
            swarm.remove_pieces(swarm.all_pieces)
            engine.connections.reopen(swarm)
            asyncio.get_running_loop().call_later(1.0, offer_again)
        return hello

    monkeypatch.setattr(connections, "_receive_hello", received)
    async with asyncio.timeout(20):
        await get(ben, "hull.bin", tmp_path / "there")


async def test_replace_reads_a_file_anew_whose_time_was_kept(peers: Peers, tmp_path: Path) -> None:
    source = tmp_path / "safe.img"
    source.write_bytes(os.urandom(3 * PIECE))
    ada, ben = await peers.open("ada"), await peers.open("ben")
    before = await share(ada, source)
    silently_other_bytes(source)
    after = await share(ada, source, replace=True)
    assert after.manifest_id != before.manifest_id
    await get(ben, "safe.img", tmp_path / "there")
    assert (tmp_path / "there/safe.img").read_bytes() == source.read_bytes()


async def test_a_damaged_unfinished_download_passes_on_no_wrong_bytes_and_is_mended(
    peers: Peers, tmp_path: Path
) -> None:
    """Otherwise the wrong chunks would be in the complete file."""
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(24 * PIECE))
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    getting = asyncio.create_task(get(ben, "hull.bin", tmp_path / "there", down=PIECE * 4))
    await until(lambda: ben.engine is not None and any(swarm.have_count > 4 for swarm in ben.engine.swarms))
    engine = ben.engine
    assert engine is not None
    (swarm,) = engine.swarms
    index = next(each for each in range(24) if swarm.has(each))
    (staged,) = (tmp_path / "there").glob(".*.part/*")
    with staged.open("r+b") as part:
        part.seek(index * PIECE)
        part.write(b"r" * PIECE)
    token = await (await ada.start_engine()).agent.ensure_token("boats")
    url = f"http://{ben.listen_address}/v2/swarms/{swarm.manifest_id}/pieces/{index}"
    async with (
        aiohttp.ClientSession(headers={"Authorization": f"Bearer {token}"}) as http,
        http.post(url, data=WHOLE_PIECE) as answer,
    ):
        assert (answer.status, b"r" * 100 in await answer.read()) == (200, False)
    async with asyncio.timeout(30):
        await getting
    assert (tmp_path / "there/hull.bin").read_bytes() == source.read_bytes()


async def test_verify_keeps_the_right_chunks_of_a_damaged_file_shared(peers: Peers, tmp_path: Path) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(8 * PIECE))
    ada = await peers.open("ada")
    await share(ada, source)
    looks = source.stat()
    with source.open("r+b") as file:
        file.write(b"rotten")
    os.utime(source, ns=(looks.st_atime_ns, looks.st_mtime_ns))
    row = await ada.verify("boats", "hull.bin")
    assert row.state is State.CHANGED
    await peers.close(ada)
    ada = await peers.open("ada")
    await ada.start_engine()
    ben = await peers.open("ben")
    getting = asyncio.create_task(get(ben, "hull.bin", tmp_path / "there"))

    async def has_the_rest() -> bool:
        return any(7 * PIECE <= row.done_bytes < 8 * PIECE for row in await ben.ps())

    await until(has_the_rest, 20)
    getting.cancel()
    await asyncio.gather(getting, return_exceptions=True)
