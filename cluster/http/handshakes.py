"""Limits the CPU time that TLS handshakes take from the event loop.

The client chooses what a handshake costs. Anyone can issue certificates under `PUBLIC_CA`, and one RSA signature
with a huge public exponent takes ten times as long to verify as a whole ordinary handshake. The size limit bounds
the number of such signatures in one handshake, and the time budget bounds the number of such handshakes.
"""

from __future__ import annotations

import ssl
import time
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final, cast

# This leaves room for two post-quantum hellos, and for an operator's chain after many CA rotations.
HANDSHAKE_BYTES_MAX: Final = 10 << 10
_FREE_MS: Final = 5  # An ordinary step of a handshake takes less, even on a slow machine.

# asyncio creates a connection's `SSLObject` in the accepting task, which sets this variable first. The function
# charges milliseconds to the client's network, and returns the seconds until that network's debt is repaid.
charge_client: ContextVar[Callable[[int], float]] = ContextVar("charge_client")


class _LimitedHandshake(ssl.SSLObject):
    incoming: ssl.MemoryBIO
    charge: Callable[[int], float]
    bytes_left = HANDSHAKE_BYTES_MAX

    def do_handshake(self) -> None:
        if self.charge(0):
            raise ssl.SSLError("the client's network has used up its time for handshakes")
        # A large request may follow the handshake in the same packet, so the excess is only withheld.
        received = self.incoming.read()
        offered = self.incoming.write(received[: self.bytes_left])
        started_at = time.thread_time()
        try:
            super().do_handshake()
        except ssl.SSLWantReadError:
            if offered < len(received):
                raise ssl.SSLError("the handshake is too large") from None
            raise
        finally:
            self.charge(max(0, round(1000 * (time.thread_time() - started_at)) - _FREE_MS))
            self.bytes_left -= offered
            self.incoming.write(received[offered:])


class LimitedContext(ssl.SSLContext):
    """A server's TLS context that aborts handshakes which are too large, or whose network is in debt."""

    sslobject_class = _LimitedHandshake

    def wrap_bio(self, incoming: ssl.MemoryBIO, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        connection = cast(_LimitedHandshake, super().wrap_bio(incoming, *args, **kwargs))
        connection.incoming, connection.charge = incoming, charge_client.get(lambda _: 0.0)
        return connection
