"""The sizes of the TLS read buffers take effect, although asyncio does not document them."""

from __future__ import annotations

import asyncio
import socket
from asyncio.sslproto import SSLProtocol
from pathlib import Path

import pytest

from cluster.node.certificates.authority import ClusterAuthority
from testkit.trackers.node_credentials import Credentials
from trimaran.network import tls_buffers


@pytest.mark.parametrize("is_large", [False, True])
async def test_the_buffer_size_limits_one_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_large: bool
) -> None:
    monkeypatch.setattr(SSLProtocol, "max_size", SSLProtocol.max_size)  # Restore it after the test.
    tls_buffers.use_small_tls_buffers()
    reads = asyncio.Queue[int]()

    class Reader(asyncio.Protocol):
        def data_received(self, data: bytes) -> None:
            reads.put_nowait(len(data))

    credentials = Credentials(tmp_path, ClusterAuthority.make("c1"), "n1", "")
    accepted, remote = socket.socketpair()
    remote.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 128 << 10)
    (transport, _), client = await asyncio.gather(
        asyncio.get_running_loop().connect_accepted_socket(Reader, accepted, ssl=credentials.server()),
        asyncio.to_thread(credentials.client().wrap_socket, remote),
    )
    with client:
        if is_large:
            tls_buffers.use_large_tls_buffer(transport)
        client.settimeout(60)
        client.sendall(bytes(40 << 10))
        first_read = await reads.get()
        transport.abort()
    assert (first_read > tls_buffers.SMALL_BUFFER_BYTES) == is_large
