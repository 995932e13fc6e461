"""Offers a version that `rm PATH` or `restore PATH` has published, even if the command was cut off.

No other device has that version's manifest, and no working copy remembers the publish. Without this record, a crash or a
lost response would leave the share with a current version that nobody can read.
"""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final

import msgspec
from msgspec import Struct

from cluster.api import types as t
from cluster.client.errors import TrackerError
from peer.errors import is_rejection
from peer.home.records import GroupKey
from peer.home.saved_setting import SavedSetting
from peer.sharing.offers import Offers
from peer.storage.store import Store
from peer.supervision.supervisor import Supervisor
from peer.tracker.agent import TrackerAgent
from peer.tracker.retries import retry_seconds

SETTING: Final = "pending-edits"
IN_FLIGHT_SECONDS_MAX: Final = 120.0  # The time after which a request is assumed to have been lost.


class PendingEdit(Struct, frozen=True):
    user: str
    group: GroupKey
    parent: t.FileView
    manifest_id: str


@dataclass(eq=False)
class PendingEdits:
    """Use only from the event loop."""

    _agent: TrackerAgent
    _store: Store
    _offers: Offers
    _tasks: Supervisor

    def __post_init__(self) -> None:
        self.edits: list[PendingEdit] = []
        self._setting = SavedSetting(
            self._store.database, SETTING, lambda: msgspec.msgpack.encode(self.edits)
        )

    async def start(self) -> None:
        for edit in await asyncio.to_thread(self._setting.load, list[PendingEdit]) or ():
            self.edits.append(edit)
            if edit.user == self._agent.user:
                self._tasks.start(self._settle(edit))

    def is_publishing(self, group: GroupKey, share_id: int) -> bool:
        return any((edit.group, edit.parent.share_id) == (group, share_id) for edit in self.edits)

    @asynccontextmanager
    async def recording(self, edit: PendingEdit) -> AsyncIterator[None]:
        """Remember an edit while the block publishes and offers it. If that fails, finish it in the background."""
        self.edits.append(edit)
        try:
            await self._save()
            yield
        except BaseException:
            self._tasks.start(self._settle(edit))
            raise
        await self._forget(edit)

    async def _settle(self, edit: PendingEdit) -> None:
        deadline = time.monotonic() + IN_FLIGHT_SECONDS_MAX
        for attempt in itertools.count(1):
            await asyncio.sleep(retry_seconds(attempt))
            try:
                if await self._offer_if_listed(edit) or time.monotonic() > deadline:
                    break
            except (TrackerError, OSError) as error:
                if isinstance(error, TrackerError) and error.code == "not-found":
                    break
                if isinstance(error, TrackerError) and is_rejection(error):
                    return  # The next start tries again, when the user may have logged in.
        await self._forget(edit)

    async def _offer_if_listed(self, edit: PendingEdit) -> bool:
        """Return whether the parent has a successor, so that the outcome is final."""
        agent, group, parent = self._agent, edit.group, edit.parent
        listed = (await agent.client.list_versions(group.name, parent.name, file_id=parent.share_id)).versions
        manifest = await asyncio.to_thread(self._store.manifest, edit.manifest_id)
        expected = parent.version_id, edit.manifest_id, edit.user
        for version in listed:
            if manifest and (version.parent_id, version.manifest_id, version.shared_by) == expected:
                await agent.views.refresh(group, version.name)
                await self._offers.offer(group, version, manifest)
        return listed[-1].version_id != parent.version_id

    async def _forget(self, edit: PendingEdit) -> None:
        self.edits.remove(edit)
        await self._save()

    async def _save(self) -> None:
        self._setting.mark_changed()
        await self._setting.save()
