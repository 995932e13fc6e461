"""Turns peer connection errors into user-facing explanations, which a waiting download displays.

Peers connect with mutual TLS, and then present a token. Both depend on the clock, so several explanations
point to it.
"""

from __future__ import annotations

import os
import ssl
from typing import Final

import aiohttp

from cluster.api.certificates import DATE_ERRORS

WRONG_CLOCK: Final = "its certificate is not valid by this device's clock, so one of the two clocks is wrong"


def describe_connection_failure(error: Exception) -> str:
    """Return why a connection failed, as a clause in which "it" is the remote peer."""
    cause = getattr(error, "certificate_error", None) or getattr(error, "os_error", None) or error
    if isinstance(cause, ssl.SSLCertVerificationError):
        # A code of 0 means that the certificate is valid but belongs to another peer.
        code = getattr(cause, "verify_code", 0)
        if not code:
            return "another peer answers there"
        if code in DATE_ERRORS:
            return WRONG_CLOCK
        return f"its certificate was rejected ({cause.verify_message})"
    if isinstance(cause, ssl.SSLError):
        if "EXPIRED" in (cause.reason or ""):
            return "it considers this peer's certificate expired, so one of the two clocks is wrong"
        return f"it rejects this peer's certificate ({cause.reason or cause})"
    if isinstance(cause, aiohttp.WSServerHandshakeError):
        return describe_rejection(cause.status)
    if isinstance(cause, ConnectionRefusedError):
        return "it does not answer there; perhaps it has stopped"
    if isinstance(cause, TimeoutError):
        return "it does not answer there; it may be asleep, or a firewall or a router may block the port"
    if isinstance(cause, OSError) and cause.errno:
        return os.strerror(cause.errno)
    return str(cause) or "the connection ended"


def describe_rejection(status: int) -> str:
    match status:
        case 401:
            return "it does not accept this peer's token; perhaps its clock is wrong"
        case 403:
            return "it rejects this peer, which is banned or whose access was revoked"
        case 404 | 410:
            return "it does not share the file any more"
        case 409 | 429:
            return "it is busy"
        case 421:
            return "the tracker does not see the peers' own addresses, as behind a load balancer or in one network"
        case 503:
            return "it needs a new token from a tracker, or is stopping"
        case _:
            return f"its response is not understood (status {status})"
