"""Pausing a synced folder, and choosing which of its paths a device stores."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest

from peer.sync.commands.deselection import Deselection
from testkit.files import arrives, read, write
from testkit.peers.devices import Device, Devices, fails
from testkit.waiting import until
from trimaran.reports import SyncState

FILES = {"brief": "first", "raw/take [1]": "one", "raw/notes": "none"}


async def synced_pair(devices: Devices, root: Path, name: str = "/work") -> tuple[Device, Device]:
    """Return two devices, once the trackers know that both have all of the share `work`."""
    ana, ben = await devices.add("ana"), await devices.add("ben")
    write(root / "anas/work", FILES)
    await ana.sync.add("boats/work", root / "anas/work")
    await ana.until_sync(lambda report: report.only_copies)
    await ben.sync.add(f"boats{name}", f"{root}/bens{name}")
    for device in (ben, ana):
        await device.until_sync(
            lambda report: (
                report.sync_state is SyncState.UP_TO_DATE and report.present and not report.only_copies
            )
        )
    return ana, ben


async def test_a_pause_holds_both_directions_and_survives_a_restart(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await synced_pair(devices, tmp_path)
    await ben.sync.pause("boats")
    bens, anas = (
        write(tmp_path / "bens/work", brief="Ben's"),
        write(tmp_path / "anas/work", brief="Ana's text", new="1"),
    )
    await ben.until_sync(lambda report: report.unpublished and not report.present)
    await ben.restart()
    report = await ben.until_sync(lambda report: report.unpublished)
    assert report.sync_state is SyncState.PAUSED and not (bens / "new").exists()
    await ana.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)

    await ben.sync.resume("boats/work")
    await arrives(bens / "brief", "Ana's text")
    await until(lambda: any(anas.glob("brief.conflict-ben-*")))


@pytest.mark.parametrize(("name", "path"), [("/work", "raw"), ("", "work/raw"), ("", "work")])
@pytest.mark.parametrize("edits", [{}, {"notes": b"edited", "new": b"added"}], ids=["clean", "edited"])
@pytest.mark.ci_cases("edited-/work-raw", "edited--work/raw", "edited--work")
async def test_deselecting_deletes_only_published_files_and_only_here(
    devices: Devices, tmp_path: Path, name: str, path: str, edits: dict[str, bytes]
) -> None:
    ana, ben = await synced_pair(devices, tmp_path, name)
    folder, anas, bens = (
        (f"boats{name}", f"{tmp_path}/bens{name}"),
        tmp_path / "anas/work",
        tmp_path / "bens/work",
    )
    await ben.sync.pause("boats")
    write(bens / "raw", edits)
    assert list(await ben.sync.select(*folder, remove=[path])) == ([path] if edits else [])
    assert {file.name: file.read_bytes() for file in bens.glob("raw/*")} == edits
    assert not await ben.trash.list()
    await ben.restart()
    await ben.sync.resume("boats")
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    await fails("last-copy", ana.sync.select("boats/work", anas, remove=["raw"]))

    await ben.sync.select(*folder, add=[path], share=True)
    await arrives(bens / "raw/take [1]", "one")
    expected = {"take [1]": b"one", "notes": b"none"} | edits
    await until(lambda: read(bens / "raw") == expected)
    if name:
        await until(lambda: read(anas / "raw") == expected)


async def test_two_devices_that_deselect_at_once_do_not_both_delete(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await synced_pair(devices, tmp_path)
    await asyncio.gather(
        ana.sync.select("boats/work", tmp_path / "anas/work", remove=["raw"]),
        ben.sync.select("boats/work", tmp_path / "bens/work", remove=["raw"]),
        return_exceptions=True,
    )
    assert list(tmp_path.glob("*/work/raw/notes"))


async def test_deselecting_keeps_a_late_write_through_an_open_file(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    _, ben = await synced_pair(devices, tmp_path)
    bens, trash_unchanged = tmp_path / "bens/work", Deselection.trash_unchanged

    async def trash_and_write(*arguments: Any, **options: Any) -> object:
        with (bens / "raw/notes").open("a") as file:
            trashed = await trash_unchanged(*arguments, **options)
            file.write(" yet")
        return trashed

    monkeypatch.setattr(Deselection, "trash_unchanged", trash_and_write)
    await ben.sync.select("boats/work", bens, remove=["raw"])
    assert [path.read_text() for path in bens.glob(".trimaran/trash/*")] == ["none yet"]


async def test_deselecting_a_deleted_path_keeps_it_for_the_group(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await synced_pair(devices, tmp_path)
    folder = "boats/work", f"{tmp_path}/anas/work"
    await ana.sync.pause("boats")
    Path(folder[1], "raw").rename(tmp_path / "bin")
    await ana.until_sync(lambda report: report.unpublished or not report.present)
    await ana.sync.select(*folder, remove=["raw"])
    # Ana's snapshots of the files must not count as a copy.
    await fails("last-copy", ben.sync.select("boats/work", f"{tmp_path}/bens/work", remove=["raw"]))

    await ana.sync.resume("boats")
    await ana.sync.select(*folder, add=["raw"])
    await arrives(tmp_path / "anas/work/raw/notes", "none")


async def test_restoring_a_file_does_not_download_deselected_files(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await synced_pair(devices, tmp_path)
    await ben.sync.select("boats/work", tmp_path / "bens/work", remove=["raw"])
    write(tmp_path / "anas/work", brief="second")
    await arrives(tmp_path / "bens/work/brief", "second")
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    await ana.stop()
    await ben.call(lambda client: client.restore("boats/work@1/brief"))
    await arrives(tmp_path / "bens/work/brief", "first")
    await ana.start()
    await arrives(tmp_path / "anas/work/brief", "first")


async def test_snapshots_that_stand_in_for_excluded_files_are_not_evicted(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await synced_pair(devices, tmp_path)
    engine, bens = ana.internals.engine, tmp_path / "bens/work"
    await until(lambda: len(engine.store.index.chunked_trash()) >= len(FILES))
    await ana.sync.add("boats/work", tmp_path / "anas/work", exclude=["raw"])
    (tmp_path / "anas/work/raw/notes").unlink()
    (live,) = engine.sync.copies
    await engine.sync.scanner.scan(live)
    # The trackers still count Ana's device as a copy, but a snapshot confirms nothing.
    await fails("last-copy", ben.sync.select("boats/work", bens, remove=["raw"]))
    engine.history.configured_bytes = 1
    await asyncio.to_thread(engine.history.collect)
    await ben.stop()
    await (await devices.add("cy")).get("boats/work", tmp_path / "cys")
    assert (tmp_path / "cys/work/raw/notes").read_text() == "none"


async def test_a_device_that_has_only_published_deselects_within_its_folder(
    devices: Devices, tmp_path: Path
) -> None:
    ana, _ = await synced_pair(devices, tmp_path)
    await ana.sync.select("boats/work", tmp_path / "anas/work", remove=["raw"])
    assert not (tmp_path / "anas/.trimaran").exists()
