"""The library in programs that fork, and in programs that outlive their daemon."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
from deployment import Deployment, Device, write_files

import trimaran
from testkit.network.ports import free_ports
from testkit.processes import Process, wait_until
from testkit.waiting import HANG_SECONDS
from trimaran.daemon.lifecycle import has_daemon
from trimaran.home import BACKGROUND_LOG, RESUME, SIGN_IN_FILE, lock_holder
from trimaran.system import locks

APPLICATION = """
import time, trimaran

trimaran.cached_path("crew/model@1")
time.sleep(trimaran.cached_paths.SERVE_DELAY_SECONDS)  # The workers are then forked while the daemon starts.

def application(environ, start_response):
    start_response("200 OK", [])
    return [(trimaran.cached_path("crew/model") / "weights").read_bytes()]
"""
FORMAT_CHECKS = """
import os, sys, threading
from pathlib import Path
from trimaran.home import HOME_FORMAT

def check_forever():
    while True:
        HOME_FORMAT.check(Path(sys.argv[1]))

threading.Thread(target=check_forever, daemon=True).start()
for _ in range(100):
    if os.fork() == 0:
        HOME_FORMAT.check(Path(sys.argv[1]))
        os._exit(0)
    os.wait()
"""
FIRST_DECODING = """
import os, signal, sys, threading
from trimaran.text_files import decode_text

threading.Thread(target=decode_text, args=[b"text"]).start()
while "chardet" not in sys.modules:
    pass
if os.fork() == 0:
    signal.alarm(int(sys.argv[1]))
    os._exit(0 if decode_text(b"text") == "text" else 1)
sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
"""
SERVER = """
import threading, time, trimaran

weights = (trimaran.cached_path("crew/model") / "weights").read_text()
while not trimaran.cached_paths._watchers:  # The call's last contact with the daemon follows in the background.
    time.sleep(0.01)
print(weights, flush=True)
while threading.active_count() > 1:
    threading.enumerate()[-1].join()
