"""Sizes the read buffer that asyncio allocates for each TLS connection, which is 256 KiB by default.

This module depends on `SSLProtocol.max_size` and `_ssl_protocol`, which asyncio does not document.
"""

from __future__ import annotations

import asyncio
from asyncio.sslproto import SSLProtocol
from typing import Final

SMALL_BUFFER_BYTES: Final = 16 << 10
LARGE_BUFFER_BYTES: Final = 64 << 10


def use_small_tls_buffers() -> None:
    """Give this process's new connections a small buffer, because a tracker has thousands of them."""
    SSLProtocol.max_size = SMALL_BUFFER_BYTES


def use_large_tls_buffer(transport: asyncio.BaseTransport) -> None:
    """Let a connection that carries bulk data read more in each iteration of the event loop."""
    if (tls := getattr(transport, "_ssl_protocol", None)) is not None:
        tls.max_size = LARGE_BUFFER_BYTES
