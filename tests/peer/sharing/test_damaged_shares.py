"""When shared files change, vanish or suffer bit rot, only the affected chunks are lost."""

from __future__ import annotations

import asyncio
import os
import shutil
from pathlib import Path

import pytest

from cluster.client.client import TrackerClient
from peer.swarm import connections
from testkit.files import corrupt, random_file
from testkit.peers.devices import Device, Devices, fails, fast
from testkit.peers.raw_member import raw_member
from testkit.waiting import until
from trimaran.reports import State, Transfer

PIECE = 256 << 10


def make_folder(root: Path, files: int = 8) -> Path:
    """Make a folder whose files have one piece each."""
    root.mkdir(parents=True)
    for number in range(files):
        (root / f"{number}.bin").write_bytes(os.urandom(PIECE))
    return root


async def row_in_state(device: Device, state: State) -> Transfer:
    (row,) = await device.until_transfers(lambda rows: [row.state for row in rows] == [state])
    return row


@pytest.mark.usefixtures("large_shares", "nothing_is_gone")
async def test_one_corrupt_piece_costs_only_that_piece_and_no_peer_is_reported(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    reported: list[object] = []

    async def report_peer(*given: object, **named: object) -> None:
        reported.append(given)

    monkeypatch.setattr(TrackerClient, "report_peer", report_peer)
    root = make_folder(tmp_path / "boat")
    whole = shutil.copytree(root, tmp_path / "copy/boat")
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(root, "boats")
    corrupt(root / "3.bin")
    getting = asyncio.create_task(ben.get("boats/boat", tmp_path / "there"))
    row = await row_in_state(ada, State.CHANGED)
    assert "3.bin" in row.reason
    await ben.until_transfers(lambda rows: any(row.done_bytes >= 7 * PIECE for row in rows))
    # A second seeder has the piece, so the download continues automatically.
    cleo = await devices.add("cleo")
    await cleo.share(whole, "boats")
    async with asyncio.timeout(20):
        await getting
    assert (tmp_path / "there/boat/3.bin").read_bytes() == (whole / "3.bin").read_bytes()
    assert not reported


@pytest.mark.usefixtures("large_shares", "nothing_is_gone")
async def test_a_file_that_vanished_costs_only_itself(devices: Devices, tmp_path: Path) -> None:
    """A folder was shared while a program had a temporary file in it."""
    root = make_folder(tmp_path / "boat")
    draft = root / ".draft"
    draft.write_bytes(b"ada")
    ada, ben = await devices.add("ada", timings=fast(rescan_seconds=0.1)), await devices.add("ben")
    await ada.share(root)
    draft.unlink()
    assert str(draft) in (await row_in_state(ada, State.CHANGED)).reason
    getting = asyncio.create_task(ben.get("boats/boat", tmp_path / "there"))
    (row,) = await ben.until_transfers(lambda rows: rows and rows[0].reason.endswith(" .draft"))
    assert (row.reason_code, row.done_bytes) == ("missing-pieces", 8 * PIECE)
    draft.write_bytes(b"ada")  # This writes the same bytes to a new file.
    async with asyncio.timeout(20):
        await getting
    assert (await row_in_state(ada, State.COMPLETE)).reason == ""


async def test_a_restored_copy_is_seeded_again_because_its_content_matches(
    devices: Devices, tmp_path: Path
) -> None:
    """Every file has another inode and time, as after a restore from a backup."""
    root = make_folder(tmp_path / "boat")
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(root, "boats")
    await ada.stop()
    shutil.copytree(root, tmp_path / "backup", copy_function=shutil.copy)
    shutil.rmtree(root)
    (tmp_path / "backup").rename(root)
    await ada.start()
    await row_in_state(ada, State.COMPLETE)
    assert (await ben.get("boats/boat", tmp_path / "there")).received_bytes == 8 * PIECE


async def test_pieces_that_are_withdrawn_while_a_connection_opens_can_return(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Regression test: the other peer trusted the first bitfield, and ignored the later `have` messages."""
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(3 * PIECE))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source, "boats")
    engine = ada.internals.engine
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
            swarm.have = 0
            engine.connections.reopen(swarm)
            asyncio.get_running_loop().call_later(1.0, offer_again)
        return hello

    monkeypatch.setattr(connections, "_receive_hello", received)
    async with asyncio.timeout(20):
        await ben.get("boats/hull.bin", tmp_path / "there")


async def test_replace_rehashes_a_file_whose_mtime_is_unchanged(devices: Devices, tmp_path: Path) -> None:
    source = tmp_path / "safe.img"
    source.write_bytes(os.urandom(3 * PIECE))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    before = await ada.share(source, "boats")
    corrupt(source)
    after = await ada.share(source, "boats", replace=True)
    assert after.manifest_id != before.manifest_id
    await ben.get("boats/safe.img", tmp_path / "there")
    assert (tmp_path / "there/safe.img").read_bytes() == source.read_bytes()


async def test_a_corrupt_unfinished_download_serves_no_bad_bytes_and_is_repaired(
    devices: Devices, tmp_path: Path
) -> None:
    """Otherwise the corrupt chunks would end up in the complete file."""
    source = random_file(tmp_path / "hull.bin", 24 * PIECE)
    ada, ben = await devices.add("ada"), await devices.add("ben")
    member = await raw_member(devices, "ada")
    manifest_id = (await ada.share(source)).manifest_id
    await ben.limit(download=4 * PIECE)
    getting = asyncio.create_task(ben.get("boats/hull.bin", tmp_path / "there"))
    await ben.until_transfers(lambda rows: any(row.done_bytes > 4 * PIECE for row in rows))
    await ben.limit(download=1024)
    served = [index for index in range(24) if await member.is_served(ben, manifest_id, f"pieces/{index}")]
    (staged,) = (tmp_path / "there").glob(".*.part/*")
    with staged.open("r+b") as part:
        part.seek(served[0] * PIECE)
        part.write(b"r" * PIECE)
    status, body = await member.request(ben, manifest_id, f"pieces/{served[0]}")
    assert (status, b"r" * 100 in body) == (200, False)
    await ben.limit(download=0)
    async with asyncio.timeout(30):
        await getting
    assert (tmp_path / "there/hull.bin").read_bytes() == source.read_bytes()


@pytest.mark.usefixtures("large_shares")
async def test_verify_keeps_seeding_the_intact_chunks_of_a_corrupt_file(
    devices: Devices, tmp_path: Path
) -> None:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(8 * PIECE))
    ada = await devices.add("ada")
    await ada.share(source, "boats")
    looks = source.stat()
    with source.open("r+b") as file:
        file.write(b"rotten")
    os.utime(source, ns=(looks.st_atime_ns, looks.st_mtime_ns))
    await fails("integrity", ada.verify("boats/hull.bin"))
    assert [row.state for row in await ada.transfers.list()] == [State.CHANGED]
    await ada.stop()
    await ada.start()
    ben = await devices.add("ben")
    getting = asyncio.create_task(ben.get("boats/hull.bin", tmp_path / "there"))

    async def has_the_rest() -> bool:
        return any(7 * PIECE <= row.done_bytes < 8 * PIECE for row in await ben.transfers.list())

    await until(has_the_rest, 20)
    getting.cancel()
    await asyncio.gather(getting, return_exceptions=True)
