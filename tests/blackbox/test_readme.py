"""The commands of the README work as they are printed."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from rig import PASSWORD, Process, run, wait_for

from testkit.cli_users import Person
from testkit.network.ports import free_base_port
from testkit.network_namespaces import hosts_or_loopback

README = (Path(__file__).parents[2] / "README.md").read_text(encoding="utf-8")


def block_of(heading: str) -> str:
    return README.split(f"\n## {heading}\n")[1].split("```sh\n")[1].split("```")[0]


@pytest.mark.slow
def test_team_example_transfers_a_folder_and_rejects_uninvited_users(tmp_path: Path) -> None:
    lines = block_of("A team").replace("holiday.mkv", "docs").splitlines()
    start, share, invite, join, get = (
        words[1:] for line in lines if (words := shlex.split(line, comments=True))
    )
    docs = shutil.copytree(Path(__file__).parents[2] / "docs", tmp_path / "ana/docs")
    (tmp_path / "ben").mkdir()
    port = free_base_port(1)
    with hosts_or_loopback(2) as hosts:
        ana, ben = (
            Person(
                tmp_path / name / "home",
                host=host,
                variables={"TRIMARAN_LISTEN": "0.0.0.0:0"},
            )
            for name, host in zip(("ana", "ben"), hosts, strict=True)
        )
        try:
            ana.answer(*start, "--name", "ana", "--base-port", str(port))
            ana.answer(*share)
            assert ben.run(*join, "--name", "ben", stdin=ana.answer(*invite)["link"] + "\n").returncode == 0
            (cat,) = re.findall(r"`trimaran (cat \S+)", README.replace("data/x.csv", "docs/tutorial.md"))
            assert ben.run(*cat.split()).stdout == (docs / "tutorial.md").read_text()
            ben.answer(*get)
            outsider = Person(tmp_path / "mal", host=hosts[1], variables={"TRIMARAN_PASSWORD": PASSWORD})
            cluster = ("--trackers", f"{hosts[0].address}:{port}", "--ca", str(ben.home / "ca.pem"))
            assert outsider.rejection("register", "mal", *cluster)[0] == 4
        finally:
            ben.run("stop")
            ana.run("stop")
    assert subprocess.run(["diff", "-r", docs, tmp_path / "ben/docs"], check=False).returncode == 0


@pytest.mark.smoke
def test_the_core_example_moves_a_file_after_the_leader_is_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    shutil.copyfile(sys.executable, "holiday.mkv")
    port = free_base_port(3)
    block = re.sub(r":700(\d)", lambda found: f":{port + int(found[1])}", block_of("Three trackers"))
    launch, *lines = (shlex.split(line, comments=True) for line in block.splitlines())
    assert {"kill", "cmp"} <= {line[0] for line in lines}
    environment = {"TRIMARAN_HOME": "operator", "TRIMARAN_PASSWORD": PASSWORD}
    assert launch.pop() == "&"
    trackers = Process([*launch[1:], "--base-port", str(port)], environment)
    pids = {node["id"]: node["pid"] for node in trackers.ready["nodes"]}
    try:
        result = {}
        for program, *arguments in lines:
            if program == "trimaran":
                done = run(*arguments, environment=environment)
                assert done.code == 0, (arguments, done)
                result = done.json
            elif program == "kill":
                killed = result["leader"]
                os.kill(pids[killed], signal.SIGKILL)
            else:
                subprocess.run([program, *arguments], check=True)
        assert run("--home", "ben", "group", "create", "after", environment=environment).code == 0

        def not_ready() -> list[str]:
            nodes = run("--home", "ben", "cluster", "status", environment=environment).json["nodes"]
            return [node["id"] for node in nodes if not node["ready"]]

        wait_for(lambda: not_ready() == [killed], "both survivors to be ready")
    finally:
        for home in ("ana", "ben"):
            run("--home", home, "stop", environment=environment)
        trackers.stop()
