"""A machine outside the Kubernetes cluster, on which a test runs the commands of the guides."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from testkit.cli_users import Person
from testkit.hosts.host import SECONDS_MAX
from testkit.hosts.user import PASSWORD
from testkit.kubernetes.cluster import NODE_ADDRESS, POD_NETWORK
from testkit.network_namespaces import Host
from testkit.processes import ROOT, kill_daemons_below


class Workstation:
    """A network namespace that reaches the node and the load balancer, but neither the pods nor the cluster's DNS.

    Scripts run in `directory`, which has a copy of the manifests. `cli` runs single commands with the same home.
    """

    def __init__(self, directory: Path, number: int, kubeconfig: Path) -> None:
        self.directory = directory
        shutil.copytree(ROOT / "deploy/kubernetes", directory / "deploy/kubernetes")
        name, address = f"host{number}", f"10.9.0.{number}"
        variables = {"HOME": str(directory), "KUBECONFIG": str(kubeconfig), "TRIMARAN_PASSWORD": PASSWORD}
        self.cli = Person(directory / "home", Host(name, address, ("ip", "netns", "exec", name)), variables)
        script = f"""
            ip netns add {name}
            ip link add {name} up master lan type veth peer name eth0 netns {name}
            ip -n {name} link set lo up
            ip -n {name} link set eth0 up
            ip -n {name} address add {address}/24 dev eth0
            ip -n {name} route add default via {NODE_ADDRESS}
            ip -n {name} route add unreachable {POD_NETWORK}
        """
        subprocess.run(["sh", "-ec", script], check=True)

    def destroy(self) -> None:
        kill_daemons_below(self.directory)
        name = self.cli.host.name
        subprocess.run(["sh", "-ec", f"ip link delete {name}; ip netns delete {name}"], check=True)

    def set_image(self, image: str) -> None:
        """Set the name of the image in the manifests, as the guides tell their readers to."""
        for manifest in (self.directory / "deploy/kubernetes").iterdir():
            manifest.write_text(re.sub(r"\S*trimaran:\S+", image, manifest.read_text()))

    def set_load_balancer_name(self) -> None:
        """Uncomment the example of `TRIMARAN_NAME` in the trackers' manifest."""
        manifest = self.directory / "deploy/kubernetes/trackers.yaml"
        manifest.write_text(
            manifest.read_text().replace("# - {name: TRIMARAN_NAME", "- {name: TRIMARAN_NAME")
        )

    def run(self, script: str) -> str:
        """Run a Bash script, all of whose commands must succeed. Print it with its output, and return the output."""
        print(f"{time.strftime('%X')} {self.directory.name}$ {script.strip()}", flush=True)
        environment = self.cli.environment
        environment["PATH"] = f"{Path(sys.executable).parent}:{environment['PATH']}"
        # A pipe would stay open in any daemon that the script starts.
        with tempfile.TemporaryFile("w+", errors="replace") as file:
            done = subprocess.run(
                [
                    *self.cli.host.prefix,
                    "timeout",
                    str(SECONDS_MAX),
                    "bash",
                    "-euo",
                    "pipefail",
                    "-c",
                    script,
                ],
                cwd=self.directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                check=False,
            )
            file.seek(0)
            output = file.read()
        print(output, end="", flush=True)
        assert done.returncode == 0, f"exit code {done.returncode}\n{script}\n{output}"
        return output
