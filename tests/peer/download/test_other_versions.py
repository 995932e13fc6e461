"""Downloads of a file that has several versions: pieces are reused, and downloads of a replaced version move on."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from testkit.peers.sessions import Peers, get, names, share
from testkit.waiting import until
from trimaran.errors import TrimaranError
from trimaran.reports import Progress, State


async def test_no_other_file_reuses_a_version_that_was_removed(peers: Peers, tmp_path: Path) -> None:
    """Otherwise a member who knows only its hashes could make this peer serve it again."""
    source, there = tmp_path / "source/boat", tmp_path / "there"
    source.parent.mkdir()
    source.write_bytes(os.urandom(3_000_000))
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    await get(ben, "boat", there)
    with source.open("r+b") as file:
        file.write(b"changed")
    await peers.close(ben)
    await share(ada, source, replace=True)
    await (await ada.account()).trackers.remove_version("boats", "boat", 1)
    ben = await peers.open("ben")
    with pytest.raises(TrimaranError):  # the command starts ben's peer, and then finds no such file
        await get(ben, "no such boat", there)
    engine = await ben.start_engine()
    await until(lambda: not list(engine.catalog.all_offers()))
    await share(ada, source, "bait")
    assert (await get(ben, "bait", there)).received_bytes == 3_000_000


async def test_only_damaged_pieces_of_a_complete_file_are_fetched_again(peers: Peers, tmp_path: Path) -> None:
    """The size and time of the file are unchanged, but its bytes are not."""
    source, there = tmp_path / "source/boat", tmp_path / "there"
    source.parent.mkdir()
    source.write_bytes(os.urandom(3_000_000))
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    await get(ben, "boat", there)
    looks = (there / "boat").stat()
    with (there / "boat").open("r+b") as file:
        file.write(b"rotten")
    os.utime(there / "boat", ns=(looks.st_atime_ns, looks.st_mtime_ns))
    assert (await ben.verify("boats", "boat")).state is State.CHANGED
    await peers.close(ben)
    ben = await peers.open("ben")
    with pytest.raises(TrimaranError) as refused:
        await get(ben, "boat", there)
    assert "--replace" in refused.value.hint
    ben.engine.catalog.show_group("boats", tries_again=True)  # as when the user has joined the group again
    assert [row.state for row in await ben.ps()] == [State.CHANGED]
    assert (await get(ben, "boat", there, replace=True)).received_bytes <= 256 << 10
    assert (there / "boat").read_bytes() == source.read_bytes()
    assert (await ben.verify("boats", "boat")).state is State.COMPLETE


@pytest.mark.parametrize("restarted", [False, True])
async def test_pieces_are_reused_from_an_unfinished_download_of_the_previous_version(
    peers: Peers, tmp_path: Path, *, restarted: bool
) -> None:
    source, there = tmp_path / "source/boat", tmp_path / "there"
    source.parent.mkdir()
    source.write_bytes(os.urandom(6_000_000))
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    done = asyncio.Event()

    def half(progress: Progress) -> None:
        if progress.done_bytes > 3_000_000:
            done.set()

    getting = asyncio.create_task(get(ben, "boat", there, down=4_000_000, on_progress=half))
    await asyncio.wait_for(done.wait(), 20)
    await ben.pause("boats", "boat")
    with pytest.raises(TrimaranError):
        await getting
    with source.open("r+b") as file:
        file.write(b"changed")
    await share(ada, source, replace=True)
    if restarted:
        await peers.close(ben)
        ben = await peers.open("ben")
    report = await get(ben, "boat", there)
    assert report.received_bytes < 3_300_000
    assert (there / "boat").read_bytes() == source.read_bytes()
    assert names(there) == {"boat"}  # the part of the old version is deleted
    assert [row.manifest_id for row in await ben.ps()] == [report.manifest_id]


@pytest.mark.parametrize("served", [False, True])
async def test_get_moves_on_if_no_peer_has_the_replaced_version(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, *, served: bool
) -> None:
    peers.set_timings(superseded_seconds=0.5)
    source, there = tmp_path / "source/boat", tmp_path / "there"
    source.parent.mkdir()
    source.write_bytes(os.urandom(6_000_000))
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    serving = asyncio.create_task(ben.serve_forever()) if served else None
    done = asyncio.Event()

    def begun(progress: Progress) -> None:
        if progress.done_bytes:
            done.set()

    getting = asyncio.create_task(get(ben, "boat", there, down=2_000_000, on_progress=begun))
    await asyncio.wait_for(done.wait(), 20)
    source.write_bytes(os.urandom(1000))
    await share(ada, source, replace=True)
    assert (await asyncio.wait_for(getting, 20)).version == 2
    assert (there / "boat").read_bytes() == source.read_bytes()
    assert names(there) == {"boat"}
    if serving is not None:
        serving.cancel()


async def test_get_fetches_the_new_version_if_the_file_is_replaced_before_its_manifest_arrives(
    peers: Peers, tmp_path: Path
) -> None:
    source, there = tmp_path / "source/boat", tmp_path / "there"
    source.parent.mkdir()
    source.write_bytes(b"old")
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await share(ada, source)
    await peers.close(ada)
    waits = asyncio.Event()
    getting = asyncio.create_task(get(ben, "boat", there, on_progress=lambda _: waits.set()))
    await asyncio.wait_for(waits.wait(), 20)
    source.write_bytes(b"changed")
    await share(await peers.open("ada"), source, replace=True)
    assert (await asyncio.wait_for(getting, 20)).size_bytes == 7
    assert (there / "boat").read_bytes() == b"changed"


async def test_downloads_of_a_replaced_version_do_not_wait_for_each_other(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The two downloads are connected, but neither has the pieces that the other one misses."""
    peers.set_timings(superseded_seconds=1)
    source = tmp_path / "source/boat"
    source.parent.mkdir()
    source.write_bytes(os.urandom(6_000_000))
    ada = await peers.open("ada")
    await share(ada, source)
    getting = []
    for name in ("ben", "cleo"):
        begun = asyncio.Event()

        def note(progress: Progress, begun: asyncio.Event = begun) -> None:
            if progress.done_bytes:
                begun.set()

        session = await peers.open(name)
        getting.append(
            asyncio.create_task(get(session, "boat", tmp_path / f"{name}s", down=1_000_000, on_progress=note))
        )
        await asyncio.wait_for(begun.wait(), 20)
    source.write_bytes(os.urandom(1000))
    await share(ada, source, replace=True)
    assert [report.version for report in await asyncio.wait_for(asyncio.gather(*getting), 20)] == [2, 2]
