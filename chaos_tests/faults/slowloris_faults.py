"""A Slowloris attack on a tracker, during which an admin's requests must stay fast.

The attacker runs in a separate, low-priority process, because a real attacker would not take CPU time from the
tracker or the proxies.
"""

from __future__ import annotations

import asyncio
import random
import sys
import time
from contextlib import suppress
from pathlib import Path

from chaos_tests.faults.fault import FaultEffect
from chaos_tests.trackers.api_client import Api, Reply
from chaos_tests.trackers.tracker_cluster import TrackerCluster
from cluster.client.idempotency import new_idempotency_key
from testkit.network.slowloris import ADDRESSES
from testkit.peers.processes import PASSWORD
from testkit.processes import Process
from testkit.waiting import until

CONNECTIONS_PER_ADDRESS = 120  # In total, more than the tracker's descriptor limit.
SMALL_MACHINE = {"TRIMARAN_RIG_DESCRIPTORS": "1024", "TRIMARAN_RIG_MEMORY_BYTES": str(1 << 30)}
RAMP_UP_SECONDS = 30.0  # How long the connections may take to build up.
KICKS = 12
KICK_SECONDS_MAX = 1.0


async def slowloris(cluster: TrackerCluster, rng: random.Random, effect: FaultEffect) -> None:
    """Attack a tracker that has small resource limits, and time an admin's member removals on that tracker."""
    node = rng.choice(cluster.node_ids)
    effect.target = node
    await cluster.kill(node)
    await cluster.start(node, SMALL_MACHINE)
    await cluster.until_all_vote()
    admin, member = (Api({node: cluster.direct_url(node)}, cluster.new_tls()) for _ in range(2))
    listen = cluster.nodes[node].config.http_listen
    attacker: Process | None = None
    try:
        group = f"slowloris-{new_idempotency_key()}"
        for api, user in ((admin, f"a{new_idempotency_key()}"), (member, f"m{new_idempotency_key()}")):
            await _write_with_retries(api, node, "POST", "/v1/users", {"user": user, "password": PASSWORD})
            assert (await api.login(node, user, PASSWORD)).end == "ok"
        await _write_with_retries(admin, node, "POST", "/v1/groups", {"name": group})
        command = [
            sys.executable,
            "-m",
            "testkit.network.slowloris",
            listen.host,
            str(listen.port),
            str(CONNECTIONS_PER_ADDRESS),
            str(cluster.ca),
        ]
        attacker = Process(command, cluster.folder / "slowloris.log", prefix=("nice", "-n", "19"))
        process = cluster.nodes[node].process
        assert process is not None
        descriptors = Path(f"/proc/{process.pid}/fd")
        # On a timeout, the fault had no effect.
        with suppress(TimeoutError):
            await until(lambda: len(list(descriptors.iterdir())) > ADDRESSES * 10, RAMP_UP_SECONDS)
            effect.had_effect = True
        descriptor_count = len(list(descriptors.iterdir()))
        seconds = []
        path = f"/v1/groups/{group}/members/{member.user}"
        for _ in range(KICKS):
            await _write_with_retries(member, node, "POST", f"/v1/groups/{group}/join-requests")
            await _write_with_retries(admin, node, "PUT", path, {})
            started_at = time.monotonic()
            await _write_with_retries(admin, node, "DELETE", path)
            seconds.append(time.monotonic() - started_at)
        effect.detail = (
            f"{descriptor_count} descriptors in use, slowest of {KICKS} kicks: {max(seconds):.2f} s"
        )
        if max(seconds) > KICK_SECONDS_MAX:
            effect.violation = f"the attack delayed a kick at {node}: {max(seconds):.2f} s"
        if not cluster.nodes[node].is_alive:
            effect.violation = f"the attack crashed {node}"
    finally:
        if attacker is not None:
            attacker.kill()
        await admin.close()
        await member.close()
        await cluster.kill(node)
        await cluster.start(node)


async def _write_with_retries(
    api: Api, node: str, method: str, path: str, body: dict[str, str] | None = None
) -> Reply:
    """Retry a write with the same idempotency key until it succeeds, as the real client does."""
    key = new_idempotency_key()
    for _ in range(20):
        reply = await api.call(node, method, path, body=body, request_id=key)
        if reply.end == "ok" or (reply.end == "rejected" and reply.code == "conflict"):
            return reply
        await asyncio.sleep(0.1)
    raise RuntimeError(f"{method} {path}: {reply.code} {reply.body}")
