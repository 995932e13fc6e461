"""Strangers without an account, who hold as many connections to a tracker as they can.

They have a process of their own, at a low priority: on a real network, they do not use the tracker's processor, and not
that of the proxies between the trackers. `tracker_faults.py` lists this fault.
"""

from __future__ import annotations

import asyncio
import random
import sys
import time
from contextlib import suppress
from pathlib import Path

from chaos_tests.faults.fault import Running
from chaos_tests.trackers.api_client import Api, Reply
from chaos_tests.trackers.tracker_cluster import TrackerCluster
from cluster.client.idempotency import new_key
from testkit.peers.processes import PASSWORD
from testkit.processes import Process
from testkit.strangers import ADDRESSES
from testkit.waiting import until

CONNECTIONS_PER_ADDRESS = 120  # all together more than the tracker may open
SMALL_MACHINE = {"TRIMARAN_RIG_DESCRIPTORS": "1024", "TRIMARAN_RIG_MEMORY_BYTES": str(1 << 30)}
CROWD_SECONDS = 30.0  # for the connections to arrive
KICKS = 12
KICK_SECONDS_MAX = 1.0


async def strangers(cluster: TrackerCluster, chance: random.Random, running: Running) -> None:
    """Fill a small machine with silent, half-open and slow connections. An admin removes members through it meanwhile."""
    node = chance.choice(cluster.node_ids)
    running.target = node
    await cluster.kill(node)
    await cluster.start(node, SMALL_MACHINE)
    await cluster.until_all_vote()
    admin, member = (Api({node: cluster.direct_url(node)}, cluster.tls()) for _ in range(2))
    listen = cluster.nodes[node].config.http_listen
    crowd: Process | None = None
    try:
        group = f"strangers-{new_key()}"
        for api, user in ((admin, f"a{new_key()}"), (member, f"m{new_key()}")):
            await _done(api, node, "POST", "/v1/users", {"user": user, "password": PASSWORD})
            assert (await api.login(node, user, PASSWORD)).end == "ok"
        await _done(admin, node, "POST", "/v1/groups", {"name": group})
        command = [
            sys.executable,
            "-m",
            "testkit.strangers",
            listen.host,
            str(listen.port),
            str(CONNECTIONS_PER_ADDRESS),
            str(cluster.ca),
        ]
        crowd = Process(command, cluster.folder / "strangers.log", prefix=("nice", "-n", "19"))
        process = cluster.nodes[node].process
        assert process is not None
        descriptors = Path(f"/proc/{process.pid}/fd")
        with suppress(TimeoutError):  # then the fault has had no effect
            await until(lambda: len(list(descriptors.iterdir())) > ADDRESSES * 10, CROWD_SECONDS)
            running.bit = True
        held = len(list(descriptors.iterdir()))
        seconds = []
        path = f"/v1/groups/{group}/members/{member.user}"
        for _ in range(KICKS):
            await _done(member, node, "POST", f"/v1/groups/{group}/join-requests")
            await _done(admin, node, "PUT", path, {})
            begun = time.monotonic()
            await _done(admin, node, "DELETE", path)
            seconds.append(time.monotonic() - begun)
        running.detail = f"{held} descriptors in use, slowest of {KICKS} kicks: {max(seconds):.2f} s"
        if max(seconds) > KICK_SECONDS_MAX:
            running.wrong = f"strangers delayed a kick at {node}: {max(seconds):.2f} s"
        if not cluster.nodes[node].is_alive:
            running.wrong = f"strangers ended {node}"
    finally:
        if crowd is not None:
            crowd.kill()
        await admin.close()
        await member.close()
        await cluster.kill(node)
        await cluster.start(node)


async def _done(api: Api, node: str, method: str, path: str, body: dict[str, str] | None = None) -> Reply:
    """Send a write until it is done, as the product's client does."""
    key = new_key()
    for _ in range(20):
        reply = await api.call(node, method, path, body=body, request_id=key)
        if reply.end == "ok" or (reply.end == "refused" and reply.code == "conflict"):
            return reply
        await asyncio.sleep(0.1)
    raise RuntimeError(f"{method} {path}: {reply.code} {reply.body}")
