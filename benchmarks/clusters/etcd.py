"""The etcd baseline: three processes on loopback, with fsync and TLS."""

from __future__ import annotations

import base64
import shutil

from benchmarks.clusters.cluster import KEYS, VALUE_BYTES, Cluster, ask
from testkit.network.ports import free_ports
from testkit.processes import Process, wait_until


class Etcd(Cluster):
    name = "etcd"

    @staticmethod
    def missing() -> str | None:
        return None if shutil.which("etcd") else "etcd is not installed (Debian: etcd-server)"

    def start(self) -> None:
        ports = free_ports(6)
        self.urls = [f"https://127.0.0.1:{port}" for port in ports[:3]]
        peers = [f"https://127.0.0.1:{port}" for port in ports[3:]]
        members = ",".join(f"n{i}={url}" for i, url in enumerate(peers))
        self._commands = [
            [
                "etcd", "--name", f"n{i}", "--data-dir", str(self.folder / f"etcd-{i}"), "--log-level", "error",
                "--listen-client-urls", self.urls[i], "--advertise-client-urls", self.urls[i],
                "--listen-peer-urls", peers[i], "--initial-advertise-peer-urls", peers[i],
                "--initial-cluster", members, "--initial-cluster-state", "new", "--auto-tls", "--peer-auto-tls",
            ]
            for i in range(3)
        ]  # fmt: skip
        self.nodes = [
            Process(command, self.folder / f"etcd-{i}.log") for i, command in enumerate(self._commands)
        ]
        wait_until(lambda: self.leader() is not None, 30, "etcd elects a leader", self.nodes)

    def restart(self, number: int) -> None:
        self.nodes[number] = Process(self._commands[number], self.folder / f"etcd-{number}.log")

    def leader(self) -> int | None:
        for i, url in enumerate(self.urls):
            status, body = ask(f"{url}/v3/maintenance/status", "POST", {}, seconds=1)
            header = body.get("header")
            if status == 200 and isinstance(header, dict) and body.get("leader") == header.get("member_id"):
                return i
        return None

    def revision(self) -> int:
        leader = self.wait_for_leader()
        header = ask(f"{self.urls[leader]}/v3/maintenance/status", "POST", {})[1]["header"]
        assert isinstance(header, dict)
        return int(header["revision"])

    def load_script(self) -> str:
        # The gateway expects base64. Any eight letters and digits are valid, so the script need not encode keys.
        value = base64.b64encode(b"v" * VALUE_BYTES).decode()
        return f"""
local threads = 0
function setup(thread) thread:set("id", threads); threads = threads + 1 end
function init(args) math.randomseed(id + 1) end
request = function()
  local key = string.format("key0%04d", math.random(0, {KEYS - 1}))
  return wrk.format("POST", "/v3/kv/put", {{["Content-Type"]="application/json"}},
    '{{"key":"' .. key .. '","value":"{value}"}}')
end
"""

    def write_once(self, number: int, sequence: int, seconds: float) -> bool:
        key = base64.b64encode(f"probe-{sequence}".encode()).decode()
        status, _ = ask(f"{self.urls[number]}/v3/kv/put", "POST", {"key": key, "value": key}, seconds=seconds)
        return status == 200
