"""Starts a Kubernetes cluster with one node. It works only inside the script `sandbox`.

The control plane, the kubelet, containerd, kube-proxy and CoreDNS are the real programs. This module does what a cloud
provider would: it creates the network and the volumes, and assigns the address of a load balancer.
"""

from __future__ import annotations

import json
import secrets
import socket
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from testkit.hosts.host import wait_for
from testkit.kubernetes.images import PAUSE_IMAGE, import_images
from testkit.processes import Process

NODE_NAME: Final = "node1"
NODE_ADDRESS: Final = "10.9.0.254"  # On the bridge `lan`, where the node is also the router.
POD_NETWORK: Final = "10.88.0.0/24"
LOAD_BALANCER_NAME: Final = "trackers.example"
MIRROR_DIRECTORY: Final = Path("/var/lib/trimaran-mirror")  # The sandbox has its own.
WAIT_SECONDS_MAX: Final = 300  # This only guards against a hang.
_LOAD_BALANCER_ADDRESS: Final = "10.10.0.1"
_VOLUME_COUNT: Final = 50  # A volume is never used twice.


class Kubernetes:
    """The cluster. `directory` holds its configuration, its logs and its volumes."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.kubeconfig = directory / "kubeconfig"
        self._token = secrets.token_hex()
        self._processes: list[Process] = []

    def start(self) -> None:
        """Start the cluster, and wait until it can run pods. Call `stop` even if this fails."""
        _create_network()
        self._start_container_runtime()
        import_images()
        self._start_control_plane()
        self._start_node()
        self._create_volumes()

    def stop(self) -> None:
        """Print the end of each program's log, which pytest shows after a failure, and kill the program."""
        for process in reversed(self._processes):
            print(f"--- {process.command[0]}", *process.output().splitlines()[-10:], sep="\n")
            process.kill()

    def kubectl(self, *words: str, stdin: str = "") -> str:
        """Run a command that must succeed, and return its output."""
        done = self.attempt(*words, stdin=stdin)
        assert done.returncode == 0, f"kubectl {' '.join(words)}: {done.stderr}"
        return done.stdout

    def attempt(self, *words: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Run `kubectl`, which may fail."""
        command = ["kubectl", f"--kubeconfig={self.kubeconfig}", *words]
        return subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)

    def get(self, *words: str) -> Any:
        """Return the parsed output of `kubectl get`."""
        return json.loads(self.kubectl("get", *words, "--output=json"))

    def wait_for(self, condition: Callable[[], object], what: str) -> None:
        """Poll a condition. Fails at once if a program of the cluster has exited."""

        def holds() -> object:
            for process in self._processes:
                assert process.is_alive, f"{process.command[0]} has exited:\n{process.output()[-3000:]}"
            return condition()

        wait_for(holds, what, WAIT_SECONDS_MAX)

    def assign_load_balancer(self, service: str) -> None:
        """Give a Service the address of `LOAD_BALANCER_NAME`. kube-proxy then forwards connections to its pods."""
        status = {"status": {"loadBalancer": {"ingress": [{"ip": _LOAD_BALANCER_ADDRESS}]}}}
        self.kubectl("patch", "service", service, "--subresource=status", "--patch", json.dumps(status))

    def describe_pods(self) -> str:
        """Return the state and the recent logs of all pods, and the cluster's warnings."""
        parts = [
            self.kubectl("get", "pods", "--all-namespaces", "--output=wide"),
            self.kubectl("get", "events", "--all-namespaces", "--field-selector=type=Warning"),
        ]
        for pod in self.get("pods", "--all-namespaces")["items"]:
            name, namespace = pod["metadata"]["name"], pod["metadata"]["namespace"]
            options = ("--all-containers", "--ignore-errors", "--prefix", "--tail=30")
            parts.append(self.attempt("logs", name, f"--namespace={namespace}", *options).stdout)
        return "\n".join(parts)

    def _start(self, program: str, *flags: str) -> None:
        self._processes.append(Process([program, *flags], self.directory / f"{program}.log"))

    def _write(self, name: str, content: str | dict[str, Any]) -> Path:
        """Write a configuration file, and return its path. A dictionary becomes JSON, which is also YAML."""
        path = self.directory / name
        path.parent.mkdir(exist_ok=True)
        path.write_text(content if isinstance(content, str) else json.dumps(content))
        return path

    def _start_container_runtime(self) -> None:
        addresses = {"type": "host-local", "subnet": POD_NETWORK, "routes": [{"dst": "0.0.0.0/0"}]}
        plugins = [
            {"type": "ptp", "ipMasq": True, "ipam": addresses},
            {"type": "portmap", "capabilities": {"portMappings": True}},  # This implements `hostPort`.
        ]
        network = self._write(
            "cni/pods.conflist", {"cniVersion": "0.4.0", "name": "pods", "plugins": plugins}
        )
        config = f"""
            version = 2
            disabled_plugins = ["io.containerd.internal.v1.opt"]  # It would create a directory in /opt.

            [plugins."io.containerd.grpc.v1.cri"]
            sandbox_image = "{PAUSE_IMAGE}"
            restrict_oom_score_adj = true
            disable_apparmor = true  # Its profile would stay loaded in the kernel.
            cni = {{bin_dir = "/usr/lib/cni", conf_dir = "{network.parent}"}}
        """
        self._start("containerd", f"--config={self._write('containerd.toml', config)}")
        self.wait_for(Path("/run/containerd/containerd.sock").exists, "the start of containerd")

    def _start_control_plane(self) -> None:
        private_key = ec.generate_private_key(ec.SECP256R1()).private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.TraditionalOpenSSL,
            serialization.NoEncryption(),
        )
        key = self._write("service-accounts.key", private_key.decode())
        tokens = self._write("tokens.csv", f"{self._token},admin,admin,system:masters\n")
        server = {"server": f"https://{NODE_ADDRESS}:6443", "insecure-skip-tls-verify": True}
        kubeconfig = {
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": self._token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        self._write(self.kubeconfig.name, kubeconfig)

        self._start("etcd", f"--data-dir={self.directory}/etcd", "--unsafe-no-fsync")
        self._start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--advertise-address={NODE_ADDRESS}",
            f"--cert-dir={self.directory}/certificates",
            f"--token-auth-file={tokens}",
            "--authorization-mode=RBAC",
            "--kubelet-preferred-address-types=InternalIP",
            "--service-cluster-ip-range=10.96.0.0/24",
            "--service-account-issuer=test",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
        )
        self.wait_for(lambda: self.attempt("get", "--raw=/readyz").returncode == 0, "the API server")
        common_flags = (f"--kubeconfig={self.kubeconfig}", "--leader-elect=false", "--secure-port=0")
        self._start("kube-scheduler", *common_flags)
        self._start(
            "kube-controller-manager",
            *common_flags,
            f"--flex-volume-plugin-dir={self.directory}/plugins",
            "--node-monitor-grace-period=10m",  # A busy machine must not look like a lost node.
        )

    def _start_node(self) -> None:
        config = {
            "apiVersion": "kubelet.config.k8s.io/v1beta1",
            "kind": "KubeletConfiguration",
            "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
            "authorization": {"mode": "AlwaysAllow"},
            "clusterDNS": [NODE_ADDRESS],
            "clusterDomain": "cluster.local",
            "volumePluginDir": f"{self.directory}/plugins",
            # The machine is not a dedicated node, so the kubelet must accept it as it is.
            "failCgroupV1": False,
            "failSwapOn": False,
            "protectKernelDefaults": True,
            "oomScoreAdj": 0,
            "evictionHard": {"nodefs.available": "100Mi"},
            "imageGCHighThresholdPercent": 100,  # A deleted image could not be pulled again.
        }
        kubeconfig = f"--kubeconfig={self.kubeconfig}"
        self._start(
            "kubelet",
            kubeconfig,
            f"--config={self._write('kubelet.json', config)}",
            f"--node-ip={NODE_ADDRESS}",
        )
        self._start(
            "kube-proxy",
            kubeconfig,
            f"--cluster-cidr={POD_NETWORK}",
            "--oom-score-adj=0",
            "--conntrack-max-per-core=0",  # The size of this table is a setting of the whole machine.
        )
        # With the cache, a name resolves to a pod's old address for a few seconds, as it does in most clusters.
        corefile = f"""
            . {{
                bind {NODE_ADDRESS}
                kubernetes cluster.local {{
                    kubeconfig {self.kubeconfig} test
                }}
                hosts /etc/hosts {LOAD_BALANCER_NAME}
                cache 30
            }}
        """
        self._start("coredns", f"-conf={self._write('Corefile', corefile)}")
        is_ready = ("wait", "--for=condition=Ready", "--timeout=0", f"node/{NODE_NAME}")
        self.wait_for(lambda: self.attempt(*is_ready).returncode == 0, "a ready node")

    def _create_volumes(self) -> None:
        """Create local volumes that look like new file systems. The kubelet applies a pod's `fsGroup` to them."""
        on_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": [NODE_NAME]}
        volumes = []
        for number in range(_VOLUME_COUNT):
            path = self.directory / f"volumes/{number}"
            (path / "lost+found").mkdir(mode=0o700, parents=True)
            spec = {
                "capacity": {"storage": "2Gi"},
                "accessModes": ["ReadWriteOnce"],
                "local": {"path": str(path)},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
            }
            metadata = {"name": f"volume-{number}"}
            volumes.append(
                {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec}
            )
        self.kubectl("create", "--filename=-", stdin="\n".join(map(json.dumps, volumes)))


def _create_network() -> None:
    """Create the node's network. Outside the pods, only the name of the load balancer can be resolved."""
    socket.sethostname(NODE_NAME)
    script = f"""
        ip link set lo up
        ip link add lan address 02:00:00:00:00:01 up type bridge
        ip address add {NODE_ADDRESS}/24 dev lan
        ip route add default dev lan
        echo 1 > /proc/sys/net/ipv4/ip_forward
        rm -f /etc/hosts /etc/resolv.conf  # They may be symbolic links.
        echo '127.0.0.1 localhost {NODE_NAME}' > /etc/hosts
        echo '{_LOAD_BALANCER_ADDRESS} {LOAD_BALANCER_NAME}' >> /etc/hosts
        echo 'nameserver 127.0.0.1' > /etc/resolv.conf
    """
    subprocess.run(["sh", "-ec", script], check=True)
