"""A setting in the state database that is saved in the background whenever its content has changed.

`tracker/cache.py` and `tracker/saved_rights.py` save data with it that only helps while no tracker answers, and
`follow/follower.py` what it has done. A full disk is no error: the setting is saved later.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final, TypeVar

import msgspec

from peer.home.state_db import StateDatabase

log = logging.getLogger("trimaran.peer.home")

RETRY_SECONDS: Final = 5.0  # after a failed write

C = TypeVar("C")


class SavedSetting:
    """For the event loop only.

    `encode` returns the present content. `pause_seconds(size_bytes)` returns how long to wait after writing so many
    bytes.
    """

    def __init__(
        self,
        database: StateDatabase,
        name: str,
        encode: Callable[[], bytes],
        pause_seconds: Callable[[int], float] = lambda size_bytes: 0.0,
    ) -> None:
        self._database = database
        self._name = name
        self._encode = encode
        self._pause_seconds = pause_seconds
        self._changed = asyncio.Event()
        self._saving = asyncio.Lock()

    def load(self, content: type[C]) -> C | None:
        """Return the saved content; None if there is none, or it is damaged."""
        try:
            return msgspec.msgpack.decode(self._database.setting(self._name) or b"", type=content)
        except msgspec.DecodeError:
            return None

    def mark_changed(self) -> None:
        """Report that the content has changed, so that it is saved soon."""
        self._changed.set()

    async def keep_saving(self) -> None:
        """Save the content whenever it has changed, until cancelled."""
        while True:
            await self._changed.wait()
            size_bytes = await self.save()
            await asyncio.sleep(RETRY_SECONDS if size_bytes is None else self._pause_seconds(size_bytes))

    async def save(self) -> int | None:
        """Save the content if it has changed. Return the number of bytes written; None if the disk is full."""
        async with self._saving:
            if not self._changed.is_set():
                return 0
            self._changed.clear()
            body = self._encode()
            try:
                await asyncio.to_thread(self._database.put_setting, self._name, body)
            except OSError as error:
                self._changed.set()
                log.warning("the setting %s could not be saved: %s", self._name, error.strerror or error)
                return None
            return len(body)
