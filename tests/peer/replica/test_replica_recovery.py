"""A replica's directory describes itself: its history can be recovered without its home and without the trackers."""

from __future__ import annotations

import asyncio
import errno
import os
import shutil
from pathlib import Path

import pytest

from peer.manifest import Manifest
from peer.replica.inventory import Inventory
from peer.replica.objects import StoredShare
from testkit.files import read, write
from testkit.peers.devices import fails
from testkit.peers.replicas import BIG, Crew, flip_bit, object_with, stored_contents
from testkit.waiting import eventually, until


async def test_every_version_is_exported_from_a_copy_of_the_directory(crew: Crew) -> None:
    folder = await crew.add_replica("ben")
    first, second = await crew.share_two_versions()
    tagged = await crew["ana"].tag("boats/model@1", "stable")
    await eventually(lambda: crew["ben"].replicas.versions(folder), lambda versions: versions[0].tags)
    await crew["ben"].stop()
    backup, replicas = shutil.copytree(folder, crew.directory / "backup"), crew["ana"].replicas
    await crew["ana"].call(lambda client: client.groups.delete("boats"))

    listed = [
        (version.name, version.version, version.is_whole) for version in await replicas.versions(backup)
    ]
    assert listed == [("model", 1, True), ("model", 2, True)]
    await replicas.export(backup, "model@1", crew.directory / "first")
    await replicas.export(backup, "model", crew.directory / "second")
    assert (read(crew.directory / "first"), read(crew.directory / "second")) == (first, second)
    for suffix in ("stable", tagged.manifest_id):
        await replicas.export(backup, f"model@{suffix}", crew.directory / suffix)
        assert read(crew.directory / suffix) == first
    await fails("target-exists", replicas.export(backup, "model", crew.directory / "first"))
    await fails("not-found", replicas.export(backup, "model@3", crew.directory / "third"))

    flip_bit(object_with(backup, BIG))
    await fails("integrity", replicas.export(backup, "model@1", crew.directory / "damaged"))
    exported = read(crew.directory / "damaged")
    assert len(exported.pop("weights.damaged")) == len(BIG)
    assert exported == {"notes": b"first", "empty": b""}


async def test_a_new_home_adopts_the_directory_of_a_lost_one(crew: Crew) -> None:
    folder = await crew.add_replica("ben")
    first, second = await crew.share_two_versions()
    await crew["ana"].unshare("boats/model")
    lost_peer_id = crew["ben"].peer_id
    await crew["ben"].stop()
    await crew.start("cho")
    await crew.devices.promote("cho")
    await fails("folder-in-use", crew["cho"].replicas.add("boats", folder))

    await crew["ana"].replicas.remove("boats", lost_peer_id)
    await crew["cho"].replicas.add("boats", folder)
    await crew.until_replicated("model", 1, 1)
    assert (await crew.fetch("model@1"), await crew.fetch("model")) == (first, second)
    assert (await crew.report("cho")).orphaned == []


async def test_objects_that_change_while_the_daemon_is_stopped_stop_counting(crew: Crew) -> None:
    folder = await crew.add_replica("ben")
    await crew.share_two_versions()
    await crew["ana"].unshare("boats/model")
    await crew["ben"].stop()
    object_with(folder, b"first").unlink()
    (edited := object_with(folder, b"second")).chmod(0o644)
    edited.write_bytes(b"SECOND")
    await crew.start("ben")
    await crew.reconcile("ben")
    await crew.until_replicated("model", 0, 0)


async def test_plain_files_follow_each_version_and_take_no_space(crew: Crew) -> None:
    folder = await crew.add_replica("ben")
    model = write(crew.directory / "model", {"run": b"script", "entry/inner": b"1", "twin": b"1"})
    (model / "link").symlink_to("run")
    await crew.share(model)
    assert (folder / "model/link").readlink() == Path("run")
    (folder / "model/entry/mine").write_bytes(b"added by hand")

    shutil.rmtree(model / "entry")
    (model / "link").unlink()
    (model / "run").chmod(0o755)
    await crew.share(write(model, {"entry": b"2", "link/inner": b"3"}))
    assert read(folder / "model") == read(model)
    assert os.access(folder / "model/run", os.X_OK)
    assert stored_contents(folder) == [b"1", b"2", b"3", b"added by hand", b"script"]
    assert [Path(entry.path).name for entry in await crew["ben"].trash.list()] == ["mine"]


async def test_a_concurrent_round_does_not_bring_the_previous_plain_files_back(
    crew: Crew, monkeypatch: pytest.MonkeyPatch
) -> None:
    await crew.add_replica("ben")
    model = write(crew.directory / "model", notes=b"first")
    await crew.share(model)
    show, shown = Inventory._show, []
    rounds: list[asyncio.Task[None]] = []

    async def show_and_start_a_round(self: Inventory, share: StoredShare, manifest: Manifest) -> None:
        shown.append(manifest.id)
        await show(self, share, manifest)
        if not rounds:
            rounds.append(asyncio.create_task(self._update_plain_files(share)))
            await asyncio.sleep(0)

    monkeypatch.setattr(Inventory, "_show", show_and_start_a_round)
    second = await crew.share(write(model, notes=b"second"))
    await rounds[0]
    assert set(shown) == {second.manifest_id}


async def test_an_entry_of_the_user_is_never_replaced_by_plain_files(crew: Crew) -> None:
    folder = await crew.add_replica("ben")
    write(folder / "model", notes=b"mine")
    await crew.share(write(crew.directory / "model", notes=b"1"))
    assert read(folder / "model") == {"notes": b"mine"}
    assert (await crew.report("ben")).export_only == ["model"]


async def test_a_disk_without_hard_links_still_stores_every_version(
    crew: Crew, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unsupported(*_: object) -> None:
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(Path, "hardlink_to", unsupported)
    await crew.add_replica("ben")
    first, _ = await crew.share_two_versions()
    await crew["ana"].unshare("boats/model")
    assert (await crew.report("ben")).export_only == ["model"]
    assert await crew.fetch("model@1") == first


async def test_the_files_of_a_withdrawn_version_are_reused_for_its_author(crew: Crew) -> None:
    folder = await crew.add_replica("ben")
    await crew.share(model := write(crew.directory / "model", weights=BIG, secret=b"leaked"))
    inode = object_with(folder, BIG).stat().st_ino
    await crew["ben"].stop()
    await crew.share(write(model, secret=None), wait=False)
    await crew["ana"].rm("boats/model@1")
    await crew.start("ben")
    await until(lambda: not (folder / "model/secret").exists())
    assert object_with(folder, BIG).stat().st_ino == inode
    assert [Path(entry.path).name for entry in await eventually(crew["ben"].trash.list)] == ["secret"]
