"""Apply all manifests to a real Kubernetes control plane (`make campaign NAME=kubernetes`).

There are no kubelets, so pods are created, admitted and scheduled, but never run. The fleet and container tests
run their commands.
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

from testkit.network.ports import free_ports
from testkit.processes import ROOT, Process, wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

MANIFESTS = ROOT / "deploy/kubernetes"
PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler", "kubectl")
CONTROLLERS = "daemonset,deployment,replicaset,statefulset,serviceaccount,disruption"
NODES = ("node-1", "node-2")


class Kubernetes:
    """A kubectl wrapper for the test cluster. `processes` are the components of its control plane."""

    def __init__(self, config: Path) -> None:
        self._config = config
        self.processes: list[Process] = []

    def run(self, *words: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        cache = self._config.with_name("cache")
        command = ["kubectl", f"--kubeconfig={self._config}", f"--cache-dir={cache}", *words]
        return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=120, check=False)

    def check_run(self, *words: str, stdin: str = "") -> str:
        done = self.run(*words, stdin=stdin)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def pods(self) -> list[dict[str, Any]]:
        return list(json.loads(self.check_run("get", "pods", "--all-namespaces", "-o", "json"))["items"])


@pytest.fixture
def kubernetes(tmp_path: Path) -> Iterator[Kubernetes]:
    if missing := [name for name in PROGRAMS if shutil.which(name) is None]:
        pytest.skip(
            f"{', '.join(missing)}: not on PATH. Get them from the releases of Kubernetes and etcd, or from "
            "conda-forge: its packages are kubernetes-server, kubernetes-client and etcd."
        )
    etcd_client_port, etcd_peer_port, port = free_ports(3)
    token, key, config = secrets.token_hex(), tmp_path / "accounts.key", tmp_path / "kubeconfig"
    pem, plain = serialization.Encoding.PEM, serialization.NoEncryption()
    private_key = ec.generate_private_key(ec.SECP256R1())
    key.write_bytes(private_key.private_bytes(pem, serialization.PrivateFormat.TraditionalOpenSSL, plain))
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
    cluster, etcd = Kubernetes(config), f"http://127.0.0.1:{etcd_client_port}"
    with ExitStack() as stack:

        def start(program: str, *flags: str) -> None:
            cluster.processes.append(process := Process([program, *flags], tmp_path / f"{program}.log"))
            stack.callback(process.kill)

        start(
            "etcd",
            f"--data-dir={tmp_path}/etcd",
            f"--listen-client-urls={etcd}",
            f"--advertise-client-urls={etcd}",
            f"--listen-peer-urls=http://127.0.0.1:{etcd_peer_port}",
        )
        start(
            "kube-apiserver",
            f"--etcd-servers={etcd}",
            "--bind-address=127.0.0.1",
            f"--secure-port={port}",
            "--advertise-address=192.0.2.1",  # Unused, but a loopback address is rejected.
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.96.0.0/24",
            f"--cert-dir={tmp_path}/certificates",
            f"--token-auth-file={tmp_path}/tokens",
            "--authorization-mode=RBAC",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
            "--disable-admission-plugins=TaintNodesByCondition",  # No kubelet marks the nodes as ready.
        )
        wait_until(
            lambda: cluster.run("get", "--raw", "/readyz").returncode == 0,
            180,
            "the server",
            cluster.processes,
        )
        common_flags = (f"--kubeconfig={config}", "--leader-elect=false", "--secure-port=0")
        start("kube-controller-manager", *common_flags, f"--controllers={CONTROLLERS}")
        start("kube-scheduler", *common_flags)
        yield cluster


def test_all_manifests_are_accepted_and_their_pods_are_admitted(kubernetes: Kubernetes) -> None:
    capacity = {"cpu": "4", "memory": "8Gi", "pods": "20"}
    for name in NODES:
        node = {
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": {"name": name},
            "status": {"capacity": capacity},
        }
        kubernetes.check_run("create", "-f", "-", stdin=json.dumps(node))
    restricted = [f"pod-security.kubernetes.io/{mode}=restricted" for mode in ("enforce", "warn")]
    kubernetes.check_run("label", "namespace", "default", *restricted)
    apply = ("apply", "--validate=strict", "--warnings-as-errors", "-f")
    kubernetes.check_run(*apply, str(MANIFESTS))

    def all_pods_exist() -> bool:
        """Tracker pods stay unscheduled, because nothing provisions their volumes."""
        pods = [(pod["metadata"]["labels"]["app"], pod["spec"].get("nodeName")) for pod in kubernetes.pods()]
        mirrors = sorted(node or "" for app, node in pods if app == "trimaran-mirror")
        servers = [node for app, node in pods if app == "model-server" and node]
        return mirrors == list(NODES) and len(servers) == 2 and pods.count(("trimaran", None)) == 3

    wait_until(all_pods_exist, 180, "all pods", kubernetes.processes)

    # Verify that validation is active. A mistyped field is rejected, and the DaemonSet violates the restricted
    # policy only through its init container, host port and host path.
    mirror = (MANIFESTS / "mirror.yaml").read_text().partition("---\n")[2]
    mistyped = kubernetes.run(*apply, "-", stdin=mirror.replace("periodSeconds", "period"))
    assert "unknown field" in mistyped.stderr
    daemon_set = yaml.safe_load(mirror.replace("namespace: trimaran-mirror", "namespace: default"))
    assert "violate PodSecurity" in kubernetes.run(*apply, "-", stdin=json.dumps(daemon_set)).stderr
    pod = daemon_set["spec"]["template"]["spec"]
    del pod["initContainers"], pod["containers"][0]["ports"][0]["hostPort"]
    pod["volumes"] = [{"name": "data", "emptyDir": {}}]
    kubernetes.check_run(*apply, "-", stdin=json.dumps(daemon_set))
