"""Runs a tracker cluster in network namespaces on one bridge, and drops packets with nftables rules.

Unlike a proxy, this drops packets underneath a live TCP connection, so the kernel's retransmissions and timeouts
apply. It needs root, `ip` and `nft`. The machine's real network is untouched, because `Network.enter` moves this
process into a namespace too.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from typing import Any

from chaos_tests.trackers.links import DirectedLink
from chaos_tests.trackers.tracker_cluster import TrackerCluster
from testkit.network_namespaces import Host, Unavailable, enter

NETWORK = "10.79.0"
BRIDGE_ADDRESS = f"{NETWORK}.254"


def _run(*words: str) -> str:
    result = subprocess.run(words, capture_output=True, text=True, check=False)
    if result.returncode:
        raise Unavailable(f"{' '.join(words)}: {result.stderr.strip()}")
    return result.stdout


class Network:
    """A context manager that creates one namespace per tracker, and one for the bridge that connects them."""

    def __init__(self, node_ids: list[str]) -> None:
        self._name_prefix = f"tc{os.getpid() % 10_000}"
        self.bridge = f"{self._name_prefix}br"
        self.hosts = {node_id: f"{NETWORK}.{i}" for i, node_id in enumerate(node_ids, 1)}
        self.names = {node_id: f"{self._name_prefix}{node_id}" for node_id in node_ids}
        self._namespaces: list[str] = []

    def __enter__(self) -> Network:
        """Create the namespaces. Raises `Unavailable`."""
        if os.geteuid() != 0:
            raise Unavailable("network namespaces need root")
        for tool, package in (("ip", "iproute2"), ("nft", "nftables")):
            if shutil.which(tool) is None:
                raise Unavailable(f"network namespaces need {tool} (Debian: {package})")
        try:
            self._create()
        except Unavailable:
            self.__exit__()
            raise
        return self

    def _create(self) -> None:
        self._add(self.bridge)
        _run("ip", "-n", self.bridge, "link", "add", "br0", "type", "bridge")
        _run("ip", "-n", self.bridge, "link", "set", "br0", "up")
        _run("ip", "-n", self.bridge, "addr", "add", f"{BRIDGE_ADDRESS}/24", "dev", "br0")
        for number, (node_id, name) in enumerate(self.names.items(), 1):
            self._add(name)
            port = f"v{number}"
            _run(
                "ip", "link", "add", port, "netns", self.bridge, "type", "veth", "peer", "name", "eth0", "netns", name
            )  # fmt: skip
            _run("ip", "-n", self.bridge, "link", "set", port, "master", "br0", "up")
            _run("ip", "-n", name, "addr", "add", f"{self.hosts[node_id]}/24", "dev", "eth0")
            _run("ip", "-n", name, "link", "set", "eth0", "up")
            self._nft(node_id, "add table inet rig")
            self._nft(node_id, "add chain inet rig input { type filter hook input priority 0 ; }")
            for other, host in self.hosts.items():
                self._nft(node_id, f"add chain inet rig {other}")
                self._nft(node_id, f"add rule inet rig input ip saddr {host} jump {other}")

    def _add(self, name: str) -> None:
        _run("ip", "netns", "add", name)
        self._namespaces.append(name)
        _run("ip", "-n", name, "link", "set", "lo", "up")

    def __exit__(self, *_: object) -> None:
        for name in reversed(self._namespaces):
            subprocess.run(["ip", "netns", "delete", name], capture_output=True, check=False)
        self._namespaces.clear()

    def enter(self) -> None:
        """Move this process and its future children into the bridge's namespace. Call this before starting threads."""
        enter(Host(self.bridge, BRIDGE_ADDRESS))

    def prefix(self, node_id: str) -> list[str]:
        return ["ip", "netns", "exec", self.names[node_id]]

    def _nft(self, node_id: str, command: str) -> str:
        return _run(*self.prefix(node_id), "nft", "-j", *command.split(" "))

    def lose(self, source: str, target: str, fraction: float) -> int:
        """Drop this fraction of the packets from `source` to `target`. Return the drop count of the replaced rule."""
        lost = self.lost(source, target)
        self._nft(target, f"flush chain inet rig {source}")
        if fraction >= 1:
            self._nft(target, f"add rule inet rig {source} counter drop")
        elif fraction > 0:
            rule = f"numgen random mod 1000 < {int(fraction * 1000)} counter drop"
            self._nft(target, f"add rule inet rig {source} {rule}")
        return lost

    def lost(self, source: str, target: str) -> int:
        """Return how many packets from `source` to `target` the current rule has dropped."""
        listing: Any = json.loads(self._nft(target, f"list chain inet rig {source}"))
        rules = [item["rule"] for item in listing["nftables"] if "rule" in item]
        return sum(part["counter"]["packets"] for rule in rules for part in rule["expr"] if "counter" in part)


class PacketLink(DirectedLink):
    """A directed link that supports only partitions (`held`) and packet loss (`loss_chance`)."""

    def __init__(self, network: Network, source: str, target: str) -> None:
        super().__init__(())
        self._network, self._source, self._target = network, source, target
        self._lost = 0

    def set(self, **faults: float) -> None:
        if unknown := set(faults) - {"held", "loss_chance"}:
            raise ValueError(f"unsupported packet faults: {sorted(unknown)}")
        fraction = 1.0 if faults.get("held") else faults.get("loss_chance", 0.0)
        self._lost += self._network.lose(self._source, self._target, fraction)

    def heal(self) -> None:
        self.set()

    @property
    def fault_hits(self) -> int:
        return self._lost + self._network.lost(self._source, self._target)


class NamespaceCluster(TrackerCluster):
    """A tracker cluster in which each node has its own network namespace."""

    has_proxies = False

    def __init__(self, network: Network, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._network = network

    def host(self, node_id: str) -> str:
        return self._network.hosts[node_id]

    def prefix(self, node_id: str) -> list[str]:
        return self._network.prefix(node_id)

    def directed_link(self, source: str, target: str) -> DirectedLink:
        return PacketLink(self._network, source, target)

    def dialled_addresses(self, node_id: str) -> dict[str, str]:
        return {}

    def heal(self) -> None:
        super().heal()
        for source in self.node_ids:
            for target in self.node_ids:
                if source != target:
                    self._network.lose(source, target, 0)
