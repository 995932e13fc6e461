"""Two commands on one download at the same time: neither closes the staging folder while the other one uses it."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from peer.storage.staging import Staging
from peer.storage.store import has_chunk
from testkit.peers.devices import Device, Devices, fails
from testkit.waiting import until
from trimaran.chunks import Chunk
from trimaran.reports import DownloadResult, State

SIZE = 4 << 20


class Gate:
    """Threads wait at a closed gate until it is opened."""

    def __init__(self) -> None:
        self.waiting = 0
        self._open = threading.Event()
        self._open.set()

    def shut(self) -> None:
        self._open.clear()

    def open(self) -> None:
        self._open.set()

    def pass_through(self) -> None:
        self.waiting += 1
        assert self._open.wait(30)
        self.waiting -= 1


@pytest.fixture
def gate() -> Iterator[Gate]:
    gate = Gate()
    yield gate
    gate.open()


def behind(gate: Gate, work: Callable[..., object]) -> Callable[..., object]:
    def later(*given: object, **named: object) -> object:
        gate.pass_through()
        return work(*given, **named)

    return later


@pytest.fixture
def source(tmp_path: Path) -> Path:
    source = tmp_path / "hull.bin"
    source.write_bytes(os.urandom(SIZE))
    return source


async def begun(
    devices: Devices, source: Path, *, down: int = 2 << 20
) -> tuple[Device, asyncio.Task[DownloadResult]]:
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)
    return ben, asyncio.create_task(
        ben.get(f"boats/{source.name}", source.parent / "there", down_bytes_per_second=down)
    )


async def test_two_pauses_wait_until_a_piece_is_written(
    devices: Devices, source: Path, gate: Gate, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the thread would write to a closed descriptor, which may have been reused for another file."""
    monkeypatch.setattr(Staging, "receive", behind(gate, Staging.receive))
    closed: list[int] = []
    close = Staging.close

    def note_close(staging: Staging) -> None:
        closed.append(gate.waiting)
        close(staging)

    monkeypatch.setattr(Staging, "close", note_close)
    gate.shut()
    ben, getting = await begun(devices, source)
    await until(lambda: gate.waiting)
    (driver,) = ben.internals.engine.drivers
    pausing = [asyncio.create_task(ben.transfers.pause(f"boats/{source.name}"))]
    await until(lambda: driver.is_stopped)
    pausing.append(asyncio.create_task(ben.transfers.pause(f"boats/{source.name}")))
    await asyncio.wait(pausing, timeout=0.2)
    assert not closed
    gate.open()
    await asyncio.gather(*pausing)
    assert closed == [0]
    await fails("unfinished", getting)
    async with asyncio.timeout(20):
        await ben.get(f"boats/{source.name}", source.parent / "there")
    assert (source.parent / "there/hull.bin").read_bytes() == source.read_bytes()


async def test_a_get_continues_while_an_interrupted_get_is_still_stopping(
    devices: Devices, source: Path, gate: Gate, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Staging, "sync", behind(gate, Staging.sync))
    ben, first = await begun(devices, source)
    engine = ben.internals.engine
    await ben.until_transfers(lambda rows: rows and rows[0].done_bytes)
    gate.shut()
    first.cancel()
    await until(lambda: gate.waiting)
    second = asyncio.create_task(
        ben.get(f"boats/{source.name}", source.parent / "there", down_bytes_per_second=1 << 20)
    )
    await until(lambda: any(len(live.listeners) == 2 for live in engine.sync.copies))
    gate.open()
    await asyncio.wait({first})
    # The download would therefore also resume after a kill.
    await until(lambda: (saved := engine.database.copies()[0]).request and not saved.is_paused)
    await second
    assert (source.parent / "there/hull.bin").read_bytes() == source.read_bytes()


async def rotten(ben: Device, getting: asyncio.Task[DownloadResult], folder: Path) -> None:
    """Pause a download halfway, and corrupt its pieces."""
    await ben.until_transfers(lambda rows: rows and rows[0].done_bytes >= SIZE // 2)
    await ben.transfers.pause("boats/hull.bin")
    await asyncio.gather(getting, return_exceptions=True)
    (part,) = folder.glob(".*.part/*")
    with part.open("r+b") as file:
        file.write(b"rotten__" * (SIZE // 8))


async def test_pause_interrupts_the_verification_of_downloaded_pieces(
    devices: Devices, source: Path, gate: Gate, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Hashing a terabyte is slow, and `pause` must not wait for it. The corrupt pieces must still be found."""
    ben, getting = await begun(devices, source)
    await rotten(ben, getting, source.parent / "there")
    hashed: list[bool] = []

    def hash_slowly(descriptor: int, chunk: Chunk, file_bytes: int) -> bool:
        gate.pass_through()
        hashed.append(has_chunk(descriptor, chunk, file_bytes))
        return hashed[-1]

    monkeypatch.setattr("peer.storage.staging.has_chunk", hash_slowly)
    gate.shut()
    await ben.transfers.resume(f"boats/{source.name}")
    await until(lambda: gate.waiting)
    pausing = asyncio.create_task(ben.transfers.pause(f"boats/{source.name}"))
    await asyncio.wait({pausing}, timeout=0.2)
    gate.open()
    await pausing
    assert len(hashed) == 1
    assert [row.state for row in await ben.transfers.list()] == [State.PAUSED]
    await ben.get(f"boats/{source.name}", source.parent / "there")
    assert (source.parent / "there/hull.bin").read_bytes() == source.read_bytes()


async def test_two_gets_of_one_download_have_the_same_report(devices: Devices, source: Path) -> None:
    ben, first = await begun(devices, source)
    one, two = await asyncio.gather(
        first, ben.get(f"boats/{source.name}", source.parent / "there", down_bytes_per_second=2 << 20)
    )
    assert one.received_bytes == two.received_bytes == SIZE
    assert one.sources == two.sources != []
