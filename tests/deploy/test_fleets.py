"""The fleet examples work: the Kubernetes manifests, the systemd drop-in, and the jobs in the CI guide.

Their commands run as plain processes with the same environment variables.
"""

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

from testkit.cli_users import Person, first_json_output
from testkit.network.ports import free_ports
from testkit.processes import ROOT, Process, wait_until
from testkit.trackers.processes import Trackers

PATH = f"{ROOT}/deploy/container:{Path(sys.executable).parent}:{os.environ['PATH']}"
FIELDS = {"spec.nodeName": "node-1", "metadata.name": "pod-1", "status.hostIP": "127.0.0.1"}
FLEET_COMMANDS = (
    "key create crew --name servers",
    "sync add crew /srv/crew --mode mirror --exec /usr/local/bin/reload",
    "get crew/model@7",
    "rollout crew/model --wait",
)


class FleetHost:
    """A simulated host. A temporary folder replaces its system directories, and a free port replaces 7200."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self.folder, self._port = folder, str(free_ports(1)[0])
        self.variables = {"PATH": PATH, "HOME": str(folder), "PYTHONPATH": str(ROOT)}

    def localize(self, text: str) -> str:
        """Replace the paths and the port of a real deployment with those of this host."""
        replacements = {"7200": self._port, "/opt/trimaran/bin/": ""}
        pattern = r"7200|/opt/trimaran/bin/|/data\b|/srv/trimaran|/var/lib/trimaran-peer"
        return re.sub(pattern, lambda found: replacements.get(found[0], str(self.folder)), text)

    def configure_from_container(self, container: dict[str, Any], key: str) -> list[str]:
        """Set the variables of a container as Kubernetes does, and return its command."""
        for variable in container["env"]:
            if "value" in variable:
                value = re.sub(
                    r"\$\((\w+)\)", lambda found: self.variables[found[1]], self.localize(variable["value"])
                )
            else:
                source = variable["valueFrom"]
                value = key if "secretKeyRef" in source else FIELDS[source["fieldRef"]["fieldPath"]]
            self.variables[variable["name"]] = value
        return ["trimaran", *map(self.localize, container["args"])]

    def configure_from_unit(self, key: str) -> list[str]:
        """Set the variables of the unit with its drop-in as systemd does, and return its command."""
        files = (ROOT / "deploy/systemd" / name for name in ("trimaran-peer.service", "mirror.conf"))
        text = (
            self.localize("".join(file.read_text() for file in files)).replace("\\\n", "").replace("$$", "$")
        )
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

    def check_run(self, *command: str) -> None:
        done = self.run(*command)
        assert done.returncode == 0, done.stdout + done.stderr


def pod_spec(manifest: str) -> Any:
    *_, workload = yaml.safe_load_all((ROOT / "deploy/kubernetes" / manifest).read_text())
    return workload["spec"]["template"]["spec"]


def ci_guide_jobs() -> list[dict[str, tuple[str, str]]]:
    """Return the jobs for GitHub and for GitLab, as name -> (name of the secret in TRIMARAN_KEY, script)."""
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


def test_github_and_gitlab_jobs_run_the_same_commands() -> None:
    github, gitlab = ci_guide_jobs()
    assert repr(github).replace("GITHUB_SHA", "CI_COMMIT_SHA") == repr(gitlab)


# CI covers keys and rollouts in test_keys_in_processes.py and test_rollout_processes.py.
@pytest.mark.long
def test_version_published_from_ci_reaches_every_kind_of_deployment(tmp_path: Path) -> None:
    trackers = Trackers(tmp_path / "trackers", 1)
    cluster = {"TRIMARAN_TRACKERS": trackers.urls[0], "TRIMARAN_CA": str(trackers.ca)}
    ana = Person(tmp_path / "ana", variables=cluster | {"TRIMARAN_PASSWORD": "a long password"})
    node, server, pod = (FleetHost(tmp_path / name) for name in ("node", "server", "pod"))
    (mirror,) = pod_spec("mirror.yaml")["containers"]
    ready, alive = (mirror[probe]["exec"]["command"] for probe in ("readinessProbe", "livenessProbe"))

    def run_job(name: str, runner: FleetHost) -> None:
        secret, script = ci_guide_jobs()[0][name]
        runner.variables |= {"TRIMARAN_KEY": keys[secret], "GITHUB_SHA": "0123abc"}
        stack.callback(runner.run, "trimaran", "stop")
        runner.check_run("sh", "-ec", script)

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
        create, sync, get, wait = map(shlex.split, FLEET_COMMANDS)
        key = ana.answer(*create)["key"]
        daemons = []
        for host, command in (
            (node, node.configure_from_container(mirror, key)),
            (server, server.configure_from_unit(key)),
        ):
            daemons.append(host.start([*command, "--json"]))
            stack.callback(daemons[-1].kill)
        assert all(first_json_output(daemon)["mode"] == "mirror" for daemon in daemons)

        def rollout() -> Any:
            return ana.answer("rollout", "crew/model")

        wait_until(lambda: rollout()["done"] == 2, 60, "both hosts to sync", daemons)
        assert "node-1" in str(rollout()["devices"])

        publisher = FleetHost(tmp_path / "publisher")
        # With a fixed port, another peer could take that port between two jobs.
        publisher.variables["TRIMARAN_LISTEN"] = "127.0.0.1:0"
        (publisher.folder / "model").mkdir()
        (publisher.folder / "model/weights").write_text("second")
        run_job("publish", publisher)
        for host in (node, server):  # No need to wait, because the job waited for the rollout.
            assert (host.folder / "crew/model/weights").read_text() == "second"
            assert (host.folder / "model.version").read_text() == "2\n"
        assert "synced crew/model@2" in node.folder.with_suffix(".log").read_text()
        node.check_run(*ready)
        node.check_run(*alive)

        run_job("test", tester := FleetHost(tmp_path / "tester"))
        assert (tester.folder / "files/model/weights").read_text() == "second"
        (init,) = pod_spec("get-version.yaml")["initContainers"]
        pod.check_run(*(word.replace("@7", "@1") for word in pod.configure_from_container(init, key)))
        assert (pod.folder / "files/model/weights").read_text() == "first"

        reader = FleetHost(tmp_path / "reader")
        reader.variables["TRIMARAN_KEY"] = keys["CREW_READ_KEY"]
        reader.variables["TRIMARAN_LISTEN"] = "127.0.0.1:0"  # Other tests may use the default port.
        stack.callback(reader.run, "trimaran", "stop")
        reader.check_run(
            "trimaran", *(word.replace("/srv", str(reader.folder)) for word in sync[:-1]), "true"
        )
        reader.check_run("trimaran", *(word.replace("@7", "@2") for word in get))
        wait_until(lambda: rollout()["done"] == 3, 60, "the third host to sync", daemons)
        reader.check_run("trimaran", *wait)  # TRIMARAN_KEY must not be read as the option --key.
        assert ana.answer("rollout", "crew/model", "--key", "servers")["done"] == 2

        ana.answer("restore", "crew/model@1")
        (publisher.folder / "model/weights").write_text("third")
        run_job("publish", publisher)  # A runner that keeps its home behaves like a fresh one.
        assert (node.folder / "crew/model/weights").read_text() == "third"

        assert daemons[1].stop(30) == 0
        ana.answer("key", "revoke", "crew", "servers", "--yes")
        wait_until(lambda: not daemons[0].is_alive, 60, "the daemon to exit after its key is revoked")
        assert daemons[0].exit_code == 4
        assert node.run(*ready).returncode
