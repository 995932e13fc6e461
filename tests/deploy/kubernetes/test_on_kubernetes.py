"""Runs the Kubernetes commands of the guides to containers and fleets on a real kubelet.

Ana is both the operator and the first user. Like all users here, she is outside the cluster, and reaches the trackers
only through their load balancer.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from testkit.hosts.guides import commands, renamed
from testkit.kubernetes.cluster import MIRROR_DIRECTORY, NODE_NAME, Kubernetes
from testkit.kubernetes.images import CURRENT_IMAGE, PREVIOUS_IMAGE, PREVIOUS_RELEASE
from testkit.kubernetes.workstation import Workstation
from trimaran import __version__

pytestmark = pytest.mark.timeout(1800)

PODS = ("trimaran-0", "trimaran-1", "trimaran-2")
IN_MIRROR_NAMESPACE = "--namespace=trimaran-mirror"


def guide(heading: str, index: int = 0) -> str:
    return commands("containers", heading, index)


class Team:
    """Three trackers on Kubernetes, and Ana's group `crew`. Her writes are further groups, which `groups` lists."""

    def __init__(self, kubernetes: Kubernetes, ana: Workstation) -> None:
        self.kubernetes, self.ana = kubernetes, ana
        self.groups = ["crew"]

    def create_trackers(self, image: str) -> None:
        self.ana.set_image(image)
        self.ana.run(guide("Create the cluster on Kubernetes"))
        self.add_other_nodes()

    def register_ana(self) -> None:
        self.ana.run(guide("Admit users from outside Kubernetes"))
        self.kubernetes.assign_load_balancer("trimaran-public")
        self.kubernetes.wait_for(self._is_load_balancer_reachable, "the load balancer")
        self.ana.run(guide("Register the first user"))
        self.ana.run("trimaran start; trimaran group create crew")

    def add_other_nodes(self) -> None:
        self.ana.run(guide("Create the cluster on Kubernetes", 1))

    def nodes(self) -> list[dict[str, Any]]:
        """Return the nodes as the first pod sees them, or an empty list if it cannot tell."""
        done = self.kubernetes.attempt("exec", PODS[0], "--", "trimaran", "cluster", "status", "--json")
        return [] if done.returncode else list(json.loads(done.stdout)["nodes"])

    def write(self) -> None:
        self.groups.append(f"group-{len(self.groups):03}")
        self.ana.cli.answer("group", "create", self.groups[-1])

    def check_cluster(self) -> None:
        """Assert that the cluster becomes healthy and has exactly the earlier writes, and add a write."""
        self.ana.run("kubectl rollout status --timeout=5m statefulset/trimaran")
        self.kubernetes.wait_for(
            lambda: [node["ready"] for node in self.nodes()] == [True] * 3, "three ready nodes"
        )
        assert sorted(group["name"] for group in self.ana.cli.answer("group", "list")) == self.groups
        self.write()

    def publish(self, text: str) -> None:
        """Publish the next version of crew/model, whose only file has this text."""
        self.ana.run(
            f"mkdir -p model; echo {text} > model/weights; trimaran share model --group crew --replace"
        )

    def create_key(self) -> None:
        self.ana.run("trimaran key create crew --name servers --quiet > crew.key")

    def wait_for_mirror(self, text: str) -> None:
        """Assert that the mirror reports the newest version as done, has its content, and becomes ready."""
        self.ana.run("trimaran rollout crew/model --key servers --wait --expect 1")
        assert (MIRROR_DIRECTORY / "crew/model/weights").read_text() == f"{text}\n"
        self.ana.run(f"kubectl rollout status --timeout=5m daemonset/mirror {IN_MIRROR_NAMESPACE}")

    def wait_for_empty_volume(self, pod: str) -> None:
        """Assert that a pod says that its volume is empty, and does not create a node by itself."""
        self.kubernetes.wait_for(
            lambda: "has no node" in self.kubernetes.attempt("logs", pod).stdout, f"the error of {pod}"
        )
        assert self.kubernetes.kubectl("exec", pod, "--", "ls", "/data").split() == ["lost+found"]

    def _is_load_balancer_reachable(self) -> bool:
        script = "timeout 2 bash -c ': < /dev/tcp/trackers.example/7000' && echo connected || true"
        return "connected" in self.ana.run(script)


