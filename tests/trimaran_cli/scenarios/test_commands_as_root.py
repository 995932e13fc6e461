"""A command that runs as root leaves a node's files to the node's user, and a node says when it cannot use a file."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import orjson
import pytest

from testkit.cli_users import Person, first_json_output
from testkit.network.ports import free_base_port, free_ports
from trimaran.system.other_users import keeping_owner
from trimaran_cli.cli.main import dispatch

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file to another user")
SERVICE_USER = 65534


@pytest.fixture
def server() -> Iterator[Path]:
    """Yield a directory that every user can enter, unlike `tmp_path`."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder).chmod(0o755)
        yield Path(folder)


def give_to_service(folder: Path) -> Path:
    folder.mkdir(exist_ok=True)
    for path in (folder, *folder.rglob("*")):
        os.lchown(path, SERVICE_USER, SERVICE_USER)
    return folder


def files_of_root(folder: Path) -> list[Path]:
    return [path for path in (folder, *folder.rglob("*")) if path.lstat().st_uid == 0]


def addresses() -> list[str]:
    http, raft = free_ports(2)
    return ["--node-id=n1", f"--http=127.0.0.1:{http}", f"--raft=127.0.0.1:{raft}"]


def test_every_command_leaves_its_files_to_the_owner_of_the_directory(server: Path, tmp_path: Path) -> None:
    root = Person(tmp_path / "home", variables={"TRIMARAN_SNAPSHOT_PASSPHRASE": "a long passphrase"})
    data, snapshots, volume = (give_to_service(server / name) for name in ("data", "snapshots", "volume"))
    root.answer("tracker", "init", f"--data-dir={data}", *addresses())
    assert not files_of_root(data)

    node = root.start("tracker", "run", f"--data-dir={data}")
    try:
        first_json_output(node)
        root.answer("cluster", "operator", "add", f"--data-dir={data}")
        assert not files_of_root(data / "operator")
        root.answer("cluster", "snapshot", str(snapshots), "--with-keys")
        assert not files_of_root(snapshots)
        (backups := server / "backups").mkdir()
        (backups / "cluster.json").touch()
        for path in (backups / "cluster.json", backups):
            os.chown(path, SERVICE_USER - 1, SERVICE_USER - 1)
        root.answer("cluster", "snapshot", str(backups))
        assert files_of_root(backups), "a user who lacks the node's data gets no snapshot"
    finally:
        node.stop()
    assert not files_of_root(data)

    root.answer("tracker", "restore", str(data), "--yes")
    assert not files_of_root(data)
    root.answer("tracker", "restore", str(snapshots), f"--data-dir={volume}/new/node", "--yes", *addresses())
    assert not files_of_root(volume)


def test_root_keeps_the_keys_in_a_planted_directory(server: Path, tmp_path: Path) -> None:
    server.chmod(0o1777)
    planted = give_to_service(server / "planted")
    Person(tmp_path / "home").answer("tracker", "init", f"--data-dir={planted}", *addresses())
    assert planted / "ca/ca.key" in files_of_root(planted)


def test_a_user_who_redirects_the_path_gets_nothing_elsewhere(server: Path) -> None:
    (server / "system/data").mkdir(parents=True)
    (server / "service/parent/data").mkdir(parents=True)
    service = give_to_service(server / "service")
    with keeping_owner(service / "parent/data"):
        (service / "parent").rename(service / "moved")
        (service / "parent").symlink_to(server / "system")
        (server / "system/data/passwd").touch()
    assert len(files_of_root(server / "system")) == 3


def test_a_path_that_ends_in_the_parent_gives_nothing_away(
    server: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    service = give_to_service(server / "service")
    monkeypatch.setattr("trimaran.system.posix.other_users.foreign_owner", lambda path: "nobody")
    # The user creates the directory between the two checks.
    monkeypatch.setattr(Path, "is_dir", lambda path: path == service)
    with keeping_owner(service / ".."):
        (server / "secret").touch()
    assert (server / "secret").stat().st_uid == 0


def test_a_user_who_renames_an_old_file_of_root_does_not_get_it(server: Path) -> None:
    data = give_to_service(server / "data")
    (data / "secret").touch()
    os.utime(data / "secret", (0, 0))
    with keeping_owner(data):
        (data / "secret").rename(data / "renamed")
    assert files_of_root(data) == [data / "renamed"]


@pytest.mark.parametrize("words", [["status"], ["start"], ["start", "--foreground"]])
def test_root_starts_no_daemon_for_the_tracker_of_another_user(
    person: Callable[[str], Person], words: list[str]
) -> None:
    ana = person("ana")
    ana.answer("start", "--name", "ana", "--base-port", str(free_base_port(1)))
    ana.answer("stop")
    give_to_service(ana.home)
    rejected = ana.run(*words)
    assert rejected.returncode == 2 and "sudo -u" in rejected.stderr
    assert not files_of_root(ana.home)


@pytest.mark.parametrize("name", [".", "cluster.json", "node.toml", "tls/node.key", "raft/segment", "lock"])
@pytest.mark.parametrize("command", ["tracker run --data-dir", "tracker doctor", "tracker restore --yes"])
def test_a_node_names_the_file_of_another_user_and_the_remedy(
    server: Path, capsys: pytest.CaptureFixture[str], command: str, name: str
) -> None:
    data, home = server / "data", f"--home={give_to_service(server / 'home')}"
    assert dispatch(["tracker", "init", f"--data-dir={data}", *addresses(), home]) == 0
    (data / "raft").mkdir()
    (data / name).touch()
    give_to_service(server)
    os.chown(data / name, 0, 0)
    capsys.readouterr()
    os.seteuid(SERVICE_USER)
    try:
        exit_code = dispatch([*command.split(), str(data), home, "--json"])
    finally:
        os.seteuid(0)
    error = orjson.loads(capsys.readouterr().err)["error"]
    assert (exit_code, error["code"]) == (2, "wrong-owner")
    assert f"{data / name} belongs to root" in error["message"]
    assert "chown -R" in error["hint"] and "tracker init" not in str(error)
