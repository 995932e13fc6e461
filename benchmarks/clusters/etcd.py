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
        value = base64.b64encode(b"v" * VALUE_BYTES).decode()
        return f"""
local n = 0
local threads = 0
function setup(thread) thread:set("id", threads); threads = threads + 1 end
function init(args) math.randomseed(id + 1) end
request = function()
  n = n + 1
  local key = string.format("bench-%04d", math.random(0, {KEYS - 1}))
  return wrk.format("POST", "/v3/kv/put", {{["Content-Type"]="application/json"}},
    '{{"key":"' .. enc(key) .. '","value":"{value}"}}')
end
local chars = 'ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/'
function enc(s)
  local out = {{}}
  for i = 1, #s, 3 do
    local a, b, c = s:byte(i, i + 2)
    local x = a * 65536 + (b or 0) * 256 + (c or 0)
    for k = 3, 0, -1 do
      local d = math.floor(x / 64 ^ k) % 64 + 1
      out[#out + 1] = chars:sub(d, d)
    end
    if not b then out[#out - 1] = '='; out[#out] = '=' elseif not c then out[#out] = '=' end
  end
  return table.concat(out)
end
"""

    def write_once(self, number: int, sequence: int, seconds: float) -> bool:
        key = base64.b64encode(f"probe-{sequence}".encode()).decode()
        status, _ = ask(f"{self.urls[number]}/v3/kv/put", "POST", {"key": key, "value": key}, seconds=seconds)
        return status == 200
