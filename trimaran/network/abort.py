"""Closes connections at once, also in the states in which asyncio's `transport.abort()` fails or does nothing."""

from __future__ import annotations

import asyncio
import weakref
from contextlib import suppress

# The TCP transport below each TLS transport. The values are weak too, because each refers to its key.
_tcp_transports: weakref.WeakKeyDictionary[asyncio.BaseTransport, weakref.ref[asyncio.Transport]] = (
    weakref.WeakKeyDictionary()
)


def keep_abortable(transport: asyncio.BaseTransport) -> None:
    """Make `abort` work for a new connection even after it has begun to close.

    If the remote side ends the TLS session and this side then calls `close`, asyncio detaches the TLS transport from
    its socket. The socket stays open for as long as the remote side leaves data unread.
    """
    tls = getattr(transport, "_ssl_protocol", None)
    if tls is not None and tls._transport is not None:
        _tcp_transports[transport] = weakref.ref(tls._transport)


def buffered_bytes(transport: asyncio.WriteTransport) -> int:
    """Return how much `abort` would discard. A TLS transport does not count what waits in its TCP transport."""
    reference = _tcp_transports.get(transport)
    tcp = reference() if reference else None
    return transport.get_write_buffer_size() + (tcp.get_write_buffer_size() if tcp else 0)


def abort(transport: asyncio.WriteTransport) -> None:
    """Close the connection without flushing its buffer. Does nothing if the connection is already lost."""
    reference = _tcp_transports.pop(transport, None)
    for layer in (transport, reference() if reference else None):
        if layer is not None:
            with suppress(AttributeError):  # asyncio raises this for some connections that are already lost.
                layer.abort()
