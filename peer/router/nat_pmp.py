"""Port mapping with NAT-PMP (RFC 6886)."""

from __future__ import annotations

import asyncio
import socket
import struct
from contextlib import suppress
from typing import Any, Final

from peer.router.mapping import DeniedError, Mapping, RejectedError
from trimaran.system.machine import default_gateway

_NAT_PMP_PORT: Final = 5351
_NOT_AUTHORIZED: Final = 2  # A result code of RFC 6886, section 3.5.
_RETRY_TIMEOUTS_SECONDS: Final = (0.25, 0.5, 1.0)


async def request_mapping(port: int, external_port: int, seconds: int) -> Mapping:
    """Forward a port. The router may assign another external port. With 0 `seconds`, remove the mapping instead.

    Raises `OSError` with a reason for the user.
    """
    return await asyncio.to_thread(_request_mapping, port, external_port, seconds)


def _request_mapping(port: int, external_port: int, seconds: int) -> Mapping:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as router:
        router.connect((default_gateway(), _NAT_PMP_PORT))
        # Opcode 0 asks for the external address, and opcode 2 maps a TCP port.
        (host,) = _exchange(router, bytes(2), "4s")
        request = struct.pack("!xB2xHHI", 2, port, external_port if seconds else 0, seconds)
        mapping = Mapping(socket.inet_ntoa(host), *_exchange(router, request, "2xHI"))
    if seconds and not mapping.port:
        raise RejectedError("it assigned no port by NAT-PMP")
    return mapping


def _exchange(router: socket.socket, request: bytes, fields: str) -> list[Any]:
    """Send a request with retries, and unpack `fields` after the response header (RFC 6886, sections 3.2 and 3.3)."""
    for seconds in _RETRY_TIMEOUTS_SECONDS:
        router.settimeout(seconds)
        with suppress(TimeoutError, ConnectionRefusedError, struct.error):
            router.send(request)
            operation, result, *values = struct.unpack(f"!xBH4x{fields}", router.recv(64))
            if result:
                error_type = DeniedError if result == _NOT_AUTHORIZED else RejectedError
                raise error_type(f"it rejected NAT-PMP with code {result}")
            if operation == 128 + request[1]:  # A response's opcode is that of its request plus 128.
                return values
    raise OSError("it does not answer NAT-PMP")
