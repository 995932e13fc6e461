"""Files that others plant in a download folder or in /tmp are never imported, executed or read as settings."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from cluster.api.snapshot_file import SnapshotDescription, encode
from cluster.node.data_folder import DataFolder
from cluster.node.errors import NodeError
from cluster.node.process import lock_folder
from cluster.node.recovery.saved_snapshots import remove_older
from peer.send_links.homes import home_for_sending
from testkit.cli_users import Person
from testkit.network.ports import free_base_port, free_ports
from trimaran import settings
from trimaran.daemon.lifecycle import connect_to_daemon
from trimaran_cli.cli.main import dispatch

INSTALLED = str(Path(sys.executable).with_name("trimaran"))
MODULES = ("random", "inspect", "cluster", "peer", "aiohttp")
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file to another user")


def plant(folder: Path, *modules: str) -> Path:
    """Write modules into a folder, as a download could. Return the file that they create if they are imported."""
    ran = folder / "ran"
    for module in modules:
        (folder / f"{module}.py").write_text(f"open({str(ran)!r}, 'a').write('{module} ')")
    return ran


@pytest.mark.parametrize(
    ("python_path", "more"),
    [("", ("trimaran", "brotli")), (":/nowhere", ("brotli",)), ("{downloads}", ())],
    ids=["no PYTHONPATH", "an empty entry", "the folder is named"],
)
def test_daemon_started_in_a_download_folder_imports_nothing_from_it(
    person: Callable[[str], Person], tmp_path: Path, python_path: str, more: tuple[str, ...]
) -> None:
    ben, ran = person("ben"), plant(tmp_path, *MODULES, *more)
    ports = ["--listen", f"0.0.0.0:{free_ports(1)[0]}", "--base-port", str(free_base_port(1))]
    done = subprocess.run(
        [INSTALLED, "start", "--name", "ben", "--home", ben.home, *ports],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": python_path.format(downloads=tmp_path)},
        capture_output=True,
        check=False,
    )
    assert not ran.exists(), ran.read_text()
    assert done.returncode == 0, done.stderr


def test_local_trackers_import_nothing_from_the_working_directory(tmp_path: Path) -> None:
    ran = plant(tmp_path, *MODULES)
    options = ["--nodes=1", "--data-dir=data", "--home=home", f"--base-port={free_base_port(1)}", "--json"]
    with subprocess.Popen(
        [INSTALLED, "tracker", "local", *options], cwd=tmp_path, stdout=subprocess.PIPE
    ) as trackers:
        ready = trackers.stdout.readline()
        trackers.terminate()
    assert not ran.exists(), ran.read_text()
    assert b'"nodes"' in ready


def test_paths_in_the_settings_file_are_relative_to_that_file(tmp_path: Path) -> None:
    (tmp_path / "config.toml").write_text('ca = "ca.pem"\nlink_key = "~/key.pem"\n')
    saved = settings.saved_settings(tmp_path)
    assert (saved["ca"].value, saved["link_key"].value) == (
        str(tmp_path / "ca.pem"),
        str(Path.home() / "key.pem"),
    )


@needs_root
@pytest.mark.parametrize("name", ["config.toml", "ca.pem", "control.sock"])
def test_a_file_that_another_user_put_into_the_home_is_rejected(tmp_path: Path, name: str) -> None:
    ben = Person(tmp_path / "home")
    ben.home.mkdir()
    ben.home.chmod(0o1777)
    (ben.home / name).touch()
    os.chown(ben.home / name, 65534, 65534)
    assert f"{name} belongs to another user" in ben.rejection("status")[1]


@needs_root
@pytest.mark.parametrize(
    ("command", "is_rejected"),
    [
        ("status --home other", True),
        ("status --home tmp/other/new", True),
        ("status --config tmp/other/config.toml", True),
        ("tracker run --data-dir tmp/other", True),
        ("cluster log --operator tmp/other", True),
        # As in a container, into which another user's files are mounted.
        ("status --config other/config.toml", False),
        ("tracker run --data-dir other", False),
        ("tracker restore tmp/other", True),
        ("tracker restore saved.snapshot --data-dir new --ca-key tmp/other/ca.key", True),
    ],
)
@pytest.mark.usefixtures("forked_daemons")
def test_only_root_uses_a_home_of_another_user_or_what_that_user_put_into_tmp(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    command: str,
    is_rejected: bool,
) -> None:
    for folder in (tmp_path / "other", tmp_path / "tmp/other"):
        folder.mkdir(mode=0o755, parents=True)
        (folder / "config.toml").touch()
        os.chown(folder, 65534, 65534)
    (tmp_path / "tmp").chmod(0o1777)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    monkeypatch.delenv("TRIMARAN_HOME", raising=False)
    for user in (0, 5001):
        monkeypatch.setattr(os, "geteuid", lambda user=user: user)
        dispatch([*command.split(), "--json"])
        assert ("belongs to another user" in capsys.readouterr().err) == (is_rejected and user != 0)


@needs_root
def test_not_even_root_picks_a_planted_snapshot_from_a_shared_directory(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (shared := tmp_path / "tmp").mkdir()
    shared.chmod(0o1777)
    (planted := shared / "newest.snapshot").touch()
    os.chown(planted, 65534, 65534)
    dispatch(
        ["tracker", "restore", str(shared), f"--data-dir={tmp_path}/new", f"--home={tmp_path}/home", "--json"]
    )
    assert f"{planted} belongs to another user" in capsys.readouterr().err


@needs_root
def test_planted_snapshots_do_not_displace_real_ones(tmp_path: Path) -> None:
    (shared := tmp_path / "tmp").mkdir()
    shared.chmod(0o1777)
    paths = [shared / f"{name}.snapshot" for name in ("oldest", "older", "newest", "planted")]
    for revision, path in enumerate(paths):
        description = SnapshotDescription(
            cluster_id="c",
            node="n1",
            created_at_ms=0,
            revision=revision,
            cluster_version=1,
            version="",
            ca_pem="",
        )
        path.write_bytes(b"".join(encode(description, [])))
    oldest, _, newest, planted = paths
    os.chown(planted, 65534, 65534)
    assert remove_older(newest, "c", keep=2) == [oldest]


def test_tracker_lock_does_not_overwrite_the_target_of_a_link(tmp_path: Path) -> None:
    folder = DataFolder(tmp_path / "node")
    node = ["--node-id=n1", "--http=127.0.0.1:7000", "--raft=127.0.0.1:7100"]
    assert dispatch(["tracker", "init", *node, f"--data-dir={folder.path}", f"--home={tmp_path}/home"]) == 0
    (diary := tmp_path / "diary").write_text("private")
    folder.lock.unlink(missing_ok=True)
    folder.lock.symlink_to(diary)
    with pytest.raises(NodeError), lock_folder(folder):
        pass
    assert diary.read_text() == "private"


@needs_root
async def test_nothing_is_sent_to_the_socket_of_another_user(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    path = tmp_path_factory.mktemp("s") / "control.sock"
    async with await asyncio.start_unix_server(lambda _, writer: writer.close(), path):
        own = connect_to_daemon(path.parent)
        assert own is not None
        own.close()
        os.chown(path, 65534, 65534)
        assert connect_to_daemon(path.parent) is None


def test_sent_file_metadata_is_private_to_the_user(tmp_path: Path) -> None:
    sent = home_for_sending(tmp_path, tmp_path / "diary", new_link=False)
    assert sent.folder.parent.stat().st_mode & 0o777 == 0o700
