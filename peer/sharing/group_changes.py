"""What the trackers say of a group, applied to the catalog: removed and renamed files, unlisted versions, lost rights.

The engine calls it for the events of `TrackerEvents`. Serving stops at once; saving follows in the background. A peer that
was offline finds out the same from the list of the files, and by comparing its offers with their histories.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Collection, Coroutine, Mapping
from typing import Any, Final

from cluster.api import types as t
from cluster.api.network.backoff import backoff_seconds
from cluster.client.errors import TrackerError
from peer.errors import is_outage, is_rejection
from peer.home.records import Copy, ShareKey
from peer.sharing.catalog import SharingContext, version_of
from peer.sharing.choices import SavedChoices
from peer.storage.index import Listing
from trimaran.hints import command_line

log = logging.getLogger("trimaran.peer.sharing")

TAKEN_OFF = "it was deleted from the group"
HISTORY_REQUESTS_MAX: Final = 8  # at the same time
RETRY_SECONDS: Final = 0.5
RETRY_SECONDS_MAX: Final = 10.0

Publications = Mapping[str, frozenset[str]]  # `Offer.publications` by manifest id

_random = random.Random()  # noqa: S311 - jitter


class GroupChanges:
    """`on_renamed(group, old name, new name)` is called when the catalog has the new name.

    `on_unlisted(group, name, manifest ids)` is called for a withdrawal whose event was missed. It must call
    `versions_unlisted`.
    """

    def __init__(
        self,
        context: SharingContext,
        on_renamed: Callable[[str, str, str], None],
        on_unlisted: Callable[[str, str, Collection[str]], None],
    ) -> None:
        self._context = context
        self._catalog = context.catalog
        self._on_renamed = on_renamed
        self._on_unlisted = on_unlisted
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
        is_earlier = self._context.agent.credentials.is_former_group
        return [
            copy
            for copy in self._catalog.copies.values()
            if copy.group.name == group and not is_earlier(*copy.group)
        ]

    # --- groups ---------------------------------------------------------------------------------

    def group_lost(self, group: str, reason: str) -> None:
        self._catalog.lost_groups[group] = (
            f"{reason}; to remove it from the list: {command_line('unshare', group)}"
        )
        self._catalog.show_group(group)

    def group_regained(self, group: str) -> None:
        self._catalog.lost_groups.pop(group, None)
        self._catalog.show_group(group, tries_again=True)

    # --- files ----------------------------------------------------------------------------------

    def files_listed(self, group: str, listed: t.FilesResponse) -> None:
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
        self._later(self._add_publications(file.group, file.name, file.manifest_id, {file.shared_at}))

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
            await self._catalog.offer(copy.group, copy.name, manifest, file.shared_at)

    def file_removed(self, group: str, name: str) -> None:
        for copy in self._catalog.find(group, name):
            self._remove(copy)

    def _remove(self, copy: Copy) -> None:
        if copy.is_removed:
            return
        copy.is_removed, offers = True, self._catalog.offers(copy.group, copy.name)
        for offer in offers:
            self._catalog.reject(offer.key, TAKEN_OFF)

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
            self._catalog.reject(
                ShareKey(group, name, manifest_id), "this version was removed from the history"
            )
        for key in {copy.group for copy in self._catalog.find(group, name)}:
            self._later(self._catalog.unlist(key, name, manifest_ids))

    def share_rejected(self, key: ShareKey, reason: str) -> None:
        """The trackers have dropped an announcement. Their history says whether that is permanent."""
        self._catalog.reject(key, reason)

        async def check() -> None:
            await asyncio.sleep(0)  # for the other versions of the same announcement
            self._to_ask.discard(key[:2])
            known = self._known_publications(key.group, key.name)
            await self._check_history(key.group, key.name, known, on_outage=lambda: None)

        if key[:2] not in self._to_ask:
            self._to_ask.add(key[:2])
            self._context.run_in_background(check())

    def check_offers(self, group: str, listed: t.FilesResponse) -> None:
        """Find the offers that were withdrawn while this peer missed events. Call this after `files_listed`.

        Until that is done, or no tracker responds, the group's content is neither served nor reused. It costs one request
        for each file of which this peer offers a version other than the current one.
        """
        done = asyncio.Event()
        doubted: dict[str, Publications] = {}  # by name

        async def collect() -> None:
            for file in listed.files:
                known = self._known_publications(group, file.name)
                if any(
                    key != file.manifest_id or file.shared_at not in times for key, times in known.items()
                ):
                    doubted[file.name] = known

        async def work() -> None:
            while doubted:
                await self._check_history(group, *doubted.popitem(), on_outage=done.set)

        async def check() -> None:
            await self.settled()
            await asyncio.gather(*(work() for _ in range(HISTORY_REQUESTS_MAX)))
            await self.settled()

        # This runs after the renames that the list implies, and before a later event can add a publication.
        self._later(collect())
        self._context.authorizer.hold_until(group, done)
        self._context.run_in_background(check()).add_done_callback(lambda _: done.set())

    async def _check_history(
        self, group: str, name: str, known: Publications, *, on_outage: Callable[[], None]
    ) -> None:
        """End the offers of a file whose known publications have all left its history."""
        history = await self._fetch_history(group, name, on_outage)
        if history is None:
            return
        withdrawn = set()
        for manifest_id, times in known.items():
            listed = {version.shared_at for version in history if version.manifest_id == manifest_id}
            if not listed & times:
                withdrawn.add(manifest_id)
            elif listed - times:
                self._later(self._add_publications(group, name, manifest_id, listed))
        if withdrawn:
            self._on_unlisted(group, name, withdrawn)

    async def _fetch_history(
        self, group: str, name: str, on_outage: Callable[[], None]
    ) -> list[t.FileView] | None:
        """Retry until a tracker responds. Return None if the file or the membership is gone, which other events report."""
        failures = 0
        while True:
            try:
                return (await self._context.client.list_versions(group, name)).versions
            except TrackerError as error:
                if is_outage(error):
                    on_outage()
                elif is_rejection(error):
                    return None
            failures += 1
            await asyncio.sleep(backoff_seconds(failures, RETRY_SECONDS, RETRY_SECONDS_MAX, _random))

    def _known_publications(self, group: str, name: str) -> Publications:
        """Return the publications of this peer's offers of a file, in the group that has this name now."""
        is_earlier = self._context.agent.credentials.is_former_group
        keys = {copy.group for copy in self._catalog.find(group, name) if not is_earlier(*copy.group)}
        return {
            offer.manifest_id: offer.publications for key in keys for offer in self._catalog.offers(key, name)
        }

    async def _add_publications(self, group: str, name: str, manifest_id: str, times: set[str]) -> None:
        for key in {copy.group for copy in self._catalog.find(group, name)}:
            await self._catalog.add_publications(key, name, manifest_id, times)
