"""Closing a connection at once, without sending what is still queued.

A tracker's HTTP server, Raft's connections and the piece server of a peer call `abort`.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress


def abort(transport: asyncio.WriteTransport) -> None:
    """Abort the connection, or do nothing when it is lost already.

    With TLS, `transport.abort()` raises an AttributeError on a lost connection in Python 3.11.2, the version of
    Debian 12.
    """
    with suppress(AttributeError):
        transport.abort()
