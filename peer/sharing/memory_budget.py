"""Limits the memory for the manifests and download plans that other members cause this peer to hold."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Final

from trimaran.system.resource_limits import memory_limit_bytes

AUTHOR_BYTES_MAX: Final = 2560 << 20  # It fits the largest plan and the largest manifest together.


class MemoryBudget:
    """A semaphore that counts bytes, for all authors and for each one. Use it only on the event loop.

    One author cannot take the whole budget, because an author can make a download last indefinitely.
    """

    def __init__(self) -> None:
        device_bytes = memory_limit_bytes()
        self.manifest_bytes_max = device_bytes // 10  # For the compressed pages of one manifest.
        self.author_bytes_max = min(device_bytes // 2, AUTHOR_BYTES_MAX)
        self._total_bytes_max = device_bytes * 7 // 10
        self._reserved: Counter[str] = Counter()
        self._released = asyncio.Event()

    @asynccontextmanager
    async def reserve(
        self, author: str, size_bytes: int, on_waiting: Callable[[bool], None] = lambda _: None
    ) -> AsyncIterator[None]:
        """Wait until `size_bytes` are free, and hold them inside the block.

        The size must not exceed `author_bytes_max`. Do not nest reservations, because that can deadlock.
        `on_waiting` is called with True before each wait, and with False once the memory is free.
        """
        while (
            self._reserved[author] + size_bytes > self.author_bytes_max
            or self._reserved.total() + size_bytes > self._total_bytes_max
        ):
            on_waiting(True)
            self._released.clear()
            await self._released.wait()
        on_waiting(False)
        self._reserved[author] += size_bytes
        try:
            yield
        finally:
            self._reserved -= Counter({author: size_bytes})  # Subtraction also drops a count of zero.
            self._released.set()
