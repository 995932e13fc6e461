"""What the trackers say of a group, applied to the catalog: removed and renamed files, unlisted versions, lost rights.

The engine calls it for the events of `TrackerEvents`. Serving stops at once; saving follows in the background. A peer that
was off finds out the same from the list of the files, and from the announcements that the trackers drop.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Collection, Coroutine
from contextlib import suppress
from typing import Any

from cluster.api import types as t
from cluster.client.errors import TrackerError
from peer.home.records import Copy, ShareKey
from peer.sharing.catalog import SharingContext, version_of
from peer.sharing.choices import SavedChoices
from peer.storage.index import Listing
from trimaran.hints import command_line

log = logging.getLogger("trimaran.peer.sharing")

TAKEN_OFF = "it was taken off the group"


class GroupChanges:
    """`on_renamed(group, old name, new name)` is called when the catalog has the new name."""

    def __init__(self, context: SharingContext, on_renamed: Callable[[str, str, str], None]) -> None:
        self._context = context
        self._catalog = context.catalog
        self._on_renamed = on_renamed
        self._in_order = asyncio.Lock()
        self._to_ask: set[tuple[str, str]] = set()  # files whose history is being asked for

    def _later(self, work: Coroutine[Any, Any, None]) -> None:
        async def in_order() -> None:
            try:
                async with self._in_order:
                    await work
            except OSError as error:
                log.warning("a change in a group was not saved: %s", error.strerror or error)
            finally:
                work.close()

        self._context.run_in_background(in_order())

    async def settled(self) -> None:
        """Wait until all changes so far are applied."""
        await asyncio.sleep(0)
        async with self._in_order:
            pass

    def _copies(self, group: str) -> list[Copy]:
        """Return the copies of the group that has this name now."""
        is_earlier = self._context.agent.credentials.is_earlier_group
        return [
            copy
            for copy in self._catalog.copies.values()
            if copy.group.name == group and not is_earlier(*copy.group)
        ]

    # --- groups ---------------------------------------------------------------------------------

    def group_lost(self, group: str, reason: str) -> None:
        self._catalog.lost_groups[group] = f"{reason}; to remove its rows: {command_line('unshare', group)}"
        self._catalog.show_group(group)

    def group_regained(self, group: str) -> None:
        self._catalog.lost_groups.pop(group, None)
        self._catalog.show_group(group, tries_again=True)

    # --- files ----------------------------------------------------------------------------------

    def files_listed(self, group: str, listed: t.FilesAnswer) -> None:
        by_name = {file.name: file for file in listed.files}
        by_id = {file.file_id: file for file in listed.files if file.file_id}  # File links have no ids.
        copies = self._copies(group)
        for copy in copies:
            if copy.file_id not in by_id and copy.is_before(listed.revision):
                self._remove(copy)
        renamed = [copy for copy in copies if copy.file_id in by_id and by_id[copy.file_id].name != copy.name]
        for copy in copies:
            if copy not in renamed and copy.name in by_name:
                self._compare(copy, by_name[copy.name])
        # By way of names that no file can have, because files may have swapped their names.
        moves = {
            (copy.group, copy.name, by_id[copy.file_id or 0].name) for copy in renamed if not copy.is_removed
        }
        for key, name, _ in moves:
            self._later(self._catalog.move(key, name, f"/{name}"))
        for key, name, new_name in moves:
            self._later(self._catalog.move(key, f"/{name}", new_name))
            self._renamed(group, name, new_name)

    def file_published(self, file: t.FileView) -> None:
        for copy in self._catalog.find(file.group, file.name):
            self._compare(copy, file)

    def _compare(self, copy: Copy, file: t.FileView) -> None:
        """Any member can publish the name and the hash of a removed file. That brings its bytes back only if they had
        come from this member."""
        if copy.file_id == file.file_id and not copy.is_removed:
            return
        if copy.is_before(file.file_id):
            self._remove(copy)
        if not copy.is_removed or copy.version is None or copy.kept is not None:
            return
        came_from = self._context.signed_in_as if copy.is_source else copy.version.shared_by
        if (copy.version.manifest_id, came_from) == (file.manifest_id, file.shared_by):
            self._later(self._bring_back(copy, file))

    async def _bring_back(self, copy: Copy, file: t.FileView) -> None:
        manifest = await asyncio.to_thread(self._context.store.manifest, file.manifest_id)
        if manifest is not None and copy.is_removed and copy.id in self._catalog.copies:
            copy.is_removed, copy.file_id, copy.version = False, file.file_id, version_of(file)
            await self._catalog.save(copy)
            await self._catalog.list_again(copy.group, copy.name, manifest)
            await self._catalog.offer(copy.group, copy.name, manifest)

    def file_removed(self, group: str, name: str) -> None:
        for copy in self._catalog.find(group, name):
            self._remove(copy)

    def _remove(self, copy: Copy) -> None:
        if copy.is_removed:
            return
        copy.is_removed, offers = True, self._catalog.offers(copy.group, copy.name)
        for offer in offers:
            self._catalog.refuse(offer.key, TAKEN_OFF)

        async def save() -> None:
            await self._catalog.end_offers(offers)
            async with self._catalog.lock(copy.id):
                if copy.is_removed and copy.id in self._catalog.copies:
                    await asyncio.to_thread(self._context.store.index.unlist_copy, copy, Listing.UNLISTED)

        self._later(save())

    def file_renamed(self, file: t.FileView, old_name: str) -> None:
        copies = self._catalog.find(file.group, old_name)
        for group in {copy.group for copy in copies if copy.file_id == file.file_id and not copy.is_removed}:
            self._later(self._catalog.move(group, old_name, file.name))
        self._renamed(file.group, old_name, file.name)

    def _renamed(self, group: str, name: str, new_name: str) -> None:
        self._later(asyncio.to_thread(SavedChoices(self._context.database, group).rename, name, new_name))
        self._on_renamed(group, name, new_name)

    # --- versions -------------------------------------------------------------------------------

    def versions_unlisted(self, group: str, name: str, manifest_ids: Collection[str]) -> None:
        for manifest_id in manifest_ids:
            self._catalog.refuse(ShareKey(group, name, manifest_id), "this version has left the history")
        for key in {copy.group for copy in self._catalog.find(group, name)}:
            self._later(self._catalog.unlist(key, name, manifest_ids))

    def share_rejected(self, key: ShareKey, reason: str) -> None:
        """The trackers have dropped an announcement. Their history says whether that is for good."""
        self._catalog.refuse(key, reason)
        if key[:2] not in self._to_ask:
            self._to_ask.add(key[:2])
            self._context.run_in_background(self._ask_for_history(key.group, key.name))

    async def _ask_for_history(self, group: str, name: str) -> None:
        await asyncio.sleep(0)  # for the other versions of the same announcement
        self._to_ask.discard((group, name))
        refused = {key.manifest_id for key in self._catalog.refusals if key[:2] == (group, name)}
        with suppress(TrackerError):  # a removal or a new name shows in the list of the files
            listed = (await self._context.client.list_versions(group, name)).versions
            self.versions_unlisted(group, name, refused - {version.manifest_id for version in listed})
