"""The history of a file at real peers: what a change costs, old versions, withdrawn ones, new names, and the trash."""

from __future__ import annotations

import os
import random
from pathlib import Path

import pytest

from peer.follow import follower
from peer.settings import FollowOptions
from peer.verbs import files, versions
from testkit.peers.sessions import Peers, Session, get, host_of, names, share
from testkit.waiting import until
from trimaran.errors import TrimaranError

BIG = random.Random(1).randbytes(3 << 20)


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follower, "GATHER_SECONDS", 0.05)


def write(folder: Path, **contents: bytes | None) -> Path:
    folder.mkdir(exist_ok=True)
    for name, content in contents.items():
        (folder / name).unlink() if content is None else (folder / name).write_bytes(content)
    return folder


def read(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


async def is_available(session: Session, *expected: bool) -> None:
    async def is_listed() -> bool:
        return (
            tuple(each.seeders > 0 for each in await files.versions(host_of(session), "boats/model"))
            == expected
        )

    await until(is_listed)


async def test_what_a_peer_has_is_not_fetched_again(peers: Peers, tmp_path: Path) -> None:
    ana, ben, there = await peers.open("ana"), await peers.open("ben"), tmp_path / "there"
    model = write(tmp_path / "model", weights=BIG, config=b"1")
    await share(ana, model)
    assert (await get(ben, "model", there)).received_bytes == len(BIG) + 1
    longer = BIG[:1_000_000] + bytes(32) + BIG[1_000_000:]
    for change, most_bytes in (
        ({"config": b"22"}, 2),
        ({"weights": longer}, 512 << 10),
        ({"weights": None, "moved": longer}, 0),
    ):
        await share(ana, write(model, **change), replace=True)
        assert (await get(ben, "model", there, replace=True)).received_bytes <= most_bytes
        assert read(there / "model") == read(model)
    await share(ana, model / "moved", "another name")
    assert (await get(ben, "another name", there)).received_bytes == 0


async def test_an_old_version_comes_out_of_the_trash_of_another_peer(peers: Peers, tmp_path: Path) -> None:
    ana, ben, cho = [await peers.open(user) for user in ("ana", "ben", "cho")]
    model = write(tmp_path / "model", weights=BIG, notes=b"good")
    first = read(model)
    await share(ana, model)
    await get(ben, "model", tmp_path / "bens")
    await share(ana, write(model, weights=b"bad", notes=None, new=b"new"), replace=True)
    await get(ben, "model", tmp_path / "bens", replace=True)
    await peers.close(ben)
    await is_available(ana, False, True)
    with pytest.raises(TrimaranError, match="peer"):
        await versions.revert(host_of(ana), "boats/model@1", "")

    ben = await peers.open("ben")
    await ben.start_engine()
    await is_available(ana, True, True)
    assert (await get(cho, "model@1", tmp_path / "chos")).version == 1
    assert read(tmp_path / "chos/model") == first
    found = await versions.diff(host_of(cho), "boats/model@1", None)
    assert [(each.path, each.change) for each in found] == [
        ("new", "added"),
        ("notes", "removed"),
        ("weights", "changed"),
    ]
    assert (await versions.revert(host_of(ana), "boats/model@1", "back")).version == 3
    await get(ana, "model", tmp_path, replace=True)
    assert read(model) == first

    await peers.close(cho)
    assert len(await versions.empty(host_of(ana), None)) == 2
    await versions.empty(host_of(ben), None)
    await get(ben, "model", tmp_path / "bens", replace=True)
    await versions.empty(host_of(ben), None)
    await is_available(ana, True, False, True)


@pytest.mark.parametrize("is_off", [False, True])
async def test_a_withdrawn_version_is_neither_served_nor_reused(
    peers: Peers, tmp_path: Path, is_off: bool
) -> None:
    ana, ben, mal = [await peers.open(user) for user in ("ana", "ben", "mal")]
    model = write(tmp_path / "model", readme=b"one")
    for change in ({}, {"secret": b"the password"}, {"secret": None, "readme": b"two"}):
        await share(ana, write(model, **change), replace=True)
        await get(ben, "model", tmp_path / "bens", replace=True)
    if is_off:
        await peers.close(ben)
    await files.remove(host_of(ana), "boats/model@2")
    ben = await peers.open("ben") if is_off else ben
    engine = await ben.start_engine()
    await until(lambda: len(list(engine.catalog.all_offers())) == 2)
    await is_available(ana, True, True)  # version 1 has the same readme as the withdrawn one

    await share(mal, write(tmp_path / "bait", guess=b"the password"))
    assert (await get(ben, "bait", tmp_path / "bens")).received_bytes == len(b"the password")


async def test_a_copy_whose_version_has_left_the_history_is_still_updated_cheaply(
    peers: Peers, tmp_path: Path
) -> None:
    ana, ben = await peers.open("ana"), await peers.open("ben")
    await share(ana, model := write(tmp_path / "model", weights=BIG, table=BIG[::-1]))
    await get(ben, "model", tmp_path / "bens")
    await share(ana, write(model, weights=BIG + b"more"), replace=True)
    await files.remove(host_of(ana), "boats/model@1")
    catalog = (await ben.start_engine()).catalog
    await until(lambda: not list(catalog.all_offers()))
    assert (await get(ben, "model", tmp_path / "bens", replace=True)).received_bytes < 512 << 10


async def test_local_changes_in_the_trash_are_not_served_and_can_be_restored(
    peers: Peers, tmp_path: Path
) -> None:
    ana, ben, there = await peers.open("ana"), await peers.open("ben"), tmp_path / "there"
    await share(ana, write(tmp_path / "model", notes=b"ana's"))
    await get(ben, "model", there)
    write(there / "model", notes=b"ben's diary")
    assert (await get(ben, "model", there, replace=True)).trashed_changes == [str(there / "model/notes")]
    await share(ana, write(tmp_path / "bait", guess=b"ben's diary"))
    assert (await get(ben, "bait", there)).received_bytes == len(b"ben's diary")

    (trashed,) = await versions.list_trash(host_of(ben), there / "model")
    assert trashed.reason == "changed"
    with pytest.raises(TrimaranError, match="exists"):
        await versions.restore(host_of(ben), Path(trashed.id), None)
    await versions.restore(host_of(ben), Path(trashed.id), tmp_path / "restored")
    assert read(tmp_path / "restored") == {"notes": b"ben's diary"}
    assert await versions.list_trash(host_of(ben), None) == []


@pytest.mark.parametrize("is_off", [False, True])
async def test_a_follower_renames_and_fetches_nothing(peers: Peers, tmp_path: Path, is_off: bool) -> None:
    ana, ben, crew = await peers.open("ana"), await peers.open("ben"), tmp_path / "crew"
    await share(ana, model := write(tmp_path / "model", weights=BIG))
    await ben.follow("boats", crew, FollowOptions())
    (await ben.start_engine()).follower.start()
    await until((crew / "model").exists)
    inode = (crew / "model/weights").stat().st_ino
    if is_off:
        await peers.close(ben)
    await versions.rename(host_of(ana), "boats/model", "final")
    if is_off:
        ben = await peers.open("ben")
        await ben.start_engine(resume=True)
    await until(lambda: names(crew) == {".trimaran", "final"})
    assert (await share(ana, write(model, more=b"more"), replace=True)).name == "final"
    await until((crew / "final/more").exists)
    assert (crew / "final/weights").stat().st_ino == inode

    await versions.rename(host_of(ana), "boats/final", ".git")

    async def is_held_back() -> bool:
        return any("keeps the name final" in each.why for each in (await ben.followed())[0].held_back)

    await until(is_held_back)
    assert names(crew) == {".trimaran", "final"}


async def test_one_file_of_a_folder_is_updated_and_the_rest_is_named(peers: Peers, tmp_path: Path) -> None:
    ana, ben, there = await peers.open("ana"), await peers.open("ben"), tmp_path / "there"
    await share(ana, data := write(tmp_path / "data", labels=b"1", images=b"1"))
    for name in ("labels", "images"):
        await get(ben, "data", there, only=(name,))
    await share(ana, write(data, labels=b"2", images=b"2"), replace=True)
    with pytest.raises(TrimaranError, match="labels"):
        await get(ben, "data", there, only=("labels",))
    assert names(there) == {"data"}
    assert (await get(ben, "data", there, only=("labels",), replace=True)).outdated_files == 1
    assert read(there / "data") == {"labels": b"2", "images": b"1"}

    async def names_new_version() -> bool:
        return (await ben.ps())[0].has_new_version

    await until(names_new_version)


async def test_a_tree_arrives_with_its_times_links_and_names(peers: Peers, tmp_path: Path) -> None:
    ana, ben = await peers.open("ana"), await peers.open("ben")
    tree = write(tmp_path / "tree", **{"xt_MARK.h": b"1", "xt_mark.h": b"2", "aux.h": b"3"})
    os.utime(tree / "aux.h", ns=(1, 1_500_000_000_123_456_789))
    (tree / "snapshot").mkdir()
    (tree / "snapshot/link").symlink_to("../aux.h")
    await share(ana, tree)
    await get(ben, "tree", tmp_path / "there")
    assert names(tmp_path / "there/tree") == names(tree)
    assert (tmp_path / "there/tree/snapshot/link").readlink() == Path("../aux.h")
    assert (tmp_path / "there/tree/aux.h").stat().st_mtime_ns == 1_500_000_000_123_456_789
    with pytest.raises(TrimaranError, match="has come from a group"):
        await ben.share(
            tmp_path / "there/tree/snapshot",
            "boats",
            None,
            replace=False,
            dereference=True,
            on_progress=print,
        )


async def test_one_folder_is_shared_with_two_groups_in_two_versions(peers: Peers, tmp_path: Path) -> None:
    ana, ben = await peers.open("ana"), await peers.open("ben")
    await peers.trackers.group("clients", peers.owner)
    await share(ana, shoot := write(tmp_path / "shoot", one=b"1"))
    await ana.share(write(shoot, two=b"2"), "clients", None, replace=False, on_progress=lambda _: None)
    await peers.close(ana)
    await (await peers.open("ana")).start_engine()
    await get(ben, "shoot", tmp_path / "there")
    assert names(tmp_path / "there/shoot") == {"one"}


async def test_a_content_that_nobody_can_compare_is_not_called_another(peers: Peers, tmp_path: Path) -> None:
    ana, ben = await peers.open("ana"), await peers.open("ben")
    await share(ben, write(tmp_path / "model", notes=b"same"))
    await ben.unshare("boats", "model")
    os.utime(write(tmp_path / "stick", notes=b"same") / "notes", (1, 1))
    with pytest.raises(TrimaranError, match="not known whether they are the same"):
        await share(ana, tmp_path / "stick", "model")


async def test_a_version_that_was_asked_for_by_number_is_not_called_old(peers: Peers, tmp_path: Path) -> None:
    ana, ben = await peers.open("ana"), await peers.open("ben")
    await share(ana, write(tmp_path / "model", notes=b"first"))
    await get(ben, "model@1", tmp_path / "pinned")
    await get(ben, "model", tmp_path / "plain")
    await share(ana, write(tmp_path / "model", notes=b"second"), replace=True)

    async def only_the_plain_one_is() -> bool:
        return [row.has_new_version for row in await ben.ps()] == [False, True]

    await until(only_the_plain_one_is)
