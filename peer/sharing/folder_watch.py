"""The folder watch: notices files that were added to shared folders, and shares watched folders again.

The engine (`session/engine.py`) runs it. `ps` names the added files. A folder that was shared with `--watch` is shared
again when nothing in it has changed for a while. `source_watch.py` looks after the files that are shared already.
"""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from peer.home.state_db import ShareRecord
from peer.manifest import Layout, StatSignature
from peer.sharing.catalog import ShareCatalog, SharingContext
from peer.sharing.inspection import signatures_for
from peer.sharing.publisher import Publisher
from peer.storage.scanner import Scan, scan
from trimaran.errors import TrimaranError
from trimaran.reports import State

log = logging.getLogger("trimaran.peer.sharing")

PAUSE_SECONDS_MIN: Final = 5.0
PAUSE_FACTOR: Final = 50  # a pause is at least so many times as long as the listing of all folders before it
QUIET_SECONDS: Final = 10.0  # without a change, before a watched folder is shared again
_NAMED_FILES_MAX: Final = 3


class _Change(Struct):
    """How a watched folder looked when it was found to have changed, and since when it has looked like that."""

    signatures: list[StatSignature]
    since: float


class FolderWatch:
    def __init__(self, context: SharingContext, catalog: ShareCatalog, publisher: Publisher) -> None:
        self._context = context
        self._catalog = catalog
        self._publisher = publisher
        self._listing_seconds = 0.0  # in the last round
        self._changes: dict[tuple[str, str], _Change] = {}  # by group and name

    async def run(self) -> None:
        """Look until cancelled. The longer it takes to list the folders, the longer is the pause after it."""
        while True:
            await asyncio.sleep(max(PAUSE_SECONDS_MIN, PAUSE_FACTOR * self._listing_seconds))
            self._listing_seconds = 0.0
            for record in list(self._catalog.records.values()):
                is_wanted = record.watch or (record.kind == "folder" and record.state is State.COMPLETE)
                if is_wanted and record.origin == "share" and record.state is not State.WAITING:
                    await self._look(record)

    async def _look(self, record: ShareRecord) -> None:
        """Compare a folder with what is shared of it."""
        context = self._context
        swarm = context.swarms.get(record.swarm_key)
        manifest = swarm.manifest if swarm is not None else None
        if manifest is None and record.watch:  # no piece of it is left
            manifest = await asyncio.to_thread(context.home.load_manifest, record.manifest_id)
        if manifest is None:
            return
        layout, loop = manifest.layout, asyncio.get_running_loop()
        started_at = loop.time()
        try:
            found = await loop.run_in_executor(
                self._context.file_threads,
                lambda: scan(Path(record.path), layout.algorithm, record.exclude, takes_secrets=True),
            )
        except TrimaranError as error:  # the disk may be away, or a new name cannot be shared
            if record.watch and Path(record.path).exists():
                self._note(record, f"it cannot be shared again: {_explained(error)}")
            return
        finally:
            self._listing_seconds += loop.time() - started_at
        if record.watch:
            await self._share_when_quiet(record, found, layout)
        elif added := _added(found.layout, layout):
            self._note(
                record,
                f"{added} since it was shared; to share the new version, share it again with --replace",
            )
        elif record.reason:
            self._note(record, "")

    async def _share_when_quiet(self, record: ShareRecord, found: Scan, shared: Layout) -> None:
        key, now = (record.group, record.name), asyncio.get_running_loop().time()
        known = await asyncio.to_thread(signatures_for, self._context.database, record) or []
        # A file that looks as before but has wrong bytes was not changed by the user. It must not become a new version.
        known = [msgspec.structs.replace(each, is_damaged=False) for each in known]
        if found.layout.is_equal(shared) and found.signatures == known:
            self._changes.pop(key, None)
            return
        if shared.files and not found.layout.files:  # an empty mount point, without its disk
            self._note(record, f"{record.path} is empty now. If that is right, share it again with --replace")
            return
        change = self._changes.get(key)
        if change is None or change.signatures != found.signatures:
            self._changes[key] = _Change(found.signatures, now)
            return
        if now - change.since < QUIET_SECONDS:
            return
        del self._changes[key]
        try:
            await self._publisher.share(
                Path(record.path),
                record.group,
                record.name,
                replace=True,
                algorithm=shared.algorithm,
                exclude=record.exclude,
                takes_secrets=record.takes_secrets,
                watch=True,
                renews=record,
                on_progress=lambda _: None,
            )
            log.info("shared again: %s/%s", record.group, record.name)
        except TrimaranError as error:
            self._note(record, f"it could not be shared again: {_explained(error)}")

    def _note(self, record: ShareRecord, reason: str) -> None:
        """Let `ps` say something about a share, whose state stays."""
        current = self._catalog.records.get(record.key)
        if current is record and record.reason != reason:
            self._catalog.set_state(record, record.state, reason)


def _explained(error: TrimaranError) -> str:
    named = f" ({'; '.join(error.details[:_NAMED_FILES_MAX])})" if error.details else ""
    return f"{error.message}{named} {error.hint}".strip()


def _added(found: Layout, shared: Layout) -> str:
    """Say which files were added; "" if there are none."""
    known = {entry.path for entry in shared.files}
    names = [entry.path for entry in found.files if entry.path not in known]
    if not names:
        return ""
    named = ", ".join(names[:_NAMED_FILES_MAX])
    more = f" and {len(names) - _NAMED_FILES_MAX} more" if len(names) > _NAMED_FILES_MAX else ""
    return f"{named}{more} {'was' if len(names) == 1 else 'were'} added"
