"""The commands and variables of the follower's manifests, of its unit, and of the page for CI, run as plain processes."""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import yaml

from testkit.people import Person, first_answer
from testkit.ports import free_ports
from testkit.processes import ROOT, Process, wait_until
from testkit.trackers.processes import Trackers

PATH = f"{ROOT}/deploy/container:{Path(sys.executable).parent}:{os.environ['PATH']}"
FIELDS = {"spec.nodeName": "node-1", "metadata.name": "pod-1", "status.hostIP": "127.0.0.1"}


class Computer:
    """A folder that stands for the computer's own, and a port that stands for 7200."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self.folder, self._port = folder, str(free_ports(1)[0])
        self.variables = {"PATH": PATH, "HOME": str(folder), "PYTHONPATH": str(ROOT)}

    def own(self, text: str) -> str:
        places = {"7200": self._port, "/opt/trimaran/bin/": ""}
        pattern = r"7200|/opt/trimaran/bin/|/data\b|/srv/trimaran|/var/lib/trimaran-peer"
        return re.sub(pattern, lambda found: places.get(found[0], str(self.folder)), text)

    def take_container(self, container: dict[str, Any], key: str) -> list[str]:
        """Set the variables of a container as Kubernetes does, and return its command."""
        for each in container["env"]:
            if "value" in each:
                value = re.sub(
                    r"\$\((\w+)\)", lambda found: self.variables[found[1]], self.own(each["value"])
                )
            else:
                source = each["valueFrom"]
                value = key if "secretKeyRef" in source else FIELDS[source["fieldRef"]["fieldPath"]]
            self.variables[each["name"]] = value
        return ["trimaran", *map(self.own, container["args"])]

    def take_unit(self, key: str) -> list[str]:
        """Set the variables of the unit with its drop-in as systemd does, and return its command."""
        files = (ROOT / "deploy/systemd" / name for name in ("trimaran-peer.service", "follow.conf"))
        text = self.own("".join(file.read_text() for file in files)).replace("\\\n", "").replace("$$", "$")
        (credential,) = re.findall(r"^LoadCredential=(\w+):", text, re.MULTILINE)
        (self.folder / credential).write_text(f"{key}\n")
        self.variables |= re.findall(
            r"^Environment=(\w+)=(.*)", text.replace("%d", str(self.folder)), re.MULTILINE
        )
        self.variables["TRIMARAN_HOME"] += "/home"
        return shlex.split(re.findall(r"^ExecStart=(.*)", text, re.MULTILINE)[-1])

    def start(self, command: list[str]) -> Process:
        return Process(command, self.folder.with_suffix(".log"), environment=self.variables)

    def run(self, *command: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            command,
            env=self.variables,
            cwd=self.folder,
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )

    def do(self, *command: str) -> None:
        done = self.run(*command)
        assert done.returncode == 0, done.stdout + done.stderr


def pod_of(manifest: str) -> Any:
    *_, workload = yaml.safe_load_all((ROOT / "deploy/kubernetes" / manifest).read_text())
    return workload["spec"]["template"]["spec"]


def jobs_of_the_page() -> list[dict[str, tuple[str, str]]]:
    """For each CI, and each of its jobs: the name of the secret in TRIMARAN_KEY, and the script."""
    page = (ROOT / "docs/guides/ci.md").read_text()
    github, gitlab = map(yaml.safe_load, re.findall(r"```yaml\n(.*?)```", page, re.DOTALL))
    steps = {name: job["steps"][-1] for name, job in github["jobs"].items()}
    return [
        {
            name: (step["env"]["TRIMARAN_KEY"].strip("${} ").removeprefix("secrets."), step["run"].strip())
            for name, step in steps.items()
        },
        {
            name: (job["variables"]["TRIMARAN_KEY"].removeprefix("$"), "\n".join(job["script"]))
            for name, job in gitlab.items()
            if "script" in job
        },
    ]


def commands_of_the_readme() -> list[list[str]]:
    block = (ROOT / "README.md").read_text().split("\n## A fleet\n")[1].split("```")[1]
    return [shlex.split(line, comments=True) for line in re.findall(r"trimaran (.*)", block)]


def test_both_kinds_of_ci_run_the_same_commands() -> None:
    github, gitlab = jobs_of_the_page()
    assert repr(github).replace("GITHUB_SHA", "CI_COMMIT_SHA") == repr(gitlab)


@pytest.mark.slow
def test_a_version_goes_from_ci_to_a_node_a_server_a_pod_and_another_job(tmp_path: Path) -> None:
    trackers = Trackers(tmp_path / "trackers", 1)
    cluster = {"TRIMARAN_TRACKERS": trackers.urls[0], "TRIMARAN_CA": str(trackers.ca)}
    ana = Person(tmp_path / "ana", variables=cluster | {"TRIMARAN_PASSWORD": "a long password"})
    node, server, pod = (Computer(tmp_path / name) for name in ("node", "server", "pod"))
    (follower,) = pod_of("follower.yaml")["containers"]
    ready, alive = (follower[probe]["exec"]["command"] for probe in ("readinessProbe", "livenessProbe"))

    def run_job(name: str, runner: Computer) -> None:
        secret, script = jobs_of_the_page()[0][name]
        runner.variables |= {"TRIMARAN_KEY": keys[secret], "GITHUB_SHA": "0123abc"}
        stack.callback(runner.run, "trimaran", "stop")
        runner.do("sh", "-ec", script)

    with ExitStack() as stack:
        stack.callback(trackers.kill)
        trackers.nodes["n1"].start()
        wait_until(lambda: trackers.nodes["n1"].is_serving, 60, "the tracker")
        ana.answer("register", "ana")
        stack.callback(ana.run, "stop")
        ana.answer("start")
        ana.answer("group", "create", "crew")
        (first := tmp_path / "model").mkdir()
        (first / "weights").write_text("first")
        ana.answer("share", str(first), "--group", "crew")
        keys = {
            "CREW_READ_KEY": ana.answer("key", "create", "crew", "--name", "ci")["key"],
            "CREW_WRITE_KEY": ana.answer("key", "create", "crew", "--name", "release", "--write")["key"],
        }
        create, follow, get, wait = commands_of_the_readme()
        key = ana.answer(*create)["key"]
        followers = []
        for computer, command in (
            (node, node.take_container(follower, key)),
            (server, server.take_unit(key)),
        ):
            followers.append(computer.start([*command, "--json"]))
            stack.callback(followers[-1].kill)
        assert all(first_answer(each)["mode"] == "mirror" for each in followers)

        def rollout() -> Any:
            return ana.answer("rollout", "crew/model")

        wait_until(lambda: rollout()["done"] == 2, 60, "both follow", followers)
        assert "node-1" in str(rollout()["followers"])

        publisher = Computer(tmp_path / "publisher")
        publisher.variables["TRIMARAN_LISTEN"] = (
            "127.0.0.1:0"  # else another peer may take its port between two jobs
        )
        (publisher.folder / "model").mkdir()
        (publisher.folder / "model/weights").write_text("second")
        run_job("publish", publisher)
        for computer in (node, server):  # at once, because the job has waited for them
            assert (computer.folder / "crew/model/weights").read_text() == "second"
            assert (computer.folder / "model.version").read_text() == "2\n"
        assert "synced crew/model@2" in node.folder.with_suffix(".log").read_text()
        node.do(*ready)
        node.do(*alive)

        run_job("test", tester := Computer(tmp_path / "tester"))
        assert (tester.folder / "files/model/weights").read_text() == "second"
        (init,) = pod_of("get-version.yaml")["initContainers"]
        pod.do(*(word.replace("@7", "@1") for word in pod.take_container(init, key)))
        assert (pod.folder / "files/model/weights").read_text() == "first"

        reader = Computer(tmp_path / "reader")
        reader.variables["TRIMARAN_KEY"] = keys["CREW_READ_KEY"]
        reader.variables["TRIMARAN_LISTEN"] = "127.0.0.1:0"  # other tests may take the usual port
        stack.callback(reader.run, "trimaran", "stop")
        reader.do("trimaran", *(word.replace("/srv", str(reader.folder)) for word in follow[:-1]), "true")
        reader.do("trimaran", *(word.replace("@7", "@2") for word in get))
        wait_until(lambda: rollout()["done"] == 3, 60, "the third follows", followers)
        reader.do("trimaran", *wait)  # TRIMARAN_KEY is not taken for the option --key
        assert ana.answer("rollout", "crew/model", "--key", "servers")["done"] == 2

        ana.answer("restore", "crew/model@1")
        (publisher.folder / "model/weights").write_text("third")
        run_job("publish", publisher)  # a runner that keeps its home does as an empty one
        assert (node.folder / "crew/model/weights").read_text() == "third"

        assert followers[1].stop(30) == 0
        ana.answer("key", "revoke", "crew", "servers", "--yes")
        wait_until(lambda: not followers[0].is_alive, 60, "the follower ends with its key")
        assert followers[0].exit_code == 4
        assert node.run(*ready).returncode
