"""A safe wrapper around `transport.abort()`, used by the HTTP server, the Raft transport and the piece
server.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress


def abort(transport: asyncio.WriteTransport) -> None:
    """Close the connection without flushing its buffer. Does nothing if the connection is already lost.

    In Python 3.11.2 (Debian 12), `transport.abort()` raises AttributeError on a lost TLS connection.
    """
    with suppress(AttributeError):
        transport.abort()
