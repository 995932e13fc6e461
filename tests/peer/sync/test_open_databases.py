"""An SQLite database that a program is using is neither replaced nor published torn."""

from __future__ import annotations

import sqlite3
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from testkit.files import arrives, names, write
from testkit.peers.devices import Device, Devices, fails, fast
from testkit.waiting import eventually
from trimaran.reports import SyncState

APPLICATION = """
import sqlite3, sys
database = sqlite3.connect(sys.argv[1], isolation_level=None)
for statement in sys.stdin:
    print(len(database.execute(statement).fetchall()), flush=True)
database.close()
"""
INSERT = "INSERT INTO notes VALUES (1)"
# With a small cache, this writes to the database file before the transaction commits.
LARGE_INSERT = "INSERT INTO notes VALUES (randomblob(500000))"


@contextmanager
def application(path: Path) -> Iterator[Callable[[str], int]]:
    """Open a database in another process. Yield a function that runs a statement and counts its rows."""
    command = [sys.executable, "-c", APPLICATION, str(path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def execute(statement: str) -> int:
            assert process.stdout is not None
            print(statement, file=process.stdin, flush=True)
            return int(process.stdout.readline())

        execute("SELECT * FROM notes")
        yield execute


def run_sql(path: Path, script: str) -> None:
    with closing(sqlite3.connect(path)) as database:
        database.executescript(script)


def create(directory: Path, journal_mode: str = "wal") -> Path:
    path = write(directory) / "notes"
    run_sql(path, f"PRAGMA journal_mode={journal_mode}; CREATE TABLE notes (text)")
    return path


async def until_waiting(device: Device) -> None:
    report = await device.until_sync(lambda report: [skip.code for skip in report.skipped] == ["in-use"])
    assert report.sync_state is SyncState.WAITING
    assert "notes" in report.skipped[0].reason


async def test_a_query_elsewhere_removes_no_rows(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    anas, bens = create(tmp_path / "anas"), write(tmp_path / "bens") / "notes"
    await ana.sync.add("boats/work", anas.parent)
    await ben.sync.add("boats/work", bens.parent)
    await arrives(bens, anas.read_bytes())
    with application(anas) as execute:
        execute(INSERT)
        await until_waiting(ana)
        assert not names(bens.parent) & {"notes-wal", "notes-shm"}
        run_sql(bens, "SELECT * FROM notes")
        execute(INSERT)
    await arrives(bens, anas.read_bytes())
    with application(bens) as execute:
        assert execute("SELECT * FROM notes") == 2
    assert len(await ana.ls("boats")) == 1


@pytest.mark.parametrize(
    ("journal_mode", "options"),
    [
        ("wal", {"mode": "two-way"}),
        ("delete", {"mode": "two-way"}),
        ("wal", {"mode": "mirror"}),
        ("wal", {"mode": "mirror", "check": "true"}),
    ],
)
@pytest.mark.ci_cases("delete-options1", "wal-options2")
async def test_a_database_is_replaced_only_after_it_is_closed(
    devices: Devices, tmp_path: Path, journal_mode: str, options: dict[str, Any]
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben", timings=fast(peer_retry_seconds=0.1))
    anas, bens = create(tmp_path / "anas", journal_mode), tmp_path / "bens/notes"
    await ana.sync.add("boats/work", anas.parent)
    await ben.sync.add("boats/work", bens.parent, **options)
    await arrives(bens, anas.read_bytes())
    with application(bens):
        inodes = {path: path.stat().st_ino for path in bens.parent.iterdir()}
        run_sql(anas, INSERT)
        await until_waiting(ben)
        if "check" not in options:
            write(anas.parent, {"notes-of-a-journal": "other", "travel-journal": "other"})
            await arrives(bens.with_name("travel-journal"), "other")
        assert {path: path.stat().st_ino for path in inodes} == inodes
    await arrives(bens, anas.read_bytes())


async def test_a_mirror_deploys_over_a_database_that_a_server_only_reads(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    anas, bens = create(tmp_path / "anas", "delete"), tmp_path / "bens/notes"
    await ana.sync.add("boats/work", anas.parent)
    await ben.sync.add("boats/work", bens.parent, mode="mirror")
    await arrives(bens, anas.read_bytes())
    with application(bens):
        run_sql(anas, INSERT)
        await arrives(bens, anas.read_bytes())


async def test_a_database_that_is_opened_during_its_download_is_not_replaced(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    anas, bens = create(tmp_path / "anas"), tmp_path / "bens/notes"
    await ana.sync.add("boats/work", anas.parent)
    await ben.sync.add("boats/work", bens.parent)
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    await ben.limit(download=20_000)
    run_sql(anas, f"BEGIN; {LARGE_INSERT}; {LARGE_INSERT}; COMMIT")
    await ben.until_transfers(lambda rows: rows[0].state == "downloading")
    with application(bens):
        inode = bens.stat().st_ino
        await ben.limit(download=0)
        await until_waiting(ben)
        assert bens.stat().st_ino == inode


@pytest.mark.parametrize("journal_mode", ["wal", "delete", "persist", "memory"])
async def test_a_database_is_not_shared_in_the_middle_of_a_transaction(
    devices: Devices, tmp_path: Path, journal_mode: str
) -> None:
    ana, notes = await devices.add("ana"), create(tmp_path / "work", journal_mode)
    with application(notes) as execute:
        for statement in (
            f"PRAGMA journal_mode={journal_mode}",
            "PRAGMA cache_size=1",
            "BEGIN",
            LARGE_INSERT,
        ):
            execute(statement)
        await fails("in-use", ana.share(notes.parent))
        await fails("in-use", ana.share(notes))
        execute("COMMIT")
    await ana.share(notes.parent)
    assert await ana.file_paths("boats/work") == ["notes"]


async def test_neither_get_nor_a_rename_separates_a_database_from_its_log(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    anas, bens = create(tmp_path / "anas"), tmp_path / "bens/notes"
    await ana.share(anas)
    await ben.sync.add("boats", bens.parent, mode="receive-only")
    await arrives(bens, anas.read_bytes())
    with application(bens) as execute:
        execute(INSERT)
        run_sql(anas, f"{INSERT}; {INSERT}")
        await ana.share(anas, replace=True)
        await fails("in-use", ben.get("boats/notes", bens.parent, replace=True))
        await ana.mv("boats/notes", "boats/minutes")
        await ben.until_skipped("minutes", "rename-blocked")
        assert bens.exists()


async def test_a_side_file_from_the_group_is_not_put_beside_a_database(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben, bens = await devices.add("ana"), await devices.add("ben"), create(tmp_path / "bens").parent
    await ana.share(write(tmp_path / "work", {"notes-wal": "forged", "other": "other"}))
    await ben.sync.add("boats/work", bens, mode="receive-only")
    await eventually(ben.sync.list, lambda reports: reports[0].present)
    assert names(bens) == {"notes", "other"}


async def test_a_directory_is_not_moved_under_an_open_database(devices: Devices, tmp_path: Path) -> None:
    ana, notes = await devices.add("ana"), create(tmp_path / "work/data")
    await ana.sync.add("boats/work", tmp_path / "work")
    with application(notes):
        await fails("in-use", ana.sync.move("boats/work", tmp_path / "moved"))
    await ana.sync.move("boats/work", tmp_path / "moved")


async def test_a_member_cannot_rename_a_share_to_the_log_of_a_private_database(
    devices: Devices, tmp_path: Path
) -> None:
    ana, mal, notes = await devices.add("ana"), await devices.add("mal"), create(tmp_path / "anas")
    await ana.sync.add("boats", notes.parent, exclude=["notes"])
    await mal.share(write(tmp_path, bait="bait") / "bait")
    await arrives(notes.with_name("bait"), "bait")
    await mal.mv("boats/bait", "notes-wal")
    await ana.until_skipped("notes-wal", "rename-blocked")

    # Nor can a member plant a journal in advance, and collect it under another name.
    await mal.share(write(tmp_path, {"map-journal": "bait"}) / "map-journal")
    await arrives(notes.with_name("map-journal"), "bait")
    notes.with_name("map").write_bytes(notes.read_bytes())
    await mal.mv("boats/map-journal", "loot")
    await ana.until_skipped("loot", "rename-blocked")


async def test_side_files_are_recognized_by_their_content(devices: Devices, tmp_path: Path) -> None:
    ana, work = await devices.add("ana"), create(tmp_path / "work", "persist").parent
    await ana.share(write(work, {"notes": None, "trip": "", "trip-journal": "Dear diary"}))
    assert await ana.file_paths("boats/work") == ["trip", "trip-journal"]
    await fails("not-shareable", ana.share(work / "notes-journal"))
