"""`SavedSetting`: write-behind persistence of one named blob in the state database.

Changes are coalesced, and a write that fails on a full disk is retried later. A crash loses the changes since the
last write, so call `save` where a change must be durable, and at shutdown.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import msgspec

from peer.home.state_db import StateDatabase
from trimaran.tasks import finish_in_thread, wait_for_event

log = logging.getLogger("trimaran.peer.home")

RETRY_SECONDS: Final = 5.0  # The delay after a failed write.
SAVED_SECONDS: Final = 5.0  # The shortest pause that `write_rate_pause` returns.
SAVED_BYTES_PER_SECOND: Final = 50_000


def write_rate_pause(size_bytes: int) -> float:
    """Return the pause after saving a cache. Every save writes the whole value, so a large one is saved less often."""
    return max(SAVED_SECONDS, size_bytes / SAVED_BYTES_PER_SECOND)


@dataclass(eq=False)
class SavedSetting:
    """A value that `run_autosave` writes in the background after each `mark_changed`. For the event loop only."""

    _database: StateDatabase
    _name: str
    _encode: Callable[[], bytes]  # Returns the current value as MessagePack.
    # Returns the delay after a write of this many bytes, which limits the write rate.
    pause_seconds: Callable[[int], float] = lambda size_bytes: 0.0

    def __post_init__(self) -> None:
        self._changed = asyncio.Event()
        self._saving = asyncio.Lock()

    def load[C](self, content: type[C]) -> C | None:
        """Return the saved value, or None if it is missing or corrupt."""
        try:
            return msgspec.msgpack.decode(self._database.setting(self._name) or b"", type=content)
        except msgspec.DecodeError:
            return None

    def mark_changed(self) -> None:
        """Report that the content has changed, so that it is saved soon."""
        self._changed.set()

    async def run_autosave(self) -> None:
        """Save the content whenever it has changed, until cancelled."""
        while True:
            await wait_for_event(self._changed)
            size_bytes = await self.save()
            await asyncio.sleep(RETRY_SECONDS if size_bytes is None else self.pause_seconds(size_bytes))

    async def save(self) -> int | None:
        """Save the value if it has changed. Return the number of bytes written, or None if the write failed."""
        async with self._saving:
            if not self._changed.is_set():
                return 0
            body = self._encode()
            self._changed.clear()
            try:
                # Shutdown cancels the autosave, and its final `save` finds nothing marked as changed.
                await finish_in_thread(self._database.put_setting, self._name, body)
            except OSError as error:
                self._changed.set()
                log.warning("the setting %s could not be saved: %s", self._name, error.strerror or error)
                return None
            return len(body)
