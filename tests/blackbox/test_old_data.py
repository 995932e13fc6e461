"""Data in another format is rejected with a clear error and is left byte for byte as it was."""

from __future__ import annotations

import hashlib
import json
import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from rig import Done, run

from testkit.network.ports import free_base_port


def contents(directory: Path) -> dict[Path, tuple[int, bytes | None]]:
    """Return the mode of every entry below a directory, and the bytes of every file."""
    return {
        path: (path.stat().st_mode, path.read_bytes() if path.is_file() else None)
        for path in directory.rglob("*")
    }


def run_in(home: Path, *argv: str) -> Done:
    return run(*argv, environment={"TRIMARAN_HOME": str(home)})


@pytest.mark.parametrize(
    ("home_format", "was_killed"), [(2, False), (2, True), (99, False)], ids=["older", "killed", "newer"]
)
def test_home(tmp_path: Path, home_format: int, was_killed: bool) -> None:
    source, home = tmp_path / "source", tmp_path / "home"
    source.mkdir()
    (source / "config.toml").write_text('algorithm = "blake3"\n')  # This setting no longer exists.
    with closing(sqlite3.connect(source / "state.db", isolation_level=None)) as database:
        database.executescript(
            f"PRAGMA journal_mode=WAL; CREATE TABLE copies (id); PRAGMA user_version={home_format}"
        )
        if was_killed:  # The format number is then only in the write-ahead log.
            shutil.copytree(source, home)
    if not was_killed:
        shutil.copytree(source, home)
    if home_format == 99:
        (home / "trimaran-release").write_text("7.1.0\n")
    before = contents(home)
    for argv in (("ls",), ("start", "--name", "ana"), ("start", "--foreground"), ("send", __file__)):
        error = run_in(home, *argv).error
        assert error["code"] == "home-format"
        assert ("upgrade Trimaran to 7.1.0" in error["message"]) == (home_format == 99)
        assert contents(home) == before


@pytest.mark.parametrize("data_format", [None, 99], ids=["older", "newer"])
def test_tracker_data_directory(tmp_path: Path, data_format: int | None) -> None:
    home, data, port = tmp_path / "home", tmp_path / "cluster/n1", free_base_port(1)
    addresses = ("--http", f"127.0.0.1:{port}", "--raft", f"127.0.0.1:{port + 100}")
    assert run_in(home, "tracker", "init", "--data-dir", str(data), "--node-id", "n1", *addresses).code == 0
    identity = json.loads((data / "cluster.json").read_text())
    identity.pop("format", None)
    (data / "cluster.json").write_text(
        json.dumps(identity | ({"format": data_format} if data_format else {}))
    )
    before = contents(data)
    for argv in (
        ("doctor", str(data)),
        ("restore", str(data), "--yes"),
        ("run", "--data-dir", str(data)),
        ("local", "--nodes", "1", "--base-port", str(port), "--data-dir", str(data.parent)),
    ):
        error = run_in(home, "tracker", *argv).error
        assert error["code"] == "data-format"
        assert ("upgrade Trimaran" in error["message"]) == (data_format == 99)
        assert contents(data) == before


@pytest.mark.parametrize("file_format", [1, 99], ids=["older", "newer"])
def test_snapshot_file(tmp_path: Path, file_format: int) -> None:
    snapshot = tmp_path / "backups/old.snapshot"
    snapshot.parent.mkdir()
    about = {
        "cluster_id": "c",
        "node": "n1",
        "created_at_ms": 1,
        "revision": 1,
        "cluster_version": 6,
        "version": "0",
    }
    data = b"trimaran snapshot %d\n" % file_format + json.dumps(about).encode() + b"\nthe state"
    snapshot.write_bytes(data + hashlib.sha256(data).digest())
    before = contents(snapshot.parent)
    new_node = ("--data-dir", str(snapshot.parent / "n1"), "--node-id", "n1")
    for argv in (
        ("tracker", "doctor", str(snapshot)),
        ("tracker", "restore", str(snapshot), *new_node),
    ):
        error = run_in(tmp_path / "home", *argv).error
        assert error["code"] == "usage"
        assert "another version" in error["message"]
        assert ("upgrade Trimaran" in error["message"]) == (file_format == 99)
        assert contents(snapshot.parent) == before
