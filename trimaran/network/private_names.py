"""Checks the private names of asyncio that this package sets or overrides.

If a later Python has renamed one, an assignment would create a new attribute without any error. A limit would then stop
applying, or every handshake would fail without a reason. The other private names are read, which fails by itself.
"""

from __future__ import annotations

import asyncio
import ssl
import sys
from asyncio.sslproto import SSLProtocol

from trimaran.errors import UsageError


def check_private_names(loop: asyncio.AbstractEventLoop) -> None:
    """Raise `UsageError` if this Python lacks one of the names."""
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    protocol = SSLProtocol(loop, asyncio.Protocol(), tls, loop.create_future(), True)
    names: dict[object, tuple[str, ...]] = {
        protocol: ("max_size", "_sslobj", "_incoming", "_outgoing", "_ssl_buffer", "_ssl_buffer_view"),
        vars(protocol).get("_app_transport"): ("_ssl_protocol",),
        asyncio.SelectorEventLoop: ("_process_events",),
    }
    if missing := [name for owner, own in names.items() for name in own if not hasattr(owner, name)]:
        raise UsageError(
            f"This release of Trimaran does not work with Python {sys.version.split()[0]}, whose asyncio has no "
            f"{', '.join(missing)}.",
            code="unsupported-python",
            hint="Upgrade Trimaran, or install it with Python 3.14.",
        )
