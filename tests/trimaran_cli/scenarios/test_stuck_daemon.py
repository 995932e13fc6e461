"""Commands say what they wait for, and a daemon that cannot stop one of its parts replaces itself."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import trimaran
from testkit.cli_users import Person, install_startup_code
from testkit.network.ports import free_base_port, free_ports
from testkit.processes import Process, wait_until
from trimaran.errors import TrimaranError
from trimaran.home import lock_holder

# While the file `stuck` exists, the file watcher ignores its cancellation, as a release of anyio once made it do.
# While the file `hung` exists, the start of the engine blocks in a thread.
FAULTS = """
import sys

if "--on-demand-daemon" in sys.orig_argv:
    import asyncio, os, threading
    from peer import settings
    from peer.daemon import lifecycle
    from peer.storage.cache import ReadCache
    from peer.sync.scan.watcher import Watcher

    settings.DEFAULT_TIMINGS = settings.Timings(watchdog_seconds={watchdog_seconds}, exit_seconds=3)
    lifecycle.RESUME_WAIT_SECONDS = 1
    watch, delete_folder = Watcher.run, ReadCache.delete_folder

    async def run(watcher):
        try:
            await watch(watcher)
        finally:
            if os.path.exists({directory!r} + "/stuck"):
                await asyncio.Future()

    def delete_or_hang(cache):
        if os.path.exists({directory!r} + "/hung"):
            threading.Event().wait()
        delete_folder(cache)

    Watcher.run, ReadCache.delete_folder = run, delete_or_hang
"""


@pytest.fixture
def faulty(tmp_path: Path) -> Person:
    source = FAULTS.format(directory=str(tmp_path), watchdog_seconds=2)
    user = Person(tmp_path / "home", variables=install_startup_code(tmp_path / "startup", source))
    user.answer("start", "--name", "cho", "--base-port", str(free_base_port(1)))
    return user


def pid_of(user: Person) -> int | None:
    daemon = lock_holder(user.home)
    return daemon.pid if daemon else None


def log_of(user: Person) -> str:
    return (user.home / "peer.log").read_text()


@contextmanager
def running(user: Person, *words: str) -> Iterator[Process]:
    """Run a command in the background, with its human-readable output."""
    log = user.home.with_suffix(f".{words[0]}.log")
    command = Process([sys.executable, "-m", "trimaran", *words], log, environment=user.environment)
    try:
        yield command
    finally:
        command.kill()


def until_said(command: Process, text: str) -> None:
    wait_until(lambda: text in command.output(), 90, f"the command says {text!r}", [command])


def change_of_address() -> tuple[str, ...]:
    """Return a command that restarts the engine."""
    return "config", "listen", f"127.0.0.1:{free_ports(1)[0]}"


@pytest.mark.long
def test_a_stuck_restart_replaces_the_daemon_once_and_is_then_named(faulty: Person, tmp_path: Path) -> None:
    first_pid = pid_of(faulty)
    (tmp_path / "stuck").touch()
    result = faulty.run(*change_of_address())
    assert result.returncode != 0
    assert "Waiting for the engine to restart" in result.stderr
    assert "the file watcher does not stop" in log_of(faulty)
    wait_until(lambda: pid_of(faulty) not in (None, first_pid), 90, "a new daemon starts")
    wait_until(lambda: faulty.answer("status")["listen"] is not None, 90, "the new daemon serves")

    second_pid = pid_of(faulty)
    with running(faulty, *change_of_address()) as command:
        until_said(command, "the file watcher does not stop")
        assert "problem: the file watcher does not stop" in faulty.run("status").stdout
        assert pid_of(faulty) == second_pid
        faulty.answer("stop")
    assert "without waiting any longer" in log_of(faulty)


def test_status_names_a_start_that_waits_for_a_disk(faulty: Person, tmp_path: Path) -> None:
    (tmp_path / "hung").touch()
    os.kill(pid_of(faulty) or pytest.fail("no daemon runs"), signal.SIGKILL)
    problem = "the start of the engine is waiting for a disk that does not respond"
    wait_until(lambda: problem in faulty.answer("status")["daemon_problems"], 90, "status names the disk")
    faulty.answer("stop")
    assert "without waiting any longer" in log_of(faulty)


def test_a_frozen_daemon_is_named(ana: Person, monkeypatch: pytest.MonkeyPatch) -> None:
    pid = pid_of(ana)
    assert pid is not None
    os.kill(pid, signal.SIGSTOP)
    try:
        with running(ana, "group", "list") as command:
            monkeypatch.setattr("trimaran.daemon.connection.ACCEPT_SECONDS_MAX", 1)
            with pytest.raises(TrimaranError) as raised, trimaran.connect(ana.home) as client:
                client.status()
            assert raised.value.code == "not-responding"
            until_said(command, "Waiting for the daemon, which is not responding")
            os.kill(pid, signal.SIGCONT)
            wait_until(lambda: not command.is_alive, 90, "the command ends")
            assert command.exit_code == 0, command.output()
    finally:
        os.kill(pid, signal.SIGCONT)