"""


@pytest.fixture
def server(deployment: Deployment) -> Device:
    """A server that has cached the first version of crew/model, and whose daemon is stopped."""
    ana, server = deployment.owner, deployment.add_server("server")
    ana.share(write_files(ana.folder / "model", {"weights": "first"}))
    with running(server, "-c", "import trimaran; trimaran.cached_path('crew/model')") as program:
        wait_until(lambda: not program.is_alive, HANG_SECONDS, "the download")
    server.stop()
    return server


@contextmanager
def running(device: Device, *arguments: str) -> Iterator[Process]:
    log = device.folder / f"program-{len(list(device.folder.glob('*.log')))}.log"
    program = Process([sys.executable, *arguments], log, environment=device.cli.environment)
    try:
        yield program
    finally:
        program.kill()


@pytest.mark.parametrize("language", ["python", "c"])
def test_a_fork_at_any_moment_blocks_no_call(server: Device, language: str) -> None:
    with running(server, str(Path(__file__).with_name("forking_server.py")), language) as program:
        wait_until(lambda: not program.is_alive, HANG_SECONDS, "the end of all calls")
    assert program.exit_code == 0, program.output()
    assert "first" in program.output() and "Traceback" not in program.output()
    assert "outdated" not in program.output()


def test_a_child_inherits_no_mutex_of_sqlite(server: Device) -> None:
    with running(server, "-c", FORMAT_CHECKS, str(server.home)) as program:
        wait_until(lambda: not program.is_alive, HANG_SECONDS, "the end of all children")
    assert program.exit_code == 0, program.output()


def test_a_child_can_read_settings_while_its_parent_reads_the_first() -> None:
    subprocess.run([sys.executable, "-c", FIRST_DECODING, str(int(HANG_SECONDS))], check=True)


def test_the_workers_of_gunicorn_get_the_next_version(deployment: Deployment, server: Device) -> None:
    pytest.importorskip("gunicorn")
    deployment.owner.share(write_files(deployment.owner.folder / "model", {"weights": "second"}))
    write_files(server.folder, {"model_server.py": APPLICATION})
    address = f"127.0.0.1:{free_ports(1)[0]}"
    options = ["--preload", "--workers", "8", "--bind", address, "--chdir", str(server.folder)]

    for _ in range(2):  # The second server can bind the port only if the daemon has not inherited it.
        with running(server, "-m", "gunicorn", *options, "model_server:application") as gunicorn:
            wait_until(lambda: "Booting worker" in gunicorn.output(), HANG_SECONDS, "a worker", [gunicorn])
            for _ in range(8):
                with urllib.request.urlopen(f"http://{address}", timeout=HANG_SECONDS) as response:
                    assert response.read() == b"second"
        assert has_daemon(server.home)


def test_a_program_restarts_a_killed_daemon_but_not_a_stopped_one(
    deployment: Deployment, server: Device
) -> None:
    other = deployment.add_server("other")
    deployment.owner.stop()

    def kill_and_wait_for_successor() -> None:
        wait_until(
            lambda: has_daemon(server.home) and (server.home / RESUME).exists(), HANG_SECONDS, "a daemon"
        )
        daemon = lock_holder(server.home)
        assert daemon is not None
        os.kill(daemon.pid, signal.SIGKILL)
        wait_until(lambda: lock_holder(server.home) not in (None, daemon), HANG_SECONDS, "a new daemon")

    with running(server, "-c", SERVER) as program:
        wait_until(lambda: "first" in program.output(), HANG_SECONDS, "the model", [program])
        for _ in range(2):
            kill_and_wait_for_successor()
        other.get("model", other.folder)
        assert (other.folder / "model/weights").read_text() == "first"

        server.stop()
        wait_until(lambda: not program.is_alive, HANG_SECONDS, "the end of the library's threads")
    assert lock_holder(server.home) is None


@pytest.mark.long
@pytest.mark.parametrize("ended_by", ["logout", "key revoke"])
def test_a_program_does_not_renew_a_login_that_was_ended(
    deployment: Deployment, server: Device, ended_by: str
) -> None:
    with running(server, "-c", SERVER) as program:
        wait_until(lambda: "first" in program.output(), HANG_SECONDS, "the model", [program])
        if ended_by == "logout":
            server.cli.answer("logout")
        else:
            deployment.owner.cli.answer("key", "revoke", "crew", "server", "--yes")
        wait_until(lambda: not program.is_alive, 3 * HANG_SECONDS, "the end of the library's threads")
    assert program.exit_code == 0 and "Traceback" not in program.output()
    assert ended_by != "logout" or not (server.home / SIGN_IN_FILE).exists()


def test_a_hit_does_not_undo_the_stop_that_follows_it(server: Device) -> None:
    server.start()
    script = (
        "import threading, trimaran; trimaran.cached_path('crew/model@1'); trimaran.connect().stop(); "
        "[thread.join() for thread in threading.enumerate()[1:]]"
    )
    with running(server, "-c", script) as program:
        wait_until(lambda: not program.is_alive, HANG_SECONDS, "the end of the library's threads")
    assert program.exit_code == 0 and lock_holder(server.home) is None


def test_the_lazy_import_registers_no_handler_that_runs_before_a_fork() -> None:
    script = (
        "import os, trimaran; handlers = []; os.register_at_fork = lambda **named: handlers.extend(named); "
        "trimaran.connect; assert 'before' not in handlers"
    )
    subprocess.run([sys.executable, "-c", script], check=True)


def test_the_daemon_loads_no_library_from_the_working_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(write_files(tmp_path / "downloads", {"libc.so.6": "planted"}))
    monkeypatch.setenv("LD_LIBRARY_PATH", "/usr/local/cuda/lib64;.:")
    assert trimaran.connect(tmp_path / "home").account.saved().user is None


def test_the_lock_of_a_dead_client_blocks_no_start(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (home := tmp_path / "home").mkdir(mode=0o700)
    client = trimaran.connect(home)
    # A fork of the client that was starting a daemon still has its descriptor.
    with (home / BACKGROUND_LOG).open("ab") as log:
        locks.lock(log.fileno())
        with pytest.raises(trimaran.TrimaranError) as raised, trimaran.timeout(0.1):
            client.account.saved()
        assert raised.value.code == "timeout"

        monkeypatch.setattr("trimaran.daemon.lifecycle.READY_SECONDS_MAX", 0.1)
        with suppress(trimaran.TrimaranError):  # The wait for the new daemon is just as short.
            client.account.saved()
        wait_until(lambda: has_daemon(home), HANG_SECONDS, "the daemon")


def test_a_daemon_that_freezes_during_a_call_ends_it(
    deployment: Deployment, server: Device, monkeypatch: pytest.MonkeyPatch
) -> None:
    deployment.owner.share(write_files(deployment.owner.folder / "model", {"weights": "second"}))
    deployment.owner.stop()
    server.start()
    daemon = lock_holder(server.home)
    assert daemon is not None

    def freeze(_progress: object) -> None:
        monkeypatch.setattr("trimaran.daemon.connection.SILENCE_SECONDS_MAX", 1)
        os.kill(daemon.pid, signal.SIGSTOP)

    try:
        with pytest.raises(trimaran.TrimaranError) as raised:
            trimaran.connect(server.home).get("crew/model", server.folder, on_progress=freeze)
    finally:
        os.kill(daemon.pid, signal.SIGCONT)
    assert raised.value.code == "not-responding"
