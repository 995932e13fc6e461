"""A user cannot exhaust a real tracker's memory by flooding as many connections as it accepts."""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from contextlib import AsyncExitStack, suppress
from pathlib import Path

from chaos_tests.trackers.tracker_cluster import PROGRAM
from testkit.logins import log_in, make_login
from testkit.peers.processes import PASSWORD
from testkit.trackers.processes import Trackers
from testkit.waiting import until
from trimaran.network.http_connection import MEMORY_BYTES_PER_CONNECTION
from trimaran.system.resource_limits import raise_descriptor_limit

MEMORY_BYTES = 512 << 20
CONNECTIONS = 400  # More than fit into `MEMORY_BYTES`.
GET = b"GET /v1/logins/current HTTP/1.1\r\nHost: x\r\n"


def authenticated_connection(port: int, tls: ssl.SSLContext) -> ssl.SSLSocket:
    opened = socket.socket()
    # With small buffers in the kernel, few unread responses suffice to block the connection.
    opened.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1024)
    opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 500)
    opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    opened.connect(("127.0.0.1", port))
    connection = tls.wrap_socket(opened)
    connection.sendall(GET + b"\r\n")
    assert connection.recv(4096).startswith(b"HTTP/1.1 200")
    connection.setblocking(False)
    return connection


def flood(connections: list[ssl.SSLSocket]) -> None:
    """Pipeline requests on each connection until it is blocked or closed, and read no responses."""
    requests = (GET + b"\r\n") * 300
    for connection in connections:
        with suppress(OSError):
            for _ in range(100):
                connection.send(requests)


async def test_other_users_are_served_during_a_flood_on_a_small_machine(tmp_path: Path) -> None:
    raise_descriptor_limit(2 * CONNECTIONS)
    async with AsyncExitStack() as stack:
        trackers = Trackers(tmp_path, nodes=1)
        stack.push_async_callback(trackers.close)
        node = trackers.nodes["n1"]
        node.program = PROGRAM
        small_machine = {
            "TRIMARAN_RIG_MEMORY_BYTES": str(MEMORY_BYTES),
            "TRIMARAN_SERVICE_HASH_MEMORY_KIB": "256",
            "TRIMARAN_SERVICE_UNREAD_SECONDS": "600",  # No timeout may close the connections.
            "TRIMARAN_SERVICE_IDLE_SECONDS": "600",
            "MALLOC_ARENA_MAX": "1",  # The limit counts address space, of which each arena reserves 64 MiB.
        }
        node.start(os.environ | small_machine)
        await trackers.until_ready("n1")
        client, logins = trackers.client().with_timeout(120), {"ana": make_login(), "mal": make_login()}
        for user in ("ana", "mal"):
            await client.register(user, PASSWORD)
            await log_in(client, user, PASSWORD, logins[user])

        tls = ssl.create_default_context(cafile=trackers.ca)
        tls.check_hostname = False
        tls.load_cert_chain(logins["mal"].file)
        connections = [
            stack.enter_context(authenticated_connection(node.config.http_listen.port, tls))
            for _ in range(CONNECTIONS)
        ]
        assert node.process is not None
        descriptors = Path(f"/proc/{node.process.pid}/fd")
        assert 200 < len(list(descriptors.iterdir())) < MEMORY_BYTES / MEMORY_BYTES_PER_CONNECTION

        await asyncio.to_thread(flood, connections)
        await client.with_login(logins["ana"]).create_group("crew")
        await until(lambda: len(list(descriptors.iterdir())) < 50, 60, "the flood's connections are closed")
        assert "MemoryError" not in node.process.output()
        assert node.process.peak_bytes() < MEMORY_BYTES / 3
