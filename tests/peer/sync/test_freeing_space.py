"""No command discards content unless another device has just verified it on its own disk."""

from __future__ import annotations

import asyncio
import os
import shutil
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from testkit.files import arrives, read, write
from testkit.peers.devices import Device, Devices, fails, fast
from testkit.peers.replicas import BIG, Crew
from testkit.waiting import eventually, until
from trimaran.reports import Progress, SyncState

SHARE = "boats/work"
FILES = {"brief": b"first", "raw/film": BIG, "raw/notes": b"none"}


@dataclass
class Pair:
    """Ana syncs a share. Ben has downloaded it, and his device notices no change to it by itself."""

    ana: Device
    ben: Device
    anas: Path
    bens: Path

    async def is_refused(self) -> str:
        """Assert that Ana can neither deselect nor unshare the files, and return the reason."""
        await fails("last-copy", self.ana.unshare(SHARE))
        error = await fails("last-copy", self.ana.sync.select(SHARE, self.anas, remove=["raw"]))
        assert read(self.anas) == FILES
        assert [report.exclude for report in await self.ana.sync.list()] == [()]
        return error.message


async def until_copies(device: Device, count: int) -> None:
    await eventually(lambda: device.files.info(SHARE), lambda info: len(info.holders) == count)


@pytest.fixture
async def pair(devices: Devices, tmp_path: Path) -> Pair:
    # Each response covers one chunk, so every file takes several requests.
    ben = await devices.add("ben", timings=fast(rescan_seconds=3600, piece_read_seconds=0))
    ana = await devices.add("ana")
    await ana.sync.add(SHARE, write(tmp_path / "anas", FILES))
    bens = Path((await ben.get(SHARE, tmp_path / "bens")).path)
    await until_copies(ana, 2)
    return Pair(ana, ben, tmp_path / "anas", bens)


def flip_last_byte(path: Path) -> None:
    """Damage a file as a failing disk does, without changing its size or time."""
    status = path.stat()
    path.write_bytes(BIG[:-1] + bytes([BIG[-1] ^ 1]))
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))


@pytest.mark.parametrize(
    "damage",
    [Path.unlink, flip_last_byte, lambda path: os.truncate(path, 100_000)],
    ids=["deleted", "altered", "truncated"],
)
@pytest.mark.parametrize("command", ["select", "unshare"])
@pytest.mark.ci_cases("select-deleted", "select-altered", "unshare-truncated")
async def test_a_copy_that_only_the_index_lists_does_not_count(
    pair: Pair, damage: Callable[[Path], None], command: str
) -> None:
    damage(pair.bens / "raw/film")
    ana = pair.ana
    call = ana.unshare(SHARE) if command == "unshare" else ana.sync.select(SHARE, pair.anas, remove=["raw"])
    assert "anas/raw/film in boats. ben's" in (await fails("last-copy", call)).message
    assert read(pair.anas) == FILES
    assert [report.exclude for report in await ana.sync.list()] == [()]


async def test_a_device_that_cannot_be_asked_confirms_nothing(pair: Pair) -> None:
    del pair.ben.internals.engine.server.routes["POST", "verify", False]  # As in release 1.2.
    assert "upgraded to release 1.3" in await pair.is_refused()
    await pair.ben.stop()
    await pair.is_refused()

    await pair.ben.start()
    await eventually(lambda: pair.ana.files.info(SHARE), lambda info: len(info.peers) == 2)
    progress: list[Progress] = []
    await pair.ana.sync.select(SHARE, pair.anas, remove=["raw"], on_progress=progress.append)
    assert read(pair.anas).keys() == {"brief"} and not await pair.ana.trash.list()
    assert any(0 < step.done_bytes < len(BIG) for step in progress)


async def test_two_devices_on_one_directory_are_one_copy(devices: Devices, tmp_path: Path) -> None:
    ana, ben, cy = [await devices.add(name) for name in ("ana", "ben", "cy")]
    await ana.share(write(tmp_path / "work", FILES))
    await cy.sync.add(SHARE, nas := tmp_path / "nas", mode="receive-only")
    await cy.sync.wait()
    await ben.share(nas, name="work")
    await until_copies(cy, 3)
    await ana.stop()
    error = await fails("last-copy", cy.sync.select(SHARE, nas, remove=["raw"]))
    assert "ben's device has no intact copy" in error.message
    await fails("already-synced", ben.sync.add("boats/raw", nas / "raw"))
    assert read(nas) == FILES


async def test_a_new_group_of_the_same_name_is_not_asked(devices: Devices, tmp_path: Path) -> None:
    ben, trackers = await devices.add("ben"), devices.trackers
    await ben.sync.add(SHARE, bens := write(tmp_path / "bens", FILES))
    await ben.stop()
    await trackers.call("DELETE", "/v1/groups/boats", login=devices.owner_login)
    await trackers.group("boats", await trackers.user("mal"), {"ben": devices.owner_login})
    mal = await devices.sign_in("mal")
    await mal.sync.add(SHARE, write(tmp_path / "mals", FILES))
    await ben.start()
    await ben.until_sync(lambda report: report.reason_code == "group-replaced")
    error = await fails("last-copy", ben.sync.select(SHARE, bens, remove=["raw"]))
    assert "mal" not in error.message and read(bens) == FILES


