"""The home of a peer: its database and its files, also on a full disk."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import msgspec
import pytest

from cluster.api.durable_files import write_durably
from peer.home.home import Home
from peer.home.state_db import ShareRecord, StateDatabase, StatSignature
from testkit.peers.sessions import full
from trimaran.errors import Exit, TrimaranError
from trimaran.reports import State


def test_the_database_keeps_its_content(tmp_path: Path) -> None:
    record = ShareRecord(
        group="g", name="n", manifest_id="m" * 64, user="u", origin="get", kind="file", path="/x", size_bytes=5,
        state=State.DOWNLOADING, part="/p", map="/m",
    )  # fmt: skip
    database = StateDatabase(tmp_path / "state.db")
    database.put(record)
    database.put_signatures("/x", "m" * 64, [StatSignature(1, 2, 3)])
    database.put_pending("publish/g/n", "key", b"body")
    database.close()
    database = StateDatabase(tmp_path / "state.db")
    assert database.records() == [record]
    assert database.signatures("/x") == ("m" * 64, [StatSignature(1, 2, 3)])
    assert database.pending("publish/g/n") == ("key", b"body")
    database.settle("publish/g/n")
    assert database.pending("publish/g/n") is None
    database.delete(record)
    assert database.records() == []
    database.close()
    (tmp_path / "bad.db").write_bytes(b"not a database, whatever its name says" * 100)
    with pytest.raises(TrimaranError) as refused:
        StateDatabase(tmp_path / "bad.db")
    assert "bad.db" in refused.value.message


def test_a_full_disk_is_reported_and_writes_succeed_when_there_is_room_again(tmp_path: Path) -> None:
    database = StateDatabase(tmp_path / "state.db")
    full(database, True)
    for write in (
        lambda: database.put_setting("known", bytes(100_000)),
        lambda: database.put_pending("publish/g/n", "key", bytes(100_000)),
    ):
        with pytest.raises(OSError, match="No space left") as refused:
            write()
        assert refused.value.errno == errno.ENOSPC
    assert database.setting("known") is None
    full(database, False)
    database.put_setting("known", bytes(100_000))
    assert database.setting("known") == bytes(100_000)
    database.close()


@pytest.mark.skipif(os.geteuid() != 0 or sys.platform != "linux", reason="mounting a small disk needs root")
@pytest.mark.parametrize("kind", ["tmpfs", "ext4"])
@pytest.mark.slow
def test_commands_report_a_full_disk_and_work_when_there_is_room_again(tmp_path: Path, kind: str) -> None:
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
        named = "--home", small / "home", "--trackers", "http://127.0.0.1:1", "--insecure"
        command = sys.executable, "-m", "trimaran", "peer", "limits", "--up", "1M", *named
        assert run(*command) == 0
        with (small / "hog").open("wb", buffering=0) as hog:
            with suppress(OSError):
                while True:
                    hog.write(bytes(1024))
            for free in (0, 9, 18, 27, 36):
                hog.truncate(hog.tell() - free * 1024)
                os.fsync(hog.fileno())
                assert run(*command) == Exit.NO_SPACE, f"{free} KiB are free"
        (small / "hog").unlink()
        assert run(*command) == 0
    finally:
        run("umount", "-l", small)


def run(*command: str | Path) -> int:
    return subprocess.run(command, check=False).returncode


def test_a_file_is_replaced_completely(tmp_path: Path) -> None:
    write_durably(tmp_path / "file", b"old", mode=0o600)
    assert (tmp_path / "file").stat().st_mode & 0o777 == 0o600
    write_durably(tmp_path / "file", b"new")
    assert (tmp_path / "file").read_bytes() == b"new"
    assert len(list(tmp_path.iterdir())) == 1


def test_a_download_and_a_complete_copy_of_the_same_version_have_a_record_each(tmp_path: Path) -> None:
    complete = ShareRecord(
        group="g", name="n", manifest_id="m" * 64, user="u", origin="share", kind="file", path="/x", size_bytes=5,
        state=State.COMPLETE,
    )  # fmt: skip
    unfinished = msgspec.structs.replace(complete, path="/y", part="/p", map="/m", state=State.PAUSED)
    database = StateDatabase(tmp_path / "state.db")
    database.put(unfinished)
    database.put(complete)
    assert database.records() == [complete, unfinished]
    database.delete(unfinished)
    assert database.records() == [complete]
    database.put(unfinished)
    database.put_complete(complete, [], [unfinished])
    assert database.records() == [complete]
    database.close()


def test_other_users_of_the_machine_read_nothing_in_a_home_that_was_made_before(tmp_path: Path) -> None:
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
