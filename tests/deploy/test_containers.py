"""The Compose file and the StatefulSet each form a three-node cluster.

Their commands run as plain processes with the same environment variables, so no container runtime is needed.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import orjson
import pytest
import yaml

from testkit.cli_users import Person
from testkit.network.ports import free_ports
from testkit.processes import ROOT, Process, wait_until

PATH = f"{ROOT}/deploy/container:{Path(sys.executable).parent}:{os.environ['PATH']}"


def compose_environments() -> list[dict[str, str]]:
    services = yaml.safe_load((ROOT / "deploy/container/compose.yaml").read_text())["services"]
    return [service["environment"] for service in services.values()]


def stateful_set_environments() -> list[dict[str, str]]:
    *_, nodes = yaml.safe_load_all((ROOT / "deploy/kubernetes/trackers.yaml").read_text())
    (init,) = nodes["spec"]["template"]["spec"]["initContainers"]
    pods = [f"{nodes['metadata']['name']}-{number}" for number in range(nodes["spec"]["replicas"])]
    return [{variable["name"]: variable.get("value", pod) for variable in init["env"]} for pod in pods]


@pytest.mark.parametrize(
    "nodes", [compose_environments(), stateful_set_environments()], ids=["compose", "kubernetes"]
)
@pytest.mark.slow
def test_three_nodes_form_a_cluster(nodes: list[dict[str, str]], tmp_path: Path) -> None:
    folders = {"/first/node": f"{tmp_path}/0", "/operator": f"{tmp_path}/operator"}
    environments = [
        {
            name: folders.get(value) or re.sub(r".*:\d+$", f"localhost:{free_ports(1)[0]}", value)
            for name, value in node.items()
        }
        | {
            "PATH": PATH,
            "TRIMARAN_DATA_DIR": f"{tmp_path}/{number}",
            "TRIMARAN_HOME": f"{tmp_path}/home{number}",
        }
        for number, node in enumerate(nodes)
    ]
    assert subprocess.run(["init-node"], env=environments[1]).returncode == 1, (
        "only the first node may create a cluster"
    )
    operator = Person(tmp_path / "home0")
    with ExitStack() as stack:
        for number, environment in enumerate(environments):
            subprocess.run(["init-node"], env=environment, check=True)
            node = Process(
                ["init-node", "trimaran", "tracker", "run"],
                tmp_path / f"{number}.log",
                environment=environment,
            )
            stack.callback(node.kill)
            if not number:
                operator.answer("cluster", "operator", "add", "--data-dir", "0", "-o", "operator")

        def tolerates_one_failure() -> bool:
            done = operator.run(
                "cluster", "status", "--json"
            )  # It fails until the nodes have elected a leader.
            return done.returncode == 0 and orjson.loads(done.stdout)["tolerates_one_failure"]

        wait_until(tolerates_one_failure, 30, "three nodes")
        assert node.stop() == 0, "SIGTERM must reach the node, not a wrapper shell"
