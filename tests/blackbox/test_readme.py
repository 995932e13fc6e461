"""The commands of the README work as they are printed."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest
from rig import PASSWORD, Process, run, wait_for

from testkit.cli_users import Person
from testkit.files import paths_below
from testkit.network.ports import free_base_port
from testkit.network_namespaces import hosts_or_loopback
from trimaran.home import lock_holder

README = (Path(__file__).parents[2] / "README.md").read_text(encoding="utf-8")


def block_of(heading: str) -> str:
    return README.split(f"\n## {heading}\n")[1].split("```sh\n")[1].split("```")[0]


@pytest.mark.slow
def test_the_first_command_opens_the_web_ui(tmp_path: Path) -> None:
    first_block = README.split("```sh\n")[1].split("```")[0]
    (line,) = re.findall(r"^trimaran (.*)", first_block, re.MULTILINE)
    # Without a screen, the command opens no browser.
    ana = Person(tmp_path / "home", variables={"HOME": str(tmp_path), "DISPLAY": "", "WAYLAND_DISPLAY": ""})
    try:
        assert ana.answer(*shlex.split(line, comments=True))["address"].startswith("http://")
    finally:
        ana.run("stop")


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
    assert (
        subprocess.run(["diff", "-r", "-x", ".trimaran", docs, tmp_path / "ben/docs"], check=False).returncode
        == 0
    )


@pytest.mark.smoke
def test_the_core_example_downloads_from_two_peers_and_restarts_the_killed_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    port = free_base_port(3)
    block = re.sub(r":700(\d)", lambda match: f":{port + int(match[1])}", block_of("Three trackers"))
    lines = [words for line in block.splitlines() if (words := shlex.split(line, comments=True))]
    assert {"kill", "cmp", "rm"} <= {line[0] for line in lines}
    environment = {"TRIMARAN_HOME": str(tmp_path / "default-home"), "TRIMARAN_PASSWORD": PASSWORD}
    jobs: list[Process] = []
    results: list[Any] = []

    def not_ready() -> list[str]:
        nodes = run("--home", "ben", "cluster", "status", environment=environment).json["nodes"]
        return [node["id"] for node in nodes if not node["ready"]]

    def locked_folders() -> list[Path]:
        return [lock.parent for lock in paths_below(tmp_path, "lock") if lock_holder(lock.parent)]

    try:
        for line in lines:
            match line:
                case ["trimaran", *arguments, "&"]:
                    jobs.append(Process([*arguments, "--base-port", str(port)], environment))
                case ["trimaran", *arguments]:
                    done = run(*arguments, environment=environment)
                    assert done.code == 0, (arguments, done)
                    results.append(done.json)
                case ["kill", "-9", "LEADER_PID"]:
                    killed = results[-1]["leader"]
                    (pid,) = [node["pid"] for node in jobs[0].ready["nodes"] if node["id"] == killed]
                    os.kill(pid, signal.SIGKILL)
                case ["cmp", *_]:
                    subprocess.run(line, check=True)
                    assert {source["user"] for source in results[-1]["sources"] if source["bytes"]} == {
                        "ana",
                        "ben",
                    }
                    assert run("--home", "ben", "group", "create", "after", environment=environment).code == 0
                    wait_for(lambda: not_ready() == [killed], "both survivors to be ready")  # noqa: B023
                case ["kill", *job_numbers]:
                    wait_for(lambda: not not_ready(), "all nodes to be ready")
                    for number in job_numbers:
                        jobs[int(number.removeprefix("%")) - 1].process.terminate()
                case ["wait"]:
                    assert [job.process.wait(60) for job in jobs] == [0, 0]
                    assert locked_folders() == [], "a daemon or a tracker is still running"
                case ["cd", folder]:
                    monkeypatch.chdir(folder)
                case _:
                    subprocess.run(line, check=True)
        assert list(tmp_path.iterdir()) == []
    finally:
        for job in jobs:
            job.stop()
        for home in locked_folders():
            run("--home", str(home), "stop", environment=environment)
