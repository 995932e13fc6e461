"""Tests that a client that never reads its responses uses little tracker memory.

The test uses TLS, because asyncio then hides part of its buffers.
"""

from __future__ import annotations

import asyncio
import socket
from contextlib import ExitStack, aclosing
from pathlib import Path

import pytest

from cluster.api import types as t
from cluster.api.certificates import tracker_context
from state_machine.commands import PublishVersion
from testkit.logins import log_in, make_login
from testkit.trackers.in_memory import PASSWORD
from testkit.trackers.processes import Trackers
from trimaran.network.addresses import host_and_port

FILES = 1000
MIB = 1 << 20


@pytest.mark.parametrize("path", ["/v1/watch?since={since}", "/v1/groups/boats/files"])
@pytest.mark.slow
@pytest.mark.ci_cases("/v1/groups/boats/files")
async def test_unread_responses_use_bounded_memory_and_read_responses_are_complete(
    tmp_path: Path, path: str
) -> None:
    trackers = Trackers(tmp_path, nodes=1)
    node = trackers.nodes["n1"]
    node.start({f"TRIMARAN_SERVICE_{name}_BYTES_MAX": str(8 * MIB) for name in ("WATCH_UNSENT", "RESPONSES")})
    try:
        await trackers.until_ready("n1")
        await trackers.client().register("ada", PASSWORD)
        login = make_login()
        ada = await log_in(trackers.client(), "ada", PASSWORD, login)
        since = (await ada.create_group("boats")).revision
        names = ['"' * 250 + f"{number:04}" for number in range(FILES)]  # Quotes double in size in JSON.
        content = {"kind": "file", "size_bytes": 1, "pieces": 1, "piece_bytes": MIB, "manifest_id": "a" * 64}
        for start in range(0, FILES, 10):
            await asyncio.gather(
                *(
                    ada.publish_file(PublishVersion("boats", name, **content))
                    for name in names[start : start + 10]
                )
            )

        assert [file.name for file in (await ada.list_files("boats")).files] == names
        unseen = set(names)
        async with asyncio.timeout(30), aclosing(ada.watch(["/groups/boats/files"], since)) as items:
            while unseen:
                if isinstance(item := await anext(items), t.WatchMessage):
                    unseen.remove(item.events[0].path.rpartition("/")[2])

        assert node.process is not None
        before, tls = node.process.peak_bytes(), tracker_context(trackers.ca, (login.file, login.file))
        request = f"GET {path.format(since=since)} HTTP/1.1\r\nHost: x\r\n\r\n"
        with ExitStack() as held:
            for _ in range(100):
                connection = held.enter_context(tls.wrap_socket(socket.socket(), server_hostname="127.0.0.1"))
                # With small segments, the kernel buffers as little as on a real network.
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1000)
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
                connection.connect(host_and_port(node.url))
                connection.sendall(request.encode())
                assert connection.recv(12) in (b"HTTP/1.1 200", b"HTTP/1.1 503", b""), (
                    "served, rejected or closed"
                )
            await ada.create_group("sails")
            grown = node.process.peak_bytes() - before
            assert grown < 70 * MIB
    finally:
        await trackers.close()
