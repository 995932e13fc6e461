"""Chooses the origin of the web UI and of the welcome page: a random host name and a loopback port.

Each start needs a new origin. While the server is stopped, any local user can bind its port, and leave a
service worker or a cached script in the browser, which would intercept the next login code at that origin.
See docs/design/daemon.md.

Browsers resolve names below `.localhost` without DNS (RFC 6761, 6.3). The server must hold its port from
before the name is revealed until the codes and tokens are gone.
"""

from __future__ import annotations

import errno
import logging
import secrets
import socket
from collections.abc import AsyncIterator, Iterable
from contextlib import ExitStack, asynccontextmanager
from typing import Final

from aiohttp import web

from trimaran.errors import ConflictError
from trimaran.network.http_server import LimitedServer, Slots
from trimaran.system import desktop

log = logging.getLogger("trimaran.peer.web")

# Any local user can connect, and could otherwise use up the file descriptors. A browser opens six connections per host.
CONNECTIONS_MAX: Final = 96
_EPHEMERAL_ATTEMPTS: Final = 10  # The port that the OS picks for IPv4 may be in use for IPv6.


def new_hostname() -> str:
    """Return a host name that has never been used, or 127.0.0.1 on a system that cannot resolve one."""
    if not desktop.resolves_localhost_names():
        # Safari would ask the network's DNS server, which could send it and the login code to any host.
        return "127.0.0.1"
    return f"trimaran-{secrets.token_hex(8)}.localhost"


@asynccontextmanager
async def serving(
    app: web.Application, preferred_ports: Iterable[int] = (), *, shutdown_seconds: float
) -> AsyncIterator[int]:
    """Serve `app` inside the block, and yield its port. At the end, running requests get `shutdown_seconds` to finish."""
    runner = web.AppRunner(app)
    await runner.setup()
    assert runner.server is not None
    server = LimitedServer(
        runner.server.request_handler,
        Slots(CONNECTIONS_MAX, CONNECTIONS_MAX, CONNECTIONS_MAX),
        log,
        allows_pipelining=True,
        network_of=lambda _: "loopback",  # A local user can choose any loopback address.
        request_factory=runner.server.request_factory,
    )
    try:
        yield _listen(server, preferred_ports)
    finally:
        await server.stop_listening()
        await server.close_connections(shutdown_seconds)
        await runner.cleanup()


def _listen(server: LimitedServer, preferred_ports: Iterable[int]) -> int:
    """Listen on the first free preferred port, or else on an ephemeral port, and return the port.

    Raises ConflictError if no port is free.
    """
    for port in (*preferred_ports, *[0] * _EPHEMERAL_ATTEMPTS):
        try:
            listeners = _bind_loopback(port)
        except OSError as error:
            # Windows denies access to the ports that Hyper-V, WSL 2 or Docker have reserved.
            if error.errno not in (errno.EADDRINUSE, errno.EACCES):
                raise
            continue
        for listener in listeners:
            server.accept_from(listener)
        return int(listeners[0].getsockname()[1])
    raise ConflictError(
        "No free port is available for the web UI.",
        code="cannot-listen",
        hint="Stop a program that listens on many ports.",
    )


def _bind_loopback(port: int) -> list[socket.socket]:
    """Return listening sockets for the same port of 127.0.0.1 and, if the system has that address, of ::1.

    Browsers try both addresses for a name below `.localhost`. A user who bound the other one would receive
    the requests for our origin.
    """
    with ExitStack() as on_error:
        listeners = [on_error.enter_context(socket.create_server(("127.0.0.1", port)))]
        try:
            listeners.append(
                socket.create_server(("::1", listeners[0].getsockname()[1]), family=socket.AF_INET6)
            )
        except OSError as error:
            if error.errno not in (errno.EAFNOSUPPORT, errno.EADDRNOTAVAIL):
                raise
        on_error.pop_all()
    return listeners
