"""Limits the memory for the responses that the peers of one user are sending to this peer.

A buffer is allocated for the length that a response declares. A member could otherwise declare the maximum for each
of many downloads, and never send the bodies.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from peer.strategy.events import RequestFailure
from peer.swarm.client import FetchError

USER_BYTES_MAX: Final = 256 << 20  # It fits the default memory for pieces, and the longest chunk list.
# A response of this size is always accepted, so that one device of an access key cannot block all the others.
SMALL_RESPONSE_BYTES: Final = 1 << 20
RETRY_SECONDS: Final = 1.0


class ResponseBudget:
    """The bytes that are reserved for each sending user. Use it only on the event loop."""

    def __init__(self) -> None:
        self._reserved: Counter[str] = Counter()

    @contextmanager
    def reserve(self, user: str, size_bytes: int) -> Iterator[None]:
        """Hold a part of the user's budget inside the block. Raises FetchError if too little is left."""
        if size_bytes > SMALL_RESPONSE_BYTES and self._reserved[user] + size_bytes > USER_BYTES_MAX:
            raise FetchError(
                RequestFailure.BUSY, "it is already sending too many large responses", RETRY_SECONDS
            )
        self._reserved[user] += size_bytes
        try:
            yield
        finally:
            self._reserved -= Counter({user: size_bytes})  # Subtraction also drops a count of zero.
