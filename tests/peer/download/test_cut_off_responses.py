"""An interrupted download keeps the complete chunks of a response that was still arriving."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from peer.compression import compress
from peer.swarm.pieces import unpack_prefix
from testkit.files import read, write
from testkit.peers.devices import Devices
from testkit.peers.manifests import PIECE, Shared
from testkit.waiting import until


@pytest.mark.parametrize("is_compressed", [False, True])
def test_the_received_start_of_a_response_is_assigned_to_the_requested_ranges(is_compressed: bool) -> None:
    data = os.urandom(PIECE // 2).hex().encode()
    sent = data[:1000] + data[2000:]
    body = compress(sent) if is_compressed else sent
    buffer = memoryview(body[:-5000] + bytes(5000))
    first, (start, rest) = unpack_prefix(
        buffer, Shared({"": data}).manifest, [(0, 1000), (2000, PIECE)], is_compressed=is_compressed
    )
    assert (first[0], bytes(first[1]), start) == (0, data[:1000], 2000)
    assert len(rest) > PIECE // 4 and data[2000:].startswith(rest)


async def test_a_pause_within_the_only_piece_keeps_its_progress(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    files = {str(number): os.urandom(1000) for number in range(250)}
    await ana.share(write(tmp_path / "notes", files))
    await ana.limit(upload=20_000)
    getting = asyncio.create_task(ben.get("boats/notes", tmp_path / "out"))
    downloads = ben.internals.engine.downloads.active
    await until(lambda: any(download.progress().arriving_bytes > 2000 for download in downloads))
    await ben.transfers.pause("boats/notes")
    await asyncio.gather(getting, return_exceptions=True)
    (paused,) = await ben.transfers.list()
    assert 0 < paused.done_bytes < 250_000
    await ana.limit(upload=0)
    assert (await ben.get("boats/notes", tmp_path / "out")).received_bytes == 250_000 - paused.done_bytes
    assert read(tmp_path / "out/notes") == files
