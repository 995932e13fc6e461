"""The reasons why a connection to another peer failed, in words for the user.

`client.py` and `connections.py` connect to peers. Downloads show the reasons while they wait.
"""

from __future__ import annotations

import os
import ssl
from typing import Final

import aiohttp

from cluster.api.certificates import DATE_ERRORS

WRONG_CLOCK: Final = (
    "its certificate is not valid by this computer's clock, so one of the two clocks is wrong"
)


def connection_failure(error: Exception) -> str:
    """Return the reason as the end of a sentence about the other peer."""
    cause = getattr(error, "certificate_error", None) or getattr(error, "os_error", None) or error
    if isinstance(cause, ssl.SSLCertVerificationError):
        code = getattr(cause, "verify_code", 0)  # 0: the certificate is valid, but belongs to another peer
        if not code:
            return "another peer answers there"
        return WRONG_CLOCK if code in DATE_ERRORS else f"its certificate is refused ({cause.verify_message})"
    if isinstance(cause, ssl.SSLError):
        if "EXPIRED" in (cause.reason or ""):
            return "it takes this peer's certificate for expired, so one of the two clocks is wrong"
        return f"it refuses this peer's certificate ({cause.reason or cause})"
    if isinstance(cause, aiohttp.WSServerHandshakeError):
        return refusal(cause.status)
    if isinstance(cause, ConnectionRefusedError):
        return "it does not answer there; perhaps it has stopped"
    if isinstance(cause, TimeoutError):
        return "it does not answer there; a firewall or a router may block the port"
    if isinstance(cause, OSError) and cause.errno:
        return os.strerror(cause.errno)
    return str(cause) or "the connection ended"


def refusal(status: int) -> str:
    """Return the reason for an answer with this HTTP status."""
    match status:
        case 401:
            return "it does not accept this peer's token; perhaps its clock is wrong"
        case 403:
            return "it refuses this peer, whose right was withdrawn or which is in quarantine"
        case 404 | 410:
            return "it does not share the file any more"
        case 409 | 429:
            return "it is busy"
        case 503:
            return "it needs a new token from a tracker, or is stopping"
        case _:
            return f"its answer is not understood (status {status})"
