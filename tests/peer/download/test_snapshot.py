"""The piece map and the peer rows of a running download."""

from __future__ import annotations

import asyncio
import os
import random
from pathlib import Path

from peer.bitfield import full_mask, mask_from_indices, without
from peer.download.snapshot import piece_map
from peer.strategy.piece_picker import PiecePicker
from testkit.peers.devices import Devices
from testkit.waiting import until
from trimaran.reports import PieceState, Progress


def test_each_piece_has_its_state_and_copies() -> None:
    picker = PiecePicker(4, mask_from_indices([0]), random.Random(0))
    picker.add_copies(mask_from_indices([0, 1]))
    for _ in range(12):
        picker.add_copies(mask_from_indices([2]))
    picker.mark_requested(1)
    assert piece_map(picker, 256) == ("vrmm", "1190")
    assert piece_map(PiecePicker(0, 0, random.Random(0)), 256) == ("", "")


def test_a_sample_never_hides_an_unavailable_or_requested_piece() -> None:
    picker = PiecePicker(100_003, full_mask(25_000), random.Random(0))
    picker.add_copies(without(full_mask(100_003), mask_from_indices([80_000])))
    picker.mark_requested(30_000)
    assert piece_map(picker, 4) == ("vrmm", "1110")


async def test_the_view_follows_the_loss_of_a_seeder(devices: Devices, tmp_path: Path) -> None:
    ana, ben, cho = [await devices.add(user) for user in ("ana", "ben", "cho")]
    file = tmp_path / "film.mkv"
    file.write_bytes(os.urandom(16 << 20))
    for seeder in (ana, ben):
        await seeder.share(file, "boats")
    await cho.limit(download=512 << 10)
    reports: list[Progress] = []
    download = asyncio.create_task(cho.get("boats/film.mkv", tmp_path / "out", on_progress=reports.append))

    def both_have_sent() -> bool:
        swarm = reports[-1].swarm if reports else None
        return swarm is not None and [peer.user for peer in swarm.peers if peer.pieces] == ["ana", "ben"]

    await until(both_have_sent)
    swarm = reports[-1].swarm
    assert swarm is not None
    assert (swarm.pieces, swarm.copies) == (64, "2" * 64)
    assert set(swarm.states) == set(PieceState)
    assert [peer.available_pieces for peer in swarm.peers] == [64, 64]

    await ben.stop()
    [row] = await cho.until_transfers(lambda rows: rows[0].swarm and rows[0].swarm.copies == "1" * 64)
    assert row.swarm is not None
    assert [(peer.user, peer.is_connected) for peer in row.swarm.peers] == [("ana", True), ("ben", False)]

    await cho.limit(download=0)
    await download
    assert [row.swarm for row in await cho.transfers.list()] == [None]
