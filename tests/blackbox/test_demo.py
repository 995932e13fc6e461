"""The demo runs to completion, and cleans up after an interruption."""

from __future__ import annotations

import hashlib
import json
import os
import re
import signal
import subprocess
from pathlib import Path

import pytest
from rig import CLEAN, COMMAND, wait_for

from trimaran_cli.demo.network import PORT_OFFSETS, preferred_base_port


def demo(*argv: str, folder: Path) -> subprocess.Popen[str]:
    folder.mkdir(exist_ok=True)
    return subprocess.Popen(
        [COMMAND, "demo", *argv],
        env=CLEAN
        | {"TMPDIR": str(folder), "TRIMARAN_HOME": "/nowhere", "TRIMARAN_TRACKERS": "https://nowhere:1"},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def has_exited(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return True
    return "\nState:\tZ" in Path(f"/proc/{pid}/status").read_text() if Path(f"/proc/{pid}").exists() else True


def test_demos_that_start_together_prefer_different_ports() -> None:
    ports = [preferred_base_port(pid) + offset for pid in range(4500, 5500) for offset in PORT_OFFSETS]
    assert len(set(ports)) == len(ports)


@pytest.mark.timeout(240)
@pytest.mark.long  # `make test-wheel` runs the demo in CI.
def test_demo_verifies_the_copy_and_cleans_up(tmp_path: Path) -> None:
    source = tmp_path / "source.bin"
    source.write_bytes(os.urandom(24 << 20))
    running = demo("--json", "--file", str(source), folder=tmp_path / "t")
    printed, narration = running.communicate(timeout=200)
    assert running.returncode == 0, narration
    result = json.loads(printed)
    assert result["equal"] is True
    assert result["sha256_source"] == result["sha256_copy"] == hashlib.sha256(source.read_bytes()).hexdigest()
    assert result["leader_killed"] != result["new_leader"]
    assert result["seeder_killed"] == "ben"
    assert {download["user"] for download in result["sources"]} == {"ana", "ben", "dan"}
    assert "\x1b" not in narration, "output without a terminal stays plain"
    assert "IN FLIGHT" not in narration
    assert isinstance(result["rejected_after_kick_seconds"], float)
    assert result["got_after_sharer_was_lost"] is True
    pids = [int(pid) for pid in re.findall(r"process (\d+)", narration)]
    assert len(pids) == 7
    assert all(has_exited(pid) for pid in pids)
    assert list((tmp_path / "t").iterdir()) == []
    assert source.exists()


@pytest.mark.long
@pytest.mark.timeout(240)
def test_ctrl_c_stops_everything_it_started(tmp_path: Path) -> None:
    source = tmp_path / "folder"
    source.mkdir()
    (source / "file.bin").write_bytes(os.urandom(16 << 20))
    running = demo("--file", str(source), folder=tmp_path / "t")
    narration = ""
    assert running.stdout is not None
    while "cho downloads it" not in narration:
        line = running.stdout.readline()
        assert line, (narration, running.communicate())
        narration += line
    running.send_signal(signal.SIGINT)
    rest, errors = running.communicate(timeout=60)
    assert running.returncode == 130, (narration + rest, errors)
    pids = [int(pid) for pid in re.findall(r"process (\d+)", narration)]
    assert len(pids) == 7
    wait_for(lambda: all(has_exited(pid) for pid in pids), "all processes to end", seconds=10)
    assert list((tmp_path / "t").iterdir()) == []


def test_missing_file_is_reported(tmp_path: Path) -> None:
    running = demo("--json", "--file", str(tmp_path / "none"), folder=tmp_path / "t")
    printed, errors = running.communicate(timeout=60)
    assert (running.returncode, printed) == (3, "")
    assert json.loads(errors.splitlines()[-1])["error"]["code"] == "no-such-path"
