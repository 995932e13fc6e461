"""Performs the server's side of TLS handshakes in worker threads.

The client chooses what a handshake costs. OpenSSL needs half a second to parse one certificate with a crafted curve,
and as long to verify a chain of RSA keys with huge exponents. On the event loop, that would cause an election.

This module depends on the attributes of `SSLProtocol` that hold its TLS state, which asyncio does not document.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from asyncio.sslproto import SSLProtocol
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Final
from weakref import ReferenceType, WeakKeyDictionary, ref

from trimaran.network.tls_buffers import use_shared_tls_buffer

# Each network always gets the same worker, so that slow handshakes delay only a part of the other clients.
WORKERS: Final = 8
_RECEIVE_BYTES: Final = 16 << 10

# Each port has its own context, and so its own workers. A thread starts when it is first needed.
_workers: Final[WeakKeyDictionary[ssl.SSLContext, list[ThreadPoolExecutor]]] = WeakKeyDictionary()


async def connect_accepted(
    make_protocol: Callable[[], asyncio.BaseProtocol],
    opened: socket.socket,
    tls: ssl.SSLContext,
    network: str,
    seconds: float,
    shutdown_seconds: float | None = None,
) -> None:
    """Attach a protocol to a non-blocking socket, after a handshake of at most `seconds`.

    `network` identifies the client's network. Raises `OSError`, and closes the socket on any exception.
    """
    loop = asyncio.get_running_loop()
    if tls not in _workers:
        _workers[tls] = [ThreadPoolExecutor(1, "handshake") for _ in range(WORKERS)]
    worker = _workers[tls][hash(network) % WORKERS]
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    try:
        session, is_done = tls.wrap_bio(incoming, outgoing, server_side=True), False
        async with asyncio.timeout(seconds):
            while not is_done:
                if not (received := await loop.sock_recv(opened, _RECEIVE_BYTES)):
                    raise ConnectionResetError("the client has disconnected")
                incoming.write(received)
                # A cancelled job stays in the queue of a busy worker, and must not keep the TLS buffers.
                is_done = await loop.run_in_executor(worker, _advance, ref(session))
                await loop.sock_sendall(opened, outgoing.read())
    except BaseException:
        opened.close()
        raise
    ready = loop.create_future()  # Nothing waits for it, because the handshake is complete.
    protocol = SSLProtocol(loop, make_protocol(), tls, ready, True, ssl_shutdown_timeout=shutdown_seconds)
    vars(protocol).update(_sslobj=session, _incoming=incoming, _outgoing=outgoing)
    use_shared_tls_buffer(protocol)
    await loop.connect_accepted_socket(lambda: protocol, opened)


def _advance(reference: ReferenceType[ssl.SSLObject]) -> bool:
    """Process the received bytes, and return whether the handshake is complete. Blocks. Raises `ssl.SSLError`."""
    if (session := reference()) is None:
        return False
    try:
        session.do_handshake()
    except ssl.SSLWantReadError:
        return False
    return True
