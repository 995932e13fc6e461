"""A home that hosts or containers share has process ids that belong to unrelated local processes."""

from __future__ import annotations

import fcntl
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from peer.sync.exec_hooks import hook_process
from testkit.cli_users import Person
from trimaran.daemon.connection import ask_to_exit
from trimaran.daemon.lifecycle import start_daemon
from trimaran.home import KEEP_RUNNING, RESUME
from trimaran.settings import load_home_options
from trimaran.system.autostart import enable_autostart


@pytest.fixture
def unrelated_pid() -> Iterator[int]:
    """Yield the id of a process group's leader, and fail if the test has killed it."""
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, start_new_session=True) as process:
        yield process.pid
    assert process.returncode == 0


def test_stop_changes_nothing_while_the_daemon_runs_on_another_host(
    tmp_path: Path, unrelated_pid: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    ana = Person(tmp_path / "home")
    nested = ana.home / "clusters/other"
    nested.mkdir(parents=True)
    (nested / "config.toml").touch()
    markers = [
        ana.home / KEEP_RUNNING,
        ana.home / RESUME,
        nested / KEEP_RUNNING,
        Path(enable_autostart(ana.home)),
    ]
    for marker in markers:
        marker.touch()
    (ana.home / "lock").write_text(f"{unrelated_pid}\n")
    with (ana.home / "lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert "another host" in ana.rejection("stop")[1]
        assert all(marker.exists() for marker in markers)

    # Once that daemon has crashed, `stop` must keep the next command from restarting it.
    assert ana.answer("stop") == {"stopped": False}
    assert not any(marker.exists() for marker in markers)


def test_replacing_the_daemon_of_another_container_kills_nothing(tmp_path: Path, unrelated_pid: int) -> None:
    start_daemon(load_home_options(tmp_path))
    (tmp_path / "lock").write_text(f"{unrelated_pid}\n")
    assert ask_to_exit(tmp_path, if_idle=False)


def test_ending_a_hook_of_another_host_kills_nothing(tmp_path: Path, unrelated_pid: int) -> None:
    state_file = tmp_path / "hook"
    state_file.write_text(json.dumps({"pid": unrelated_pid}))
    with state_file.open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        hook_process.end(state_file, grace_seconds=0)