@pytest.fixture
def team(
    kubernetes: Kubernetes, new_workstation: Callable[[str], Workstation], request: pytest.FixtureRequest
) -> Team:
    """A team whose trackers run this checkout. An indirect parameter names another image."""
    team = Team(kubernetes, new_workstation("ana"))
    team.ana.set_load_balancer_name()  # Setting it first saves a restart of the trackers.
    team.create_trackers(getattr(request, "param", CURRENT_IMAGE))
    team.register_ana()
    return team


def test_a_load_balancer_is_added_and_a_member_outside_joins(
    kubernetes: Kubernetes, new_workstation: Callable[[str], Workstation]
) -> None:
    team = Team(kubernetes, new_workstation("ana"))
    team.create_trackers(CURRENT_IMAGE)
    team.ana.set_load_balancer_name()
    team.register_ana()
    team.check_cluster()
    team.publish("first")
    ben = new_workstation("ben")
    ben.cli.answer("join", team.ana.cli.answer("invite", "create", "crew")["link"], "--name", "ben")
    ben.run("trimaran get crew/model")
    assert (ben.directory / "model/weights").read_text() == "first\n"
    assert ben.cli.answer("status")["trackers"] == {"answering": 3, "all": 3}

    # An invite that is created inside a pod must name the load balancer too.
    invite = team.kubernetes.kubectl(
        "exec", PODS[0], "--", "trimaran", "cluster", "user", "reset", "ben", "--yes", "--json"
    )
    laptop = new_workstation("laptop")
    laptop.cli.answer("join", json.loads(invite)["link"])
    laptop.run("trimaran get crew/model")
    assert (laptop.directory / "model/weights").read_text() == "first\n"


def test_lost_pods_return_with_their_data_and_can_write_a_report(team: Team) -> None:
    team.check_cluster()
    (leader,) = (node["id"] for node in team.nodes() if node["role"] == "leader")
    team.ana.run(f"kubectl delete pod {leader}")
    team.write()
    team.check_cluster()

    # Every pod gets a new address, so the nodes can find each other only by name.
    team.ana.run(f"kubectl delete pod {' '.join(PODS)}")
    team.check_cluster()

    report = json.loads(team.kubernetes.kubectl("exec", leader, "--", "trimaran", "report", "--json"))
    assert team.kubernetes.kubectl("exec", leader, "--", "cat", report["path"]).startswith("Trimaran report")


def test_each_lost_volume_is_replaced(team: Team) -> None:
    def allowed_disruptions() -> int:
        return int(team.kubernetes.get("poddisruptionbudget/trimaran")["status"]["disruptionsAllowed"])

    for pod, survivor in zip(PODS, PODS[1:] + PODS[:1], strict=True):
        roles = {"trimaran-0": pod, "trimaran-1": survivor}
        delete, replace, add_operator = (renamed(guide("Replace a pod's volume", i), roles) for i in range(3))
        team.kubernetes.wait_for(lambda: allowed_disruptions() == 1, "a budget that allows one eviction")
        team.ana.run(delete)
        team.wait_for_empty_volume(pod)
        team.kubernetes.wait_for(lambda: allowed_disruptions() == 0, "a budget that allows no eviction")
        team.write()
        team.ana.run(replace)
        team.ana.run(add_operator)
        team.check_cluster()


