"""All manifests, applied to a real API server with its controllers and its scheduler (`make campaign NAME=kubernetes`).

The nodes are only objects. So pods are created, admitted and scheduled, but none runs; `test_fleets.py` and
`test_containers.py` run their commands.
"""

from __future__ import annotations

import json
import secrets
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import yaml
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from testkit.ports import free_ports
from testkit.processes import ROOT, Process, wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

MANIFESTS = ROOT / "deploy/kubernetes"
PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl")
CONTROLLERS = "daemonset,deployment,replicaset,statefulset,serviceaccount,disruption"
NODES = ("node-1", "node-2")


class Kubernetes:
    def __init__(self, config: Path) -> None:
        self._config = config
        self.processes: list[Process] = []

    def run(self, *words: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        cache = self._config.with_name("cache")
        command = ["kubectl", f"--kubeconfig={self._config}", f"--cache-dir={cache}", *words]
        return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=120, check=False)

    def do(self, *words: str, stdin: str = "") -> str:
        done = self.run(*words, stdin=stdin)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def pods(self) -> list[dict[str, Any]]:
        return list(json.loads(self.do("get", "pods", "--all-namespaces", "-o", "json"))["items"])


@pytest.fixture
def kubernetes(tmp_path: Path) -> Iterator[Kubernetes]:
    if missing := [name for name in PROGRAMS if shutil.which(name) is None]:
        pytest.skip(
            f"{', '.join(missing)}: not on PATH. Get them from the releases of Kubernetes and etcd, or from "
            "conda-forge: its packages are kubernetes-server, kubernetes-client and etcd."
        )
    clients, members, port = free_ports(3)
    token, key, config = secrets.token_hex(), tmp_path / "accounts.key", tmp_path / "kubeconfig"
    pem, plain = serialization.Encoding.PEM, serialization.NoEncryption()
    made = ec.generate_private_key(ec.SECP256R1())
    key.write_bytes(made.private_bytes(pem, serialization.PrivateFormat.TraditionalOpenSSL, plain))
    (tmp_path / "tokens").write_text(f"{token},admin,1,system:masters\n")
    server = {"server": f"https://127.0.0.1:{port}", "insecure-skip-tls-verify": True}
    config.write_text(
        yaml.safe_dump(
            {
                "clusters": [{"name": "test", "cluster": server}],
                "users": [{"name": "test", "user": {"token": token}}],
                "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
                "current-context": "test",
            }
        )
    )
    cluster, etcd = Kubernetes(config), f"http://127.0.0.1:{clients}"
    with ExitStack() as stack:

        def start(program: str, *flags: str) -> None:
            cluster.processes.append(process := Process([program, *flags], tmp_path / f"{program}.log"))
            stack.callback(process.kill)

        start(
            "etcd",
            f"--data-dir={tmp_path}/etcd",
            f"--listen-client-urls={etcd}",
            f"--advertise-client-urls={etcd}",
            f"--listen-peer-urls=http://127.0.0.1:{members}",
        )
        start(
            "kube-apiserver",
            f"--etcd-servers={etcd}",
            "--bind-address=127.0.0.1",
            f"--secure-port={port}",
            "--advertise-address=192.0.2.1",  # it refuses loopback here; nobody uses the address
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.96.0.0/24",
            f"--cert-dir={tmp_path}/certificates",
            f"--token-auth-file={tmp_path}/tokens",
            "--authorization-mode=RBAC",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
            "--disable-admission-plugins=TaintNodesByCondition",  # no kubelet will ever say that a node is ready
        )
        wait_until(
            lambda: cluster.run("get", "--raw", "/readyz").returncode == 0,
            180,
            "the server",
            cluster.processes,
        )
        alone = (f"--kubeconfig={config}", "--leader-elect=false", "--secure-port=0")
        start("kube-controller-manager", *alone, f"--controllers={CONTROLLERS}")
        start("kube-scheduler", *alone)
        yield cluster


def test_all_manifests_are_accepted_and_their_pods_are_admitted(kubernetes: Kubernetes) -> None:
    room = {"cpu": "4", "memory": "8Gi", "pods": "20"}
    for name in NODES:
        node = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "status": {"capacity": room}}
        kubernetes.do("create", "-f", "-", stdin=json.dumps(node))
    restricted = [f"pod-security.kubernetes.io/{mode}=restricted" for mode in ("enforce", "warn")]
    kubernetes.do("label", "namespace", "default", *restricted)
    apply = ("apply", "--validate=strict", "--warnings-as-errors", "-f")
    kubernetes.do(*apply, str(MANIFESTS))

    def are_there() -> bool:
        """The trackers' pods get no node, because nothing here makes their volumes."""
        pods = [
            (each["metadata"]["labels"]["app"], each["spec"].get("nodeName")) for each in kubernetes.pods()
        ]
        followers = sorted(node or "" for app, node in pods if app == "trimaran-follower")
        servers = [node for app, node in pods if app == "model-server" and node]
        return followers == list(NODES) and len(servers) == 2 and pods.count(("trimaran", None)) == 3

    wait_until(are_there, 180, "all pods", kubernetes.processes)

    # The checks are real: they refuse a mistyped field, and the follower breaks only the rules that it must.
    follower = (MANIFESTS / "follower.yaml").read_text().partition("---\n")[2]
    mistyped = kubernetes.run(*apply, "-", stdin=follower.replace("periodSeconds", "period"))
    assert "unknown field" in mistyped.stderr
    daemon_set = yaml.safe_load(follower.replace("namespace: trimaran-follower", "namespace: default"))
    assert "violate PodSecurity" in kubernetes.run(*apply, "-", stdin=json.dumps(daemon_set)).stderr
    pod = daemon_set["spec"]["template"]["spec"]
    del pod["initContainers"], pod["containers"][0]["ports"][0]["hostPort"]
    pod["volumes"] = [{"name": "data", "emptyDir": {}}]
    kubernetes.do(*apply, "-", stdin=json.dumps(daemon_set))
