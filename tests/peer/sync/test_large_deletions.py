"""A deletion of many files that stays below the guard's thresholds is visible on every device."""

from __future__ import annotations

from pathlib import Path

import pytest

from peer.manifest import FileEntry, Manifest
from peer.sync import large_deletions
from peer.sync.planning.deletions import entry_changes, file_sizes, unreplaced
from testkit.files import arrives, read, write
from testkit.peers.devices import Devices, fails
from testkit.waiting import until

SHARE = "boats/work"


def files(directory: str, count: int, text: str = "") -> dict[str, str]:
    return {f"{directory}/{number}": f"{text or directory} {number}" for number in range(count)}


def manifest(contents: dict[str, str]) -> Manifest:
    entries = [FileEntry(path, 1, text.encode().ljust(32)) for path, text in contents.items()]
    return Manifest.of("folder", entries)


@pytest.mark.parametrize(
    ("later", "count"),
    [
        ({}, 5),
        (files("moved", 5, "old"), 0),
        (files("moved", 2, "old"), 3),
        (files("old", 5, "overwritten"), 0),
        (files("next", 5), 0),
        (files("kept/new", 5), 5),
        (files("unrelated", 2), 5),
    ],
    ids=["deleted", "moved", "partly moved", "overwritten", "replaced", "added elsewhere", "few added"],
)
def test_moves_and_replacements_do_not_count(later: dict[str, str], count: int) -> None:
    before, after = manifest(files("kept", 1) | files("old", 5)), manifest(files("kept", 1) | later)
    changes = entry_changes(before, after)
    assert unreplaced(file_sizes(changes.deleted), file_sizes(changes.added), before, after) == count


@pytest.mark.parametrize("was_away", [False, True])
async def test_the_status_names_a_large_deletion_until_its_files_are_restored(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, was_away: bool
) -> None:
    ana, ben, cy = [await devices.add(user) for user in ("ana", "ben", "cy")]
    anas = write(tmp_path / "anas", files("photos", 100) | files("notes", 102), obsolete="obsolete")
    bens, cys = write(tmp_path / "bens"), write(tmp_path / "cys")
    for device, path in ((ana, anas), (ben, bens), (cy, cys)):
        await device.sync.add(SHARE, path, mode="receive-only" if device is cy else "two-way")
    await until(lambda: read(bens) == read(cys) == read(anas))
    if was_away:
        await cy.stop()
    write(anas, obsolete=None)
    await until(lambda: not (bens / "obsolete").exists())
    (bens / "photos").rename(tmp_path / "dragged")
    await until(lambda: not (anas / "photos").exists())
    write(anas, {"notes/0": None, "notes/1": "edited"})
    await arrives(bens / "notes/1", "edited")
    if was_away:
        await cy.start()

    for device in (ana, ben, cy):
        (deletion,) = (await device.until_sync(lambda report: report.deletions)).deletions
        assert deletion.message == "ben deleted 100 files from boats/work, in 'photos'."
    assert deletion.restore_command == f"trimaran restore {SHARE} --deleted-in {deletion.versions}"
    await cy.restart()
    await cy.until_sync(lambda report: report.deletions == [deletion])
    await ben.mv(SHARE, "hidden")
    await ben.mv("boats/hidden", "work")
    renumbered = await cy.until_sync(
        lambda report: report.deletions not in ([], [deletion]) and report.name == "work"
    )
    (deletion,) = renumbered.deletions
    with monkeypatch.context() as a_day_later:
        a_day_later.setattr(large_deletions, "SHOWN_SECONDS", 0)
        assert (await cy.sync.list())[0].deletions == []

    await fails("usage", ana.restore(SHARE, deleted_in="yesterday"))
    await fails("not-found", ana.restore(SHARE, deleted_in="99"))
    expected = read(anas) | {path: text.encode() for path, text in files("photos", 100).items()}
    await ana.restore(SHARE, deleted_in=deletion.versions)
    await until(lambda: read(cys) == read(bens) == expected)
    for device in (ana, ben, cy):
        await device.until_sync(lambda report: not report.deletions)


async def test_the_status_names_the_deletion_of_a_few_large_files(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    videos = {name: name.ljust(17 << 20) for name in ("raw/a/1", "raw/b/1", "raw/b/2", "raw/c/1")}
    anas, bens = write(tmp_path / "anas", videos), write(tmp_path / "bens")
    await ana.sync.add(SHARE, anas)
    await ben.sync.add(SHARE, bens)
    await ben.sync.wait()
    (bens / "raw/b").rename(tmp_path / "dragged")
    (deletion,) = (await ana.until_sync(lambda report: report.deletions)).deletions
    assert deletion.message == "ben deleted 2 files (34.0 MiB) from boats/work, in 'raw'."
    await ana.restore(SHARE, deleted_in=deletion.versions)
    await ana.until_sync(lambda report: not report.deletions)


async def test_a_withdrawal_does_not_shift_the_blame(devices: Devices, tmp_path: Path) -> None:
    ana, ben, cy = [await devices.add(user) for user in ("ana", "ben", "cy")]
    anas = write(tmp_path / "anas", files("photos", 100) | files("notes", 102))
    bens, cys = write(tmp_path / "bens"), write(tmp_path / "cys")
    for device, path in ((ana, anas), (ben, bens), (cy, cys)):
        await device.sync.add(SHARE, path)
    await until(lambda: read(bens) == read(cys) == read(anas))
    await cy.stop()
    (bens / "photos").rename(tmp_path / "dragged")
    await until(lambda: not (anas / "photos").exists())
    write(anas, later="later")
    await arrives(bens / "later", "later")
    await ben.rm(f"{SHARE}@2")
    await cy.start()
    (deletion,) = (await cy.until_sync(lambda report: report.deletions)).deletions
    assert deletion.message.startswith("ana or the author of a withdrawn version deleted 100 files")
