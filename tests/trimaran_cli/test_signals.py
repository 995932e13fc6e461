"""Signals stop a command cleanly at any point."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import subprocess
import sys
import time
from pathlib import Path

import orjson
import pytest

from testkit.network.ports import free_base_port
from trimaran.errors import Exit


def test_sigterm_stops_all_nodes_also_when_it_is_repeated(tmp_path: Path) -> None:
    kept = {name: value for name, value in os.environ.items() if not name.startswith("TRIMARAN_")}
    port = free_base_port(1)
    process = subprocess.Popen(
        [
            *(sys.executable, "-m", "trimaran", "tracker", "local", "--nodes", "1", "--json"),
            *("--data-dir", str(tmp_path / "c"), "--base-port", str(port)),
        ],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        env=kept | {"TRIMARAN_HOME": str(tmp_path)},
    )
    assert process.stdout is not None
    ready = orjson.loads(process.stdout.readline())
    (node,) = ready["nodes"]
    assert node.keys() >= {"id", "http", "raft", "pid", "data_dir"}
    assert (node["http"], node["raft"]) == (f"https://127.0.0.1:{port}", f"127.0.0.1:{port + 100}")
    assert ready["ca"] == str(tmp_path / "c" / "ca.pem")
    process.send_signal(signal.SIGTERM)
    time.sleep(0.05)
    process.send_signal(signal.SIGTERM)
    _, errors = process.communicate(timeout=30)
    assert (process.returncode, errors) == (Exit.DONE, b"")
    with pytest.raises(ProcessLookupError):
        os.kill(node["pid"], 0)


def test_sigint_ends_a_command_in_the_background_of_a_script(tmp_path: Path) -> None:
    """A shell without job control starts `command &` with SIGINT ignored, but `kill -INT` must still stop it."""
    port = free_base_port(1)
    local = f"-m trimaran tracker local --nodes 1 --data-dir '{tmp_path}/c' --base-port {port} --json"
    script = f"'{sys.executable}' {local} & wait $!; echo ended $?"
    shell = subprocess.Popen(
        ["sh", "-c", script],
        stdout=subprocess.PIPE,
        env=os.environ | {"TRIMARAN_HOME": str(tmp_path)},
        text=True,
        start_new_session=True,
    )
    assert shell.stdout is not None
    (node,) = orjson.loads(shell.stdout.readline())["nodes"]
    parent = int(Path(f"/proc/{node['pid']}/stat").read_text().rpartition(")")[2].split()[1])
    try:
        os.kill(parent, signal.SIGINT)
        assert select.select([shell.stdout], [], [], 20)[0], "it goes on"
        assert shell.stdout.readline() == "ended 0\n"
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
        shell.wait()
        shell.stdout.close()
    with pytest.raises(ProcessLookupError):
        os.kill(node["pid"], 0)


@pytest.mark.parametrize("number", ["SIGINT", "SIGTERM"])
@pytest.mark.parametrize("late", ["threading.Thread(target=late).start()", "sys.ending = End()"])
def test_signal_after_the_result_changes_nothing(late: str, number: str) -> None:
    """During interpreter shutdown, a signal would cause a traceback or kill the process."""
    script = """
import os, signal, sys, threading, time
class End:
    def __del__(self, kill=os.kill, pid=os.getpid(), number=signal.SIGINT):
        kill(pid, number)
from trimaran_cli.cli import main
def late():
    threading.main_thread().join()
    os.kill(os.getpid(), signal.SIGINT)
    time.sleep(0.5)
def dispatch(argv):
    LATE
    return 7
main.dispatch = dispatch
main.main()
""".replace("LATE", late).replace("SIGINT", number)
    ended = subprocess.run([sys.executable, "-c", script], capture_output=True, timeout=60, check=False)
    assert (ended.returncode, ended.stderr) == (7, b"")


def test_ctrl_c_while_modules_are_loaded_has_exit_code_130() -> None:
    script = """
import sys
class CtrlC:
    def find_spec(name, *_):
        if name == "cyclopts":
            raise KeyboardInterrupt
sys.meta_path.insert(0, CtrlC)
from trimaran.__main__ import main
main()
"""
    ended = subprocess.run([sys.executable, "-c", script], capture_output=True, timeout=60, check=False)
    assert (ended.returncode, ended.stderr) == (Exit.INTERRUPTED, b"")
