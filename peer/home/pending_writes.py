"""Exactly-once tracker writes across crashes, using persistent idempotency keys.

`PendingWrites.run_once` saves a write's key in the state database until the outcome is known. If the user repeats a
command after a crash or a timeout, the write reuses the key, and the trackers return the original response instead of
applying the write again.

The key is deleted ("settled") only after a success or a rejection. A retry that fails to connect says nothing about
earlier attempts.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import sqlite3
import time
import uuid
from collections.abc import Awaitable, Callable
from typing import Final

from cluster.client.errors import TrackerError
from cluster.client.idempotency import new_idempotency_key
from peer.errors import is_rejection
from peer.home.state_db import StateDatabase

log = logging.getLogger("trimaran.peer.writes")

# A saved key is reused up to this age. A later write is a new request even if it looks the same: a user who joined
# a group, was removed and joins again must not get the response to the first request.
KEY_SECONDS_MAX: Final = 600.0
# The errors that reject the saved key itself. The write is then retried with a new key.
_KEY_REJECTED_CODES: Final = frozenset({"request-mismatch", "request-too-old"})


class PendingWrites:
    """The pending writes of one home. Several processes may use them at once."""

    def __init__(self, database: StateDatabase) -> None:
        self._database = database

    async def run_once[A](self, intent: str, write: Callable[[str], Awaitable[A]]) -> A:
        """Call `write` with an idempotency key, and return its result. Raises what `write` raises.

        `intent` identifies the write, and must name the user. It is saved on the disk, so it must not contain secrets.
        """
        saved_key = await asyncio.to_thread(self._saved_key, intent)
        if saved_key is not None:
            try:
                return await self._write(intent, saved_key, write)
            except TrackerError as error:
                if error.code not in _KEY_REJECTED_CODES:
                    raise
        key = new_idempotency_key()
        try:
            await asyncio.to_thread(self._database.put_pending, intent, key)
        except (sqlite3.Error, OSError) as error:  # A full disk must not prevent the write.
            log.warning("cannot save the idempotency key of %s: %s", intent, error)
        return await self._write(intent, key, write)

    def _saved_key(self, intent: str) -> str | None:
        if (key := self._database.pending(intent)) is None:
            return None
        # A UUIDv7 starts with a 48-bit Unix time in milliseconds (RFC 9562).
        created_ms = uuid.UUID(key).int >> 80
        age_seconds = time.time_ns() / 1e9 - created_ms / 1e3
        return key if age_seconds < KEY_SECONDS_MAX else None

    async def _write[A](self, intent: str, key: str, write: Callable[[str], Awaitable[A]]) -> A:
        try:
            answer = await write(key)
        except TrackerError as error:
            if error.outcome == "definite" and is_rejection(error):
                await asyncio.to_thread(self._settle, intent)
            raise
        await asyncio.to_thread(self._settle, intent)
        return answer

    def _settle(self, intent: str) -> None:
        # If the deletion fails, the key expires after `KEY_SECONDS_MAX`.
        with contextlib.suppress(sqlite3.Error, OSError):
            self._database.delete_pending(intent)
