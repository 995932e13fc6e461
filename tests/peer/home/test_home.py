"""The home of a peer: its database and its files, also on a full disk."""

from __future__ import annotations

import errno
import os
import shutil
import sys
from contextlib import suppress
from pathlib import Path

import msgspec
import pytest

from peer.home.home import Home
from peer.home.records import FolderConfig, GroupKey, WorkingCopy
from peer.home.state_db import StateDatabase
from peer.paths import staging_name
from testkit import files
from testkit.forked_cli import fork_or_spawn
from trimaran.errors import Exit, TrimaranError
from trimaran.system.durable_files import write_durably


def full(database: StateDatabase, is_full: bool) -> None:
    """Stop the database from growing, as a full disk does, or let it grow again."""
    (pages,) = database.connection.execute("PRAGMA page_count").fetchone()
    database.connection.execute(f"PRAGMA max_page_count={pages if is_full else 1 << 30}")


def test_the_database_keeps_its_content(tmp_path: Path) -> None:
    copy = WorkingCopy(id=1, user="u", group=GroupKey("g", 7), name="n", path="/x", is_paused=True)
    other = msgspec.structs.replace(copy, id=2, path="/y", hook_output=frozenset({"build"}))
    folder = FolderConfig(group=copy.group, path="/", mode="mirror", state="synced", exclude=("*.iso",))
    database = StateDatabase(tmp_path / "state.db")
    database.put_copy(copy)
    database.put_copy(other)
    database.put_folder("u", folder)
    database.put_pending("ana/logout", "key")
    database.close()
    database = StateDatabase(tmp_path / "state.db")
    assert repr((database.copies(), database.folders("u"))) == repr(([copy, other], [folder]))
    assert database.pending("ana/logout") == "key"
    database.delete_pending("publish/g/n")
    assert database.pending("publish/g/n") is None
    database.delete_copy(other)
    database.delete_folder("u", folder)
    assert repr((database.copies(), database.folders("u"))) == repr(([copy], []))
    database.close()
    (tmp_path / "bad.db").write_bytes(b"not a database, whatever its name says" * 100)
    with pytest.raises(TrimaranError) as rejected:
        StateDatabase(tmp_path / "bad.db")
    assert "bad.db" in rejected.value.message


def test_a_full_disk_is_reported_and_writes_succeed_when_there_is_space_again(tmp_path: Path) -> None:
    database = StateDatabase(tmp_path / "state.db")
    full(database, True)
    for write in (
        lambda: database.put_setting("known", bytes(100_000)),
        lambda: database.put_pending("ana/logout", "key" * 30_000),
    ):
        with pytest.raises(OSError, match="No space left") as rejected:
            write()
        assert rejected.value.errno == errno.ENOSPC
    assert database.setting("known") is None
    full(database, False)
    database.put_setting("known", bytes(100_000))
    assert database.setting("known") == bytes(100_000)
    database.close()


@pytest.mark.skipif(os.geteuid() != 0 or sys.platform != "linux", reason="mounting a small disk needs root")
@pytest.mark.parametrize("kind", ["tmpfs", "ext4"])
@pytest.mark.slow
def test_commands_report_a_full_disk_and_work_when_there_is_space_again(tmp_path: Path, kind: str) -> None:
    """On a file system with small blocks, a full disk must not kill the process (see `StateDatabase`)."""
    small, image = tmp_path / "small", tmp_path / "image"
    small.mkdir()
    if kind == "ext4":
        with image.open("wb") as file:
            file.truncate(8 << 20)
        made = shutil.which("mkfs.ext4") and run("mkfs.ext4", "-q", "-b", "1024", "-m", "0", image) == 0
        mounted = made and run("mount", "-o", "loop", image, small) == 0
    else:
        mounted = run("mount", "-t", "tmpfs", "-o", "size=2m", "tmpfs", small) == 0
    if not mounted:
        pytest.skip(f"{kind} cannot be mounted here")
    try:
        named = "--home", small / "home", "--trackers", "https://127.0.0.1:1"
        command = sys.executable, "-m", "trimaran", "transfer", "list", *named
        assert run(*command) == 0
        with (small / "hog").open("wb", buffering=0) as hog:
            with suppress(OSError):
                while True:
                    hog.write(bytes(1024))
            for free in (0, 9, 18, 27):  # The index of the write-ahead log alone takes 32 KiB.
                hog.truncate(hog.tell() - free * 1024)
                os.fsync(hog.fileno())
                assert run(*command) == Exit.NO_SPACE, f"{free} KiB are free"
        (small / "hog").unlink()
        assert run(*command) == 0
    finally:
        run("umount", "-l", small)


def run(*command: str | Path) -> int:
    return fork_or_spawn([str(word) for word in command]).wait()


def test_a_file_is_replaced_completely(tmp_path: Path) -> None:
    write_durably(tmp_path / "file", b"old", mode=0o600)
    assert (tmp_path / "file").stat().st_mode & 0o777 == 0o600
    write_durably(tmp_path / "file", b"new")
    assert (tmp_path / "file").read_bytes() == b"new"
    assert len(list(tmp_path.iterdir())) == 1


def test_what_a_killed_restore_has_downloaded_is_deleted(tmp_path: Path) -> None:
    staging, collected = f"{staging_name('0' * 24)}/content", ".trimaran/trash/collected"
    folder = files.write(tmp_path / "restored", {staging: "partial", collected: "whole"})
    home = Home(tmp_path)
    home.lock()
    home.unlock()
    assert not (folder / staging).parent.exists() and (folder / collected).exists()


def test_other_users_cannot_read_a_home_in_an_existing_folder(tmp_path: Path) -> None:
    tmp_path.chmod(0o755)
    earlier = os.umask(0o022)
    try:
        home = Home(tmp_path)
        home.lock()
        database = StateDatabase(home.state_file)
        database.put_setting("limits", b"x")
        readable = {path.name for path in tmp_path.iterdir() if path.stat().st_mode & 0o077}
        database.close()
        home.unlock()
    finally:
        os.umask(earlier)
    assert readable == set()
