from __future__ import annotations

import socket
from contextlib import suppress

from trimaran.system.sockets import limit_unsent_bytes


def test_the_kernel_buffers_little_for_a_client_that_does_not_read() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 16 << 10)
        client.connect(listener.getsockname())
        server, _ = listener.accept()
        with server:
            server.setblocking(False)
            limit_unsent_bytes(server, 16 << 10)
            sent_bytes = 0
            with suppress(BlockingIOError):
                while True:
                    sent_bytes += server.send(bytes(4096))
    assert sent_bytes < 256 << 10
