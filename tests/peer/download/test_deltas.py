"""A new version is compressed against the receiver's old bytes, if both peers have them and the group may read them."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from peer.compression import DecompressionError, compress_against
from peer.sharing import server
from peer.swarm.messages import Base, PieceBody
from peer.swarm.pieces import Piece, PieceError, read_piece, unpack, unpack_prefix
from testkit.files import read, write
from testkit.peers.devices import GROUP, Device, Devices
from testkit.peers.manifests import Shared
from testkit.peers.raw_member import RawMember, raw_member
from testkit.waiting import eventually, until

SIZE = 2 << 20
OLD = random.Random(1).randbytes(SIZE // 2).hex().encode()  # It compresses to half its size.


def edited(data: bytes, mark: bytes = b"!") -> bytes:
    """Change a few bytes in every chunk."""
    changed = bytearray(data)
    changed[::10_000] = mark * len(changed[::10_000])
    return bytes(changed)


def uploaded_bytes(device: Device) -> int:
    return sum(swarm.uploaded_bytes for swarm in device.internals.engine.swarms)


def snapshots(device: Device) -> set[str]:
    return {row.path for row in device.internals.engine.store.index.chunked_trash() if row.is_snapshot}


async def upgrade(
    devices: Devices, folder: Path, old: dict[str, Any], changes: dict[str, Any]
) -> tuple[Device, Device]:
    """Give Ben the first version, and publish a second one."""
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(write(folder / "db", old))
    await ben.get("boats/db", folder / "out")
    await ana.share(write(folder / "db", changes), replace=True, allow_mass_deletion=True)
    return ana, ben


async def cost_of_update(ana: Device, ben: Device, folder: Path) -> int:
    before = uploaded_bytes(ana)
    await ben.get("boats/db", folder / "out", replace=True)
    assert read(folder / "out/db") == read(folder / "db")
    assert not any(swarm.banned for swarm in ben.internals.engine.swarms)
    return uploaded_bytes(ana) - before


async def test_scattered_edits_cost_few_bytes(devices: Devices, tmp_path: Path) -> None:
    data = [random.Random(seed).randbytes(SIZE // 2) for seed in range(6)]
    small = {f"small/{number}": data[5][number * 5000 :][:5000] for number in range(100)}
    old = {
        "same": data[0],
        "grown": data[1],
        "v1.0/data": data[2],
        "app-3fa9.bin": data[3],
        "a/moved": data[4],
    }
    changes = dict.fromkeys(old) | {
        "same": edited(data[0]),
        "grown": edited(data[1]) + bytes(SIZE),
        "v1.1/data": edited(data[2]),
        "app-77c1.bin": edited(data[3]),
        "z/moved": edited(data[4]),
        **{path: edited(content) for path, content in small.items()},
    }
    ana, ben = await upgrade(devices, tmp_path, old | small, changes)
    assert await cost_of_update(ana, ben, tmp_path) < SIZE // 100


@pytest.mark.parametrize("is_fast", [False, True])
async def test_a_long_series_of_deltas_measures_the_link(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_fast: bool
) -> None:
    monkeypatch.setattr("peer.strategy.bandwidth.SLOW_BYTES_PER_SECOND", 0 if is_fast else 1e15)
    monkeypatch.setattr("peer.download.driver.BYTES_BEFORE_SAMPLE", SIZE)
    # A long delay would otherwise let all pieces be requested before the sample arrives.
    monkeypatch.setattr("peer.strategy.peer_stats.SourcePeer._pipeline_depth", lambda *_: 2)
    old = random.Random(3).randbytes(12 * SIZE)
    ana, ben = await upgrade(devices, tmp_path, {"data": old}, {"data": edited(old)})
    cost = await cost_of_update(ana, ben, tmp_path)
    assert cost > SIZE / 2 if is_fast else cost < SIZE / 4


@pytest.mark.long
async def test_a_table_that_loses_rows_and_gains_others_is_found_again(
    devices: Devices, tmp_path: Path
) -> None:
    rng = random.Random(2)
    rows = [rng.randbytes(500).hex().encode() for _ in range(24_000)]
    kept = (row for number, row in enumerate(rows) if number % 20)
    ana, ben = await upgrade(
        devices, tmp_path, {"table": b"".join(rows)}, {"table": b"".join(kept) + b"new row\n" * 150_000}
    )
    # Compression alone leaves 12 MB, and the first guess at the old place is right for the first tenth only.
    assert await cost_of_update(ana, ben, tmp_path) < 5_000_000


async def test_a_receiver_whose_base_is_partly_overwritten_uses_the_rest(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await upgrade(devices, tmp_path, {"data": OLD}, {"data": edited(OLD)})
    write(tmp_path / "out/db", data=OLD[:-1000] + bytes(1000))
    assert await cost_of_update(ana, ben, tmp_path) < SIZE // 4


@pytest.mark.parametrize("route", ["cached_path", "mirror", "replica"])
async def test_every_route_uses_a_base(devices: Devices, tmp_path: Path, route: str) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(write(tmp_path / "db", data=OLD))
    if route == "mirror":
        await ben.sync.add("boats/db", tmp_path / "mirror", mode="mirror")
    elif route == "replica":
        await ben.replicas.add(GROUP, tmp_path / "replica")
        await ana.replicas.approve(GROUP, ben.peer_id)

    async def receive(content: bytes) -> None:
        manifest_id = (await ana.share(write(tmp_path / "db", data=content), replace=True)).manifest_id
        if route == "cached_path":
            assert read(await ben.call(lambda client: client.cached_path("boats/db"))) == {"data": content}
        engine = ben.internals.engine
        await until(lambda: any(one.manifest_id == manifest_id and one.is_whole for one in engine.swarms))

    await receive(OLD)
    before = uploaded_bytes(ana)
    await receive(edited(OLD))
    assert 0 < uploaded_bytes(ana) - before < SIZE // 100


async def two_way(
    devices: Devices, folder: Path, files: dict[str, Any], **settings: Any
) -> tuple[Device, Device]:
    ana, ben = await devices.add("ana"), await devices.add("ben", **settings)
    await ana.sync.add("boats/db", write(folder / "anas/db", files))
    await ben.sync.add("boats/db", write(folder / "bens/db"))
    await until(lambda: read(folder / "bens/db") == read(folder / "anas/db"))
    return ana, ben


async def test_the_first_edit_of_a_received_file_has_a_base(devices: Devices, tmp_path: Path) -> None:
    files = {"data": OLD, "a": b"small" * 100, "video": random.Random(3).randbytes(100_000)}
    _, ben = await two_way(devices, tmp_path, files)
    await until(lambda: "db/data" in snapshots(ben))
    assert snapshots(ben) == {"db/data"}
    write(tmp_path / "bens/db", data=edited(OLD), a=b"small" * 101)  # The sender lacks a part of the base.
    await until(lambda: read(tmp_path / "anas/db") == read(tmp_path / "bens/db"))
    assert 0 < uploaded_bytes(ben) < SIZE // 100


async def test_both_sides_of_a_conflict_have_a_base(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await two_way(devices, tmp_path, {"data": OLD})
    await until(lambda: "db/data" in snapshots(ben) & snapshots(ana))
    await ben.stop()
    before = uploaded_bytes(ana)
    write(tmp_path / "bens/db", data=edited(OLD, b"b"))
    write(tmp_path / "anas/db", data=edited(OLD, b"a"))
    await eventually(lambda: ana.log("boats/db"), lambda versions: len(versions) == 2)
    await ben.start()
    await until(lambda: len(files := read(tmp_path / "anas/db")) == 2 and files == read(tmp_path / "bens/db"))
    assert uploaded_bytes(ana) - before + uploaded_bytes(ben) < SIZE // 50


async def test_received_files_take_only_spare_space_and_give_it_up_first(
    devices: Devices, tmp_path: Path
) -> None:
    rng = random.Random(4)
    files = {name: rng.randbytes(500_000).hex().encode() for name in "abcde"}
    _, ben = await two_way(devices, tmp_path, files, history_bytes=4_000_000)
    await until(lambda: len(snapshots(ben)) == 3)
    own = {name: rng.randbytes(1_000_000) for name in "xyz"}
    for name, content in own.items():
        write(tmp_path / "bens/db", {name: content})
        await until(lambda name=name: f"db/{name}" in snapshots(ben))  # type: ignore[misc]
    assert {f"db/{name}" for name in own} <= snapshots(ben)
    assert ben.internals.engine.history.used_bytes <= 4_000_000


async def test_a_start_takes_the_snapshots_that_are_missing(devices: Devices, tmp_path: Path) -> None:
    _, ben = await two_way(devices, tmp_path, {"data": OLD}, history_bytes=1000)
    await ben.restart(history_bytes=None)
    await until(lambda: snapshots(ben) == {"db/data"})


# --- Access ---


async def request_piece(member: RawMember, device: Device, manifest_id: str, base: Base) -> bytes:
    body = msgspec.msgpack.encode(PieceBody(None, compress=True, base=base))
    status, response = await member.request(device, manifest_id, "pieces/0", body)
    assert status == 200
    return response


async def two_versions(devices: Devices, folder: Path, new: bytes) -> tuple[Device, RawMember, str, str]:
    ana, _ = await upgrade(devices, folder, {"data": OLD}, {"data": new})
    first, second = sorted(await ana.log("boats/db"), key=lambda version: version.version)
    return ana, await raw_member(devices, "ben"), first.manifest_id, second.manifest_id


async def test_a_base_that_the_requester_may_not_read_looks_unknown(devices: Devices, tmp_path: Path) -> None:
    ana, member, old, new = await two_versions(devices, tmp_path, edited(OLD))
    await ana.call(lambda client: client.groups.create("board"))
    secret = (await ana.share(write(tmp_path / "secret", other=OLD), "board")).manifest_id
    ranges = [(0, SIZE // 2)]
    plain = await request_piece(member, ana, new, Base("0" * 64, ranges))
    assert len(await request_piece(member, ana, new, Base(old, ranges))) < len(plain) // 100
    assert await request_piece(member, ana, new, Base(secret, ranges)) == plain
    assert await request_piece(member, ana, new, Base("../state.db", ranges)) == plain
    invalid = [(5, 5), (9, 1), (0, 1 << 40), (SIZE, SIZE + 1), (0, SIZE)]  # The last exceeds the limit.
    assert await request_piece(member, ana, new, Base(old, invalid)) == plain
    await ana.rm("boats/db@1")
    await devices.until_not_served(ana, old)
    assert await request_piece(member, ana, new, Base(old, ranges)) == plain


async def test_withdrawing_the_base_aborts_a_delta(devices: Devices, tmp_path: Path) -> None:
    new = OLD[:150_000] + random.Random(5).randbytes(SIZE)
    ana, member, old, new_id = await two_versions(devices, tmp_path, new)
    await ana.limit(upload=1024)
    request = asyncio.create_task(request_piece(member, ana, new_id, Base(old, [(0, SIZE // 2)])))
    await until(lambda: len(ana.internals.engine.server.uploads))
    await ana.rm("boats/db@1")
    with pytest.raises(aiohttp.ClientError):
        await request


# --- Faulty responses ---


@pytest.mark.parametrize(
    "spoil",
    [
        lambda piece: piece._replace(base_mask=1 << 1023),
        lambda piece: piece._replace(base_mask=-1),
        lambda piece: piece._replace(base_mask=0),
        lambda piece: piece._replace(body=piece.body[:-1]),
        lambda piece: piece._replace(is_compressed=False),
    ],
    ids=["unknown range", "negative mask", "no mask", "short frame", "no encoding"],
)
@pytest.mark.ci_cases("unknown range", "short frame")
async def test_a_faulty_delta_changes_no_file(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, spoil: Callable[[Piece], Piece]
) -> None:
    _, ben = await upgrade(devices, tmp_path, {"data": OLD}, {"data": edited(OLD)})
    sent: list[Piece] = []

    def read_spoiled(*arguments: Any) -> Piece:
        sent.append(read_piece(*arguments))
        return spoil(sent[-1])

    monkeypatch.setattr(server, "read_piece", read_spoiled)
    await ben.sync.add("boats/db", tmp_path / "out/db", mode="mirror")
    await until(lambda: any(piece.base_mask for piece in sent))
    transfers = await eventually(
        ben.transfers.list,
        lambda transfers: any(one.reason_code in ("wrong-pieces", "no-peers", "busy") for one in transfers),
    )
    assert not any(one.done_bytes for one in transfers if one.reason_code)
    assert read(tmp_path / "out/db") == {"data": OLD}


DATA = edited(OLD[:300_000])
TABLE = msgspec.msgpack.encode([(0, len(DATA))])
BASE = [memoryview(OLD[:100_000]), memoryview(OLD[100_000:300_000])]
DELTA = compress_against(memoryview(DATA + TABLE + len(TABLE).to_bytes(4)), BASE)
MANIFEST = Shared({"": DATA}).manifest


@given(st.dictionaries(st.integers(0, len(DELTA) - 1), st.integers(0, 255), max_size=3), st.integers(0, 2))
def test_a_damaged_delta_raises_only_piece_errors(damage: dict[int, int], base_parts: int) -> None:
    frame = bytes(damage.get(at, byte) for at, byte in enumerate(DELTA))
    with suppress(PieceError):
        parts = unpack(memoryview(frame), MANIFEST, BASE[:base_parts], is_compressed=True)
        assert sum(len(data) for _, data in parts) <= 2 * len(DATA)
    assert unpack(memoryview(DELTA), MANIFEST, BASE, is_compressed=True) == [(0, memoryview(DATA))]


@given(st.integers(0, len(DELTA)))
def test_a_cut_off_delta_yields_a_start_of_the_piece(count: int) -> None:
    buffer = memoryview(DELTA[:count].ljust(len(DELTA), b"\0"))
    with suppress(DecompressionError):
        [(_, data)] = unpack_prefix(buffer, MANIFEST, [(0, len(DATA))], BASE, is_compressed=True)
        assert DATA.startswith(data) and (count < len(DELTA) or data == DATA)
