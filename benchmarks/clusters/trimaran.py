"""Trimaran's trackers in the consensus benchmark: three processes on loopback, with fsync and TLS."""

from __future__ import annotations

import asyncio
import os
import shutil

from benchmarks.clusters.cluster import KEYS, Cluster, ask
from cluster.client.idempotency import new_idempotency_key
from testkit.logins import make_login
from testkit.trackers.processes import Trackers


class Trimaran(Cluster):
    name = "trimaran"

    @staticmethod
    def missing() -> str | None:
        return None if shutil.which("cc") else "a C compiler is needed to give wrk a client certificate"

    def start(self) -> None:
        # Lift the per-user rate limit, because one user makes all the writes. The trackers inherit the variable.
        os.environ["TRIMARAN_SERVICE_USER_CHANGES_PER_SECOND"] = "1000000"
        self._trackers = Trackers(self.folder / "trimaran")
        self.urls, self.ca = self._trackers.urls, self._trackers.ca
        asyncio.run(self._trackers.start())
        self._adopt_processes()
        self.login = make_login()
        self.certificate = self.login.file
        self._post("/v1/users", {"user": "bench"})
        self._post("/v1/groups", {"name": "bench"})
        self._runs = 0

    def _adopt_processes(self) -> None:
        self.nodes = [node.process for node in self._trackers.nodes.values() if node.process is not None]

    def _post(self, path: str, body: object) -> None:
        headers = {"Idempotency-Key": new_idempotency_key()}
        status, response = ask(self.urls[0] + path, "POST", body, headers, 20, self.certificate)
        assert status == 200, (status, response)

    def restart(self, number: int) -> None:
        self._trackers.nodes[f"n{number + 1}"].start()
        self._adopt_processes()

    def leader(self) -> int | None:
        for i, url in enumerate(self.urls):
            status, body = ask(f"{url}/v1/status", seconds=1)
            if status == 200 and body.get("leader") == body.get("node") and body.get("leader"):
                return i
        return None

    def revision(self) -> int:
        leader = self.wait_for_leader()
        return int(str(ask(f"{self.urls[leader]}/v1/status")[1]["revision"]))

    def load_script(self) -> str:
        """Return a script that publishes versions. Each request is authenticated, authorized, replicated and synced."""
        # Each run gets a new group. Otherwise the histories would grow until the trackers throttle the user, and
        # then reject further versions.
        self._runs += 1
        group = f"load-{self._runs}"
        self._post("/v1/groups", {"name": group})
        return f"""
local n = 0
local threads = 0
function setup(thread) thread:set("id", threads); threads = threads + 1 end
local seed = 0
function init(args) math.randomseed(os.time() * 1000 + id * 7919 + {os.getpid()}); seed = math.random(0, 2^30) end
request = function()
  n = n + 1
  local ms = os.time() * 1000
  local key = string.format("%08x-%04x-7%03x-8%03x-%04x%08x", math.floor(ms / 65536) % 4294967296, ms % 65536, n % 4096,
    id % 4096, math.floor(n / 4096) % 65536, seed)
  local manifest = string.format("%08x%056x", n % 4294967296, id)
  local name = string.format("bench-%04d", math.random(0, {KEYS - 1}))
  return wrk.format("PUT", "/v1/groups/{group}/files/" .. name,
    {{["Content-Type"]="application/json", ["Idempotency-Key"]=key}},
    '{{"kind":"file","size_bytes":1048576,"pieces":4,"piece_bytes":262144,"manifest_id":"' .. manifest .. '","replace":true}}')
end
"""

    def write_once(self, number: int, sequence: int, seconds: float) -> bool:
        headers = {"Idempotency-Key": new_idempotency_key()}
        body = {
            "kind": "file", "size_bytes": 1, "pieces": 1, "piece_bytes": 262144,
            "manifest_id": f"{sequence:064x}", "replace": True,
        }  # fmt: skip
        status, _ = ask(
            f"{self.urls[number]}/v1/groups/bench/files/probe",
            "PUT",
            body,
            headers,
            seconds,
            self.certificate,
        )
        return status == 200
