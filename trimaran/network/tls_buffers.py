"""Sizes the read buffer that asyncio allocates for each TLS connection, which is 256 KiB by default.

This module depends on `SSLProtocol.max_size`, its buffer and `_ssl_protocol`, which asyncio does not document.
"""

from __future__ import annotations

import asyncio
from asyncio.sslproto import SSLProtocol
from typing import Final
from weakref import WeakKeyDictionary

SMALL_BUFFER_BYTES: Final = 16 << 10
LARGE_BUFFER_BYTES: Final = 64 << 10

_shared_buffers: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, bytearray]] = WeakKeyDictionary()


def use_small_tls_buffers() -> None:
    """Give this process's new connections a small buffer, because a tracker has thousands of them."""
    SSLProtocol.max_size = SMALL_BUFFER_BYTES


def use_large_tls_buffer(transport: asyncio.BaseTransport) -> None:
    """Let a connection that carries bulk data read more in each iteration of the event loop."""
    if (tls := getattr(transport, "_ssl_protocol", None)) is not None:
        tls.max_size = LARGE_BUFFER_BYTES


def use_shared_tls_buffer(protocol: SSLProtocol) -> None:
    """Replace a connection's buffer with one that the running event loop's connections share.

    The loop fills the buffer and passes its content to OpenSSL in one callback, so it holds nothing between reads.
    """
    buffer = _shared_buffers.setdefault(asyncio.get_running_loop(), vars(protocol)["_ssl_buffer"])
    vars(protocol).update(_ssl_buffer=buffer, _ssl_buffer_view=memoryview(buffer))