async def test_a_device_that_is_freeing_a_file_does_not_vouch_for_it(pair: Pair) -> None:
    server = pair.ben.internals.engine.server
    verify, is_asked, may_respond = server.routes["POST", "verify", False], asyncio.Event(), asyncio.Event()

    async def slow_verify(*arguments: Any) -> Any:
        response = await verify(*arguments)
        is_asked.set()
        await may_respond.wait()
        return response

    # Ben's device has confirmed the file, and Ana's has yet to learn that, and to delete it.
    server.routes["POST", "verify", False] = slow_verify
    freeing = asyncio.create_task(pair.ana.sync.select(SHARE, pair.anas, remove=["raw/notes"]))
    await is_asked.wait()
    assert "work/raw/notes in boats" in (await fails("last-copy", pair.ben.unshare(SHARE))).message

    # What Ana publishes during the check needs a confirmation too.
    write(pair.anas, {"raw/notes": "only here"})
    await eventually(lambda: pair.ana.files.info(SHARE), lambda info: info.version == 2)
    await pair.ana.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    may_respond.set()
    await fails("last-copy", freeing)
    assert (pair.anas / "raw/notes").read_text() == "only here"


async def test_narrowing_the_patterns_deletes_no_file(pair: Pair) -> None:
    await pair.ben.stop()
    await pair.ana.sync.add(SHARE, include=["brief"], exclude=["raw"])
    await pair.ana.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    assert read(pair.anas) == FILES


async def test_the_trash_and_the_cache_name_their_last_copies(pair: Pair) -> None:
    ana, ben = pair.ana, pair.ben

    async def last_copies() -> tuple[list[str], list[int]]:
        trashed = await ben.call(lambda client: client.trash.last_copies())
        cached = await ben.call(lambda client: client.cache.last_copies(in_use=True))
        return [Path(item.path).name for item in trashed], [item.version for item in cached]

    await ben.call(lambda client: client.cache._fetch("boats", "work", None, None))
    assert await last_copies() == ([], [])
    await ana.sync.remove(SHARE)
    await ana.share(
        write(pair.anas, brief="second", **{"raw/notes": "first"}), "boats", name="work", replace=True
    )
    await ben.get(SHARE, pair.bens.parent, replace=True)
    # The first content of `brief` is still in the share. Of the other file, Ana has only a snapshot.
    assert await last_copies() == (["notes"], [1])
    assert await ben.call(lambda client: client.cache.last_copies()) == []  # It was used in the last day.


async def test_a_replica_confirms_only_what_it_keeps(devices: Devices, tmp_path: Path) -> None:
    crew = Crew(devices)
    ana = await crew.start("ana")
    directory = await crew.add_replica("ben")
    await crew.add_replica("cho")
    await crew.share_two_versions()
    await crew.until_replicated("model", 2, 2)
    await crew["cho"].replicas.remove("boats", verify=True)
    # The first version is in Ana's history store, and in the directory that Cho is about to delete.
    error = await fails("last-copy", crew["ben"].replicas.remove("boats", verify=True))
    assert "model/notes, model/weights" in error.message
    assert [replica.user for replica in (await ana.replicas.list("boats")).replicas] == ["ben"]
    await ana.unshare("boats/model")
    assert directory.is_dir()


# --- The answer "free" ---

DOCUMENTS = {f"{name}/{number}": f"{name} {number}".encode() for name in "abcd" for number in range(6)}


async def syncing(devices: Devices, root: Path) -> Pair:
    pair = Pair(await devices.add("ana"), await devices.add("ben"), root / "anas", root / "bens")
    await pair.ana.sync.add(SHARE, write(pair.anas, DOCUMENTS))
    await pair.ben.sync.add(SHARE, pair.bens)
    await until_copies(pair.ana, 2)
    return pair


async def test_freeing_keeps_all_deleted_files_for_the_group(devices: Devices, tmp_path: Path) -> None:
    pair = await syncing(devices, tmp_path)
    ana, ben = pair.ana, pair.ben
    (pair.bens / "a").rename(tmp_path / "a")  # This is too little for a question.
    await until(lambda: not (pair.anas / "a").exists())
    await ben.stop()
    shutil.rmtree(pair.bens / "b")
    shutil.rmtree(pair.bens / "c")
    (pair.bens / "d/0").unlink()
    await ben.start()
    question = await ben.until_asked("mass-deletion", 15)
    assert "free" in question.answers

    await ana.stop()
    await fails("last-copy", ben.sync.answer(SHARE, "free"))
    assert (await ben.sync.list())[0].questions == [question]
    await ana.start()
    await eventually(lambda: ben.files.info(SHARE), lambda info: info.seeders)
    report = await ben.sync.answer(SHARE, "free", question=question.id)
    assert report.exclude == ("/a", "/b", "/c", "/d/0") and not report.questions

    await ben.restart()
    write(pair.bens, later="later")
    await until(lambda: read(pair.anas) == DOCUMENTS | {"later": b"later"})
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    assert read(pair.bens).keys() == {"later", *(f"d/{number}" for number in range(1, 6))}
    await ben.sync.select(SHARE, pair.bens, add=["a", "b", "c", "d/0"])
    await until(lambda: read(pair.bens) == read(pair.anas) == DOCUMENTS | {"later": b"later"})


async def test_freeing_leaves_emptied_files_to_another_answer(devices: Devices, tmp_path: Path) -> None:
    pair = await syncing(devices, tmp_path)
    await pair.ana.stop()
    for name in "abc":
        shutil.rmtree(pair.anas / name)
    write(pair.anas, {"d/0": ""})
    await pair.ana.start()
    await pair.ana.until_sync(lambda report: report.questions)
    (question,) = (await pair.ana.sync.answer(SHARE, "free")).questions
    assert question.paths == [f"{pair.anas}/d/0"] and "free" not in question.answers
    await pair.ana.sync.answer(SHARE, "restore")
    await arrives(pair.anas / "d/0", "d 0")
    assert read(pair.bens) == DOCUMENTS
