"""The commands of the README work as they are printed."""

from __future__ import annotations

import os
import re
import shlex
import signal
from pathlib import Path

import pytest
from rig import PASSWORD, Process, run

from testkit.ports import free_base_port

README = (Path(__file__).parents[2] / "README.md").read_text(encoding="utf-8")


def test_three_trackers_go_on_when_their_leader_is_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    port = free_base_port(3)
    block = README.split("\n## Three trackers\n")[1].split("```sh\n")[1].split("```")[0]
    block = re.sub(r":700(\d)", lambda found: f":{port + int(found[1])}", block)
    launch, register, kill, go_on, status = (
        shlex.split(line, comments=True)[1:] for line in block.splitlines()
    )
    environment = {"TRIMARAN_HOME": "home", "TRIMARAN_PASSWORD": PASSWORD, "TRIMARAN_BASE_PORT": str(port)}
    assert (launch.pop(), kill) == ("&", ["-9", "PROCESS"])
    trackers = Process(launch, environment)
    try:
        assert run(*register, environment=environment).json["user"] == "ana"
        leader = run(*status, environment=environment).json["leader"]
        os.kill(next(node["pid"] for node in trackers.ready["nodes"] if node["id"] == leader), signal.SIGKILL)
        assert run(*go_on, environment=environment).code == 0
        nodes = run(*status, environment=environment).json["nodes"]
        assert [node["id"] for node in nodes if not node["ready"]] == [leader]
    finally:
        trackers.stop()
