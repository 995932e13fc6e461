"""Two commands on one download at the same time: neither closes the part while the other one uses it."""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from peer.storage import part_store as store_module
from peer.storage.part_files import PartFile
from peer.storage.part_store import PartStore
from testkit.peers.sessions import Peers, Session, get, share
from testkit.waiting import until
from trimaran.errors import TrimaranError
from trimaran.reports import State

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


async def begun(peers: Peers, source: Path, *, down: int = 2 << 20) -> tuple[Session, asyncio.Task[object]]:
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    return ben, asyncio.create_task(get(ben, source.name, source.parent / "there", down=down))


async def test_two_pauses_wait_until_a_piece_is_written(
    peers: Peers, source: Path, gate: Gate, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the thread would write to a closed descriptor, which may belong to another file."""
    monkeypatch.setattr(PartFile, "write", behind(gate, PartFile.write))
    closed = []
    close = PartStore.close
    monkeypatch.setattr(PartStore, "close", lambda store: (closed.append(gate.waiting), close(store)))
    gate.shut()
    ben, getting = await begun(peers, source)
    await until(lambda: gate.waiting)
    (driver,) = (await ben.start_engine()).downloads.drivers()
    pausing = [asyncio.create_task(ben.pause("boats", source.name))]
    await until(lambda: driver.is_stopped)
    pausing.append(asyncio.create_task(ben.pause("boats", source.name)))
    await asyncio.wait(pausing, timeout=0.2)
    assert not closed
    gate.open()
    await asyncio.gather(*pausing)
    assert closed == [0]
    with pytest.raises(TrimaranError, match="paused by another command"):
        await getting
    async with asyncio.timeout(20):
        await get(ben, source.name, source.parent / "there")
    assert (source.parent / "there/hull.bin").read_bytes() == source.read_bytes()


async def test_a_get_continues_while_an_interrupted_get_is_still_stopping(
    peers: Peers, source: Path, gate: Gate, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(PartStore, "close", behind(gate, PartStore.close))
    ben, first = await begun(peers, source)
    engine = await ben.start_engine()
    await until(lambda: any(driver.received_bytes for driver in engine.downloads.drivers()))
    gate.shut()
    first.cancel()
    await until(lambda: gate.waiting)
    second = asyncio.create_task(get(ben, source.name, source.parent / "there", down=1 << 20))
    await until(lambda: any(each.waiting_commands for each in engine.downloads.unfinished.values()))
    gate.open()
    await asyncio.wait({first})
    # So the download would also continue after a kill.
    await until(lambda: engine.database.records()[0].state is State.DOWNLOADING)
    await second
    assert (source.parent / "there/hull.bin").read_bytes() == source.read_bytes()


async def rotten(ben: Session, getting: asyncio.Task[object], folder: Path) -> None:
    """Pause a download halfway, and damage its pieces."""
    async with asyncio.timeout(20):
        while not (rows := await ben.ps()) or rows[0].done_bytes < SIZE // 2:
            await asyncio.sleep(0.01)
    await ben.pause("boats", "hull.bin")
    await asyncio.gather(getting, return_exceptions=True)
    (part,) = folder.iterdir()
    with part.open("r+b") as file:
        file.write(b"rotten__" * (SIZE // 8))


async def test_a_get_during_verify_fetches_the_wrong_pieces_again(
    peers: Peers, source: Path, gate: Gate, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The download must wait for the end of `verify`. Otherwise it would complete with the wrong pieces in it."""
    ben, getting = await begun(peers, source)
    await rotten(ben, getting, source.parent / "there")
    monkeypatch.setattr(store_module, "wrong_pieces", behind(gate, store_module.wrong_pieces))
    gate.shut()
    verifying = asyncio.create_task(ben.verify("boats", source.name))
    await until(lambda: gate.waiting)
    with pytest.raises(TrimaranError, match="is being verified already"):
        await ben.verify("boats", source.name)
    again = asyncio.create_task(get(ben, source.name, source.parent / "there"))
    engine = await ben.start_engine()
    await until(lambda: any(each.waiting_commands for each in engine.downloads.unfinished.values()))
    gate.open()
    assert "wrong piece" in (await verifying).reason
    await again
    assert (source.parent / "there/hull.bin").read_bytes() == source.read_bytes()


async def test_pause_interrupts_verify(
    peers: Peers, source: Path, gate: Gate, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Verifying a terabyte takes long, and `pause` must not wait for it."""
    ben, getting = await begun(peers, source)
    await rotten(ben, getting, source.parent / "there")
    monkeypatch.setattr(store_module, "wrong_pieces", behind(gate, store_module.wrong_pieces))
    gate.shut()
    verifying = asyncio.create_task(ben.verify("boats", source.name))
    await until(lambda: gate.waiting)
    pausing = asyncio.create_task(ben.pause("boats", source.name))
    await asyncio.sleep(0)
    gate.open()
    with pytest.raises(TrimaranError, match="not verified completely"):
        await verifying
    await pausing
    (row,) = await ben.ps()
    assert row.state is State.PAUSED


async def test_two_gets_of_one_download_have_the_same_report(peers: Peers, source: Path) -> None:
    ben, first = await begun(peers, source)
    one, two = await asyncio.gather(first, get(ben, source.name, source.parent / "there", down=2 << 20))
    assert one.received_bytes == two.received_bytes == SIZE
    assert one.sources == two.sources != []
