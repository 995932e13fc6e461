"""A staging folder stays open until the threads that use it have finished, even if its download ends."""

from __future__ import annotations

import asyncio
import os
import threading
from pathlib import Path
from typing import Any

import pytest

from peer.storage.staging import Staging
from peer.storage.updates.updater import Updater
from testkit.files import names
from testkit.peers.devices import Devices, fast
from testkit.waiting import until
from trimaran.errors import TrimaranError
from trimaran.reports import State


@pytest.mark.parametrize("method", ["pause", "cancel"])
@pytest.mark.parametrize("step", ["reuse", "apply_plan"])
@pytest.mark.ci_cases("apply_plan-pause")
async def test_staging_is_not_closed_or_deleted_while_a_thread_uses_it(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str, method: str
) -> None:
    source, there = tmp_path / "boat", tmp_path / "there"
    source.write_bytes(os.urandom(1_000_000))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)
    await ben.get("boats/boat", there)
    source.write_bytes(os.urandom(1_000_000))
    await ada.share(source, replace=True)
    reached, go = threading.Event(), threading.Event()
    owner = Staging if step == "reuse" else Updater
    done = getattr(owner, step)

    def held_up(*given: object, **options: object) -> object:
        reached.set()
        go.wait(10)
        return done(*given, **options)

    monkeypatch.setattr(owner, step, held_up)
    getting = asyncio.create_task(ben.get("boats/boat", there, replace=True))
    await until(reached.is_set)
    ending = asyncio.create_task(getattr(ben.transfers, method)("boats/boat"))
    await asyncio.wait({ending}, timeout=0.3)
    too_soon = ending.done()
    go.set()
    said = (await asyncio.gather(ending, getting, return_exceptions=True))[0]
    assert not too_soon
    if step == "apply_plan":  # The download completed before it could be cancelled.
        assert isinstance(said, TrimaranError) and said.code == "complete"
    is_paused = (step, method) == ("reuse", "pause")
    assert [row.state for row in await ben.transfers.list()] == [
        State.PAUSED if is_paused else State.COMPLETE
    ]
    await ben.get("boats/boat", there, replace=True)
    assert names(there) == {"boat", ".trimaran"}
    assert (there / "boat").read_bytes() == source.read_bytes()
    assert [row.state for row in await ben.transfers.list()] == [State.COMPLETE]


async def test_staging_created_during_an_interrupted_command_belongs_to_a_download(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source, there = tmp_path / "boat", tmp_path / "there"
    source.write_bytes(os.urandom(1000))
    ada, ben = await devices.add("ada"), await devices.add("ben")
    await ada.share(source)
    reached, go = threading.Event(), threading.Event()
    create = Staging.__init__

    def held_up(*given: Any) -> None:
        create(*given)
        reached.set()
        go.wait(10)

    with monkeypatch.context() as patched:
        patched.setattr(Staging, "__init__", held_up)
        getting = asyncio.create_task(ben.get("boats/boat", there))
        await until(reached.is_set)
        getting.cancel()
        await asyncio.wait({getting}, timeout=0.1)
        go.set()
        await asyncio.gather(getting, return_exceptions=True)
    assert [row.state for row in await ben.transfers.list()] == [State.PAUSED]
    await ben.get("boats/boat", there)
    assert names(there) == {"boat"}


async def test_staging_is_not_closed_during_an_fsync(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    source = tmp_path / "boat"
    source.write_bytes(os.urandom(1_000_000))
    ada, ben = await devices.add("ada"), await devices.add("ben", timings=fast(flush_seconds=0.01))
    await ada.share(source)
    reached, go, closed = threading.Event(), threading.Event(), threading.Event()
    sync, close = Staging.sync, Staging.close

    def held_up(store: Staging) -> None:
        reached.set()
        go.wait(10)
        sync(store)

    def noted(store: Staging) -> None:
        closed.set()
        close(store)

    monkeypatch.setattr(Staging, "sync", held_up)
    monkeypatch.setattr(Staging, "close", noted)
    getting = asyncio.create_task(ben.get("boats/boat", tmp_path / "there", down_bytes_per_second=600_000))
    await until(reached.is_set)
    await ben.until_transfers(lambda rows: rows[0].done_bytes == 1_000_000)
    await asyncio.wait({getting}, timeout=0.3)
    too_soon = closed.is_set()
    go.set()
    await getting
    assert not too_soon
