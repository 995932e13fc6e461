"""A member whose requests are slow to read cannot take the threads or the caches that other requests need.

A member chooses the manifests that a peer holds, and can publish more of them than its cache has room for. Loading
a large one takes seconds.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator

import msgspec
import pytest
from one_seeder import LAST, Line, Seeder

from peer.home.home import Home
from peer.manifest import Manifest
from peer.swarm.messages import ListsBody, PagesBody, PieceBody
from peer.swarm.swarm import Swarm
from testkit.waiting import until

BODIES = {"pages": PagesBody([0]), "lists": ListsBody([0]), "pieces/0": PieceBody()}


class SlowLoads:
    """Blocks the loading of every manifest that is not cached, until `may_end` is set."""

    def __init__(self) -> None:
        self.started: list[str] = []
        self.may_end = threading.Event()

    def __call__(self, manifest_id: str) -> Manifest | None:
        self.started.append(manifest_id)
        self.may_end.wait()
        return None


@pytest.fixture
def loads(seeder: Seeder, monkeypatch: pytest.MonkeyPatch) -> Iterator[SlowLoads]:
    monkeypatch.setattr(Home, "load_manifest", slow := SlowLoads())
    yield slow
    slow.may_end.set()


async def request_uncached(seeder: Seeder, resource: str, device: str) -> Line:
    """Offer another manifest, and request a part of it from one of mal's devices."""
    swarm = Swarm("s" * 52, seeder.swarm.group, device * 64, 1)
    swarm.names = {device}
    swarm.add_pieces(swarm.all_pieces)
    seeder.swarms.add(swarm)
    line, body = await Line.open(seeder), msgspec.msgpack.encode(BODIES[resource])
    head = (
        f"POST /v2/swarms/{swarm.manifest_id}/{resource} HTTP/1.1\r\nHost: peer\r\n"
        f"Authorization: Bearer {seeder.token(device, user='mal')}\r\nContent-Length: {len(body)}\r\n\r\n"
    )
    line.feed(head.encode() + body)
    return line


@pytest.mark.parametrize("disconnects", [False, True], ids=["waiting", "disconnecting"])
@pytest.mark.parametrize("resource", BODIES)
async def test_slow_reads_of_one_user_do_not_block_another(
    seeder: Seeder, loads: SlowLoads, resource: str, disconnects: bool
) -> None:
    lines = []
    for device in "acdef":
        lines.append(line := await request_uncached(seeder, resource, device))
        await until(lambda: loads.started)
        if disconnects:
            line.writer.close()
            await until(lambda: all(closed.theirs.transport is None for closed in lines))
    honest = await Line.open(seeder)
    honest.feed(seeder.piece(LAST))
    assert (await honest.answer())[2] == seeder.data(LAST)
    assert len(loads.started) == 1
