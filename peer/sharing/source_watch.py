"""The source watch: looks regularly whether the files of the shares look different, and then has them inspected.

The engine (`session/engine.py`) runs it. When the peer starts, it also offers the saved shares again. Once a day it deletes the manifests that no record needs.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sqlite3
from collections.abc import Sequence
from typing import Final

from peer.home.state_db import ShareRecord
from peer.sharing.catalog import ShareCatalog, SharingContext
from peer.sharing.inspection import Inspection, inspect
from peer.storage.content import Content
from peer.storage.verification import present_signatures
from trimaran.reports import State

log = logging.getLogger("trimaran.peer.sharing")

PAUSE_SECONDS_MIN: Final = 30.0
PAUSE_FACTOR: Final = 50  # a pause is at least so many times as long as the round before it
SHARES_PER_JOB: Final = 100  # looked at in one call to a thread, because each call costs more than one look
CLEAN_SECONDS: Final = 86_400.0


class SourceWatch:
    def __init__(self, context: SharingContext, catalog: ShareCatalog) -> None:
        self._context = context
        self._catalog = catalog

    async def restore(self) -> None:
        """Load the records of complete shares, and offer those whose files are unchanged."""
        context = self._context
        records = [
            record
            for record in await asyncio.to_thread(context.database.records)
            if record.user == context.user and not record.part
        ]
        self._catalog.records.update((record.key, record) for record in records)
        jobs = [
            asyncio.get_running_loop().run_in_executor(
                context.file_threads, self._inspect, records[start : start + SHARES_PER_JOB]
            )
            for start in range(0, len(records), SHARES_PER_JOB)
        ]
        for job in jobs:
            for inspection in await job:
                await self._catalog.update(inspection)
            await asyncio.sleep(0)

    def _inspect(self, records: Sequence[ShareRecord]) -> list[Inspection]:
        """Blocks."""
        context = self._context
        return [inspect(context.home, context.database, record, reads=False) for record in records]

    async def run(self) -> None:
        """Look for changed files until cancelled. The longer a round takes, the longer is the pause after it."""
        loop = asyncio.get_running_loop()
        clean_at = loop.time()
        pause_seconds = PAUSE_SECONDS_MIN
        while True:
            await asyncio.sleep(pause_seconds)
            started_at = loop.time()
            if started_at >= clean_at:
                clean_at = started_at + CLEAN_SECONDS
                await asyncio.to_thread(self._delete_unneeded_manifests)
            for record in await asyncio.to_thread(_reappeared, list(self._catalog.records.values())):
                await self._catalog.check(record)
            records = list(self._catalog.records.values())
            for start in range(0, len(records), SHARES_PER_JOB):
                await self._find_changes(records[start : start + SHARES_PER_JOB])
            pause_seconds = max(PAUSE_SECONDS_MIN, PAUSE_FACTOR * (loop.time() - started_at))

    async def _find_changes(self, records: Sequence[ShareRecord]) -> None:
        """Inspect the shares whose files look different than at the last inspection."""
        served: list[tuple[ShareRecord, Content]] = []
        for record in records:
            swarm = self._context.swarms.get(record.swarm_key)
            if record.state is State.WAITING or swarm is None:
                continue
            if str(swarm.content.path) == record.path and swarm.content.signatures is not None:
                served.append((record, swarm.content))
        changed = await asyncio.get_running_loop().run_in_executor(
            self._context.file_threads, _changed, served
        )
        for record in changed:
            await self._catalog.check(record)

    def _delete_unneeded_manifests(self) -> None:
        """Delete the manifests and signatures that no record needs. Otherwise the home would grow for ever. Blocks."""
        context = self._context
        try:
            deleted = context.home.delete_unused_manifests(context.database.needed_manifests())
            context.database.delete_signatures(deleted)
        except (OSError, sqlite3.Error) as error:
            log.warning("old manifests could not be deleted: %s", error)


def _changed(served: Sequence[tuple[ShareRecord, Content]]) -> list[ShareRecord]:
    """Return the shares whose files look different. Blocks."""
    return [
        record
        for record, content in served
        if present_signatures(content.path, content.layout) != content.signatures
    ]


def _reappeared(records: Sequence[ShareRecord]) -> list[ShareRecord]:
    """Return the missing shares whose path exists again, for example because a disk was connected. Blocks."""
    return [record for record in records if record.state is State.MISSING and os.path.exists(record.path)]