def test_a_snapshot_is_restored_and_the_mirror_continues(team: Team) -> None:
    back_up, delete, restore = (guide("Back up and restore on Kubernetes", index) for index in range(3))
    team.publish("first")
    team.create_key()
    team.ana.run(commands("fleets", "On Kubernetes"))
    team.wait_for_mirror("first")
    team.write()

    team.ana.run(back_up)
    team.ana.cli.answer("group", "create", "after-the-snapshot")
    team.ana.run(delete)
    for pod in PODS:
        team.wait_for_empty_volume(pod)
    export_passphrase = back_up.splitlines()[0]
    team.ana.run(f"{export_passphrase}\n{restore}")
    team.add_other_nodes()
    team.check_cluster()

    team.publish("second")
    team.wait_for_mirror("second")


@pytest.mark.parametrize("team", [PREVIOUS_IMAGE], indirect=True, ids=[PREVIOUS_RELEASE])
def test_a_rolling_upgrade_keeps_accepting_writes(team: Team) -> None:
    team.publish("first")
    team.create_key()
    team.ana.run(commands("fleets", "On Kubernetes"))
    team.wait_for_mirror("first")
    team.check_cluster()
    assert {node["version"] for node in team.nodes()} == {PREVIOUS_RELEASE}

    team.ana.set_image(CURRENT_IMAGE)
    with ThreadPoolExecutor() as threads:
        upgrade = threads.submit(team.ana.run, guide("Upgrade on Kubernetes"))
        while not upgrade.done():
            team.write()
        upgrade.result()
    team.check_cluster()
    assert {node["version"] for node in team.nodes()} == {__version__}

    team.publish("second")
    team.wait_for_mirror("second")
    team.ana.run("kubectl apply -f deploy/kubernetes/mirror.yaml")
    team.wait_for_mirror("second")
    version = team.kubernetes.kubectl(
        "exec", "daemonset/mirror", IN_MIRROR_NAMESPACE, "--", "trimaran", "--version"
    )
    assert __version__ in version
    team.publish("third")
    team.wait_for_mirror("third")


def test_the_mirror_follows_the_group_and_seeds_it(
    team: Team, new_workstation: Callable[[str], Workstation]
) -> None:
    team.publish("first")
    team.create_key()
    team.ana.run(commands("fleets", "On Kubernetes"))
    team.wait_for_mirror("first")

    team.ana.run(f"kubectl delete pods --all {IN_MIRROR_NAMESPACE}")
    team.publish("second")
    team.wait_for_mirror("second")
    assert (MIRROR_DIRECTORY / "model.version").read_text() == "2\n"
    (device,) = team.ana.cli.answer("rollout", "crew/model", "--key", "servers")["devices"]
    assert NODE_NAME in str(device), "The new pod must be the same device, which is named after its node."

    ben = new_workstation("ben")
    ben.cli.answer("join", team.ana.cli.answer("invite", "create", "crew")["link"], "--name", "ben")
    team.ana.cli.answer("stop")
    ben.run("trimaran get crew/model")
    assert (ben.directory / "model/weights").read_text() == "second\n"


def test_the_init_container_downloads_its_version(team: Team) -> None:
    for number in range(1, 9):  # The manifest asks for version 7.
        team.publish(f"version-{number}")
    team.create_key()
    team.ana.run(commands("fleets", "On Kubernetes", 1))

    def servers() -> list[dict[str, Any]]:
        return list(team.kubernetes.get("pods", "--selector=app=model-server")["items"])

    def are_servers_running() -> bool:
        pods = servers()
        for status in (status for pod in pods for status in pod["status"].get("initContainerStatuses", [])):
            assert status["restartCount"] == 0, "The init container has failed."
        return [pod["status"]["phase"] for pod in pods] == ["Running"] * 2

    team.kubernetes.wait_for(are_servers_running, "two running servers")
    for pod in servers():
        in_pod = ("exec", pod["metadata"]["name"], "--container=server", "--")
        assert team.kubernetes.kubectl(*in_pod, "cat", "/files/model/weights") == "version-7\n"
        assert "TRIMARAN_KEY" not in team.kubernetes.kubectl(*in_pod, "env")
