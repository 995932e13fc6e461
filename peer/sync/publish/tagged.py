"""Keeps the content of the versions that were tagged on this device, while no replica has it.

Such a version is *pinned*: its offer outlasts the share's working copies, and the history store never evicts its
snapshots. Only the user's own tags pin a version, so the tags of other members cannot fill its disk. A withdrawal
removes the offer, and with it the pin.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from typing import Final

from cluster.api import types as t
from cluster.client.errors import TrackerError
from peer.download.downloads import Downloads
from peer.errors import translated_errors
from peer.home.records import GroupKey
from peer.manifest import Manifest
from peer.paths import temporary_name
from peer.sharing.offer_table import OfferedManifest
from peer.sharing.offers import Offers
from peer.storage.history import Missed
from peer.storage.store import Store
from peer.sync.publish.capture import Capturer
from peer.sync.publish.progress import with_progress
from peer.sync.state.copies import WorkingCopies
from peer.tracker.agent import TrackerAgent
from state_machine.schema.names import is_key_user
from trimaran.errors import NoSpaceError, TrimaranError, UnfinishedError
from trimaran.formatting import add_replica_command, format_size
from trimaran.reports import OnProgress
from trimaran.system.entries import remove_tree
from trimaran.tasks import finish_in_thread

log = logging.getLogger("trimaran.peer.history")

# After a request that failed, a pin stays for this many checks, because the trackers may still apply the request.
GRACE_CHECKS: Final = 10

type _Key = tuple[GroupKey, int, str]  # The group, the share id and the manifest id.


@dataclass(eq=False)
class TaggedVersions:
    """Use only from the event loop."""

    _agent: TrackerAgent
    _store: Store
    _offers: Offers
    _downloads: Downloads
    _copies: WorkingCopies
    _capturer: Capturer

    def __post_init__(self) -> None:
        self._users: Counter[_Key] = Counter()  # The open `keep` blocks.
        # A response to a request that was sent before this monotonic time does not end a pin.
        self._held_until: dict[_Key, float] = {}

    @asynccontextmanager
    async def keep(self, version: t.FileView, on_progress: OnProgress) -> AsyncIterator[None]:
        """Hold all of a version durably, unless a replica has it. Set the tag inside the block.

        Raises `TrimaranError` if there is no space for the content, or no online device has it. A device with an
        access key holds nothing, because the trackers do not count on it.
        """
        with translated_errors():
            await self._agent.ensure_token(version.group)
            listed = await self._listed_versions(version)
        replicated = any(one.manifest_id == version.manifest_id and _is_replicated(one) for one in listed)
        if replicated or is_key_user(self._agent.user):
            yield
            return
        group = self._agent.credentials.require_group(version.group)
        key = group, version.share_id, version.manifest_id
        self._users[key] += 1
        grace_seconds = 0.0
        try:
            await self._hold(group, version, on_progress)
            grace_seconds = GRACE_CHECKS * self._agent.timings.rescan_seconds
            yield
            grace_seconds = 0.0
        finally:
            self._users -= Counter([key])
            self._held_until[key] = max(self._held_until.get(key, 0), time.monotonic() + grace_seconds)

    async def _hold(self, group: GroupKey, version: t.FileView, on_progress: OnProgress) -> None:
        """Pin a version, and take snapshots of its files. After a failure, `run` ends the pin unless it has a tag."""
        try:
            manifest = await self._downloads.fetch_manifest(version, self._agent.timings.restore_wait_seconds)
            await self._offers.withdrawn_content(group, version.share_id)
            await self._offers.offer(group, version, manifest)
            await self._offers.set_pinned(group, version, is_pinned=True)
            missed = await self._capture(group, version, manifest, on_progress)
            if missed.unreadable:
                await self._download(group, version, {row.content for row in missed.unreadable}, on_progress)
                missed = await self._capture(group, version, manifest, on_progress)
            if missed.unreadable or not self._offers.lists_version(group, *_ids(version)):
                raise UnfinishedError("a file has changed, or it was withdrawn", code="missing-pieces")
        except UnfinishedError as error:
            if error.code == "content-gone":  # Trying again cannot help.
                error.message = f"{_label(version)} was not tagged. {error.message}"
                raise
            raise UnfinishedError(
                f"{_label(version)} was not tagged, because this device cannot get all of its content: {error.message.rstrip('.')}.",
                code=error.code,
                hint=f"Try again when a device that has version {version.version} is online.",
            ) from error
        except OSError as error:
            raise _no_space(version, error.strerror or "a disk error") from error
        await self._offers.refresh(group, version.share_id, is_thorough=True)
        await self._offers.flush()

    async def _capture(
        self,
        group: GroupKey,
        version: t.FileView,
        manifest: Manifest,
        on_progress: OnProgress,
        only: set[bytes] | None = None,
    ) -> Missed:
        copies = self._copies.for_share(group, version.share_id)
        top = next((live.copy.top for live in copies), version.name)
        missed = await self._capturer.capture_version(group, version, manifest, top, on_progress, only)
        if missed.no_room:
            size = format_size(sum(row.size_bytes for row in missed.no_room))
            raise _no_space(version, f"the disk of its home has no space for {size}")
        return missed

    async def _download(
        self, group: GroupKey, version: t.FileView, file_hashes: set[bytes], on_progress: OnProgress
    ) -> None:
        """Fetch files into a staging folder, and move each into the history store when it is complete."""
        staging_path = self._store.home.restored / temporary_name()
        await asyncio.to_thread(staging_path.parent.mkdir, exist_ok=True)
        try:
            async with self._downloads.open(group, version, staging_path, account="sync") as download:
                download.missing_pieces_seconds = self._agent.timings.restore_wait_seconds
                download.give_up_seconds = self._agent.timings.restore_wait_seconds
                manifest = await download.fetch_manifest()

                async def place(complete: set[bytes]) -> None:
                    if complete:
                        await self._capture(group, version, manifest, lambda _: None, complete)
                    for file_hash in complete:
                        await asyncio.to_thread((staging_path / file_hash.hex()).unlink, missing_ok=True)

                async def fetch() -> None:
                    await place(await download.fetch_files(await asyncio.to_thread(wanted_files), place))

                def wanted_files() -> dict[int, bytes]:
                    numbers = {file.file_hash: number for number, file in enumerate(manifest.files)}
                    return {numbers[file_hash]: file_hash for file_hash in file_hashes}

                await with_progress(fetch(), lambda _: download.progress(), on_progress)
        finally:
            self._store.stagings.pop(staging_path.as_posix(), None)
            await finish_in_thread(remove_tree, staging_path)

    async def _listed_versions(self, version: t.FileView) -> list[t.FileView]:
        """Ask the trackers for the versions of a share, with their copies. Raises `TrackerError`."""
        request = t.ListVersions(version.group, version.name, file_id=version.share_id, copies=True)
        return (await self._agent.client.send(request)).versions

    async def run(self) -> None:
        """Keep the pins in step with the tags and the replicas, until cancelled."""
        while True:
            await asyncio.sleep(self._agent.timings.rescan_seconds)
            shares: dict[tuple[GroupKey, int], list[OfferedManifest]] = {}
            for offer in self._offers.listed():
                view = self._agent.views.get(offer.group)
                if view.is_loaded and (
                    offer.is_pinned or self._may_resume(offer, view.shares.get(offer.share_id))
                ):
                    shares.setdefault((offer.group, offer.share_id), []).append(offer)
            for offers in shares.values():
                with suppress(TrackerError, OSError):
                    await self._check(offers)

    def _may_resume(self, offer: OfferedManifest, head: t.FileView | None) -> bool:
        """Whether this device has all of a version that its user has tagged, and so can take over from a replica."""
        if head is None or not offer.is_whole or is_key_user(self._agent.user):
            return False
        own = {number for tag, number in head.tags.items() if head.tagged_by[tag] == self._agent.user}
        return any(version.version in own for version in offer.versions)

    async def _check(self, offers: list[OfferedManifest]) -> None:
        """End or resume the pins of one share. Raises `TrackerError` and `OSError`."""
        asked_at = time.monotonic()
        listed = await self._agent.fail_fast(self._listed_versions(offers[0].newest))
        tagged = set(listed[-1].tags.values())
        for offer in offers:
            key = offer.group, offer.share_id, offer.manifest_id
            same = [version for version in listed if version.manifest_id == offer.manifest_id]
            # If the trackers do not list the version, the offer's state is about to change.
            if not same or key in self._users or self._held_until.get(key, 0) >= asked_at:
                continue
            is_replicated = any(map(_is_replicated, same))
            if not offer.is_pinned:
                if not is_replicated and self._may_resume(offer, listed[-1]):
                    log.info("%s is kept for a tag, because no replica has it", _label(offer.newest))
                    try:
                        await self._hold(offer.group, offer.newest, lambda _: None)
                    except TrimaranError as error:  # The next check tries again.
                        await self._unpin(offer, f"that has failed ({error.code})")
            elif is_replicated:
                await self._unpin(offer, "a replica has it")
            elif not any(version.version in tagged for version in same):
                await self._unpin(offer, "it has no tag")

    async def _unpin(self, offer: OfferedManifest, reason: str) -> None:
        """Make a version's snapshots ordinary entries of the history store, which it may evict."""
        log.info("%s is no longer kept for a tag, because %s", _label(offer.newest), reason)
        self._held_until.pop((offer.group, offer.share_id, offer.manifest_id), None)
        await self._offers.set_pinned(offer.group, offer.newest, is_pinned=False)

    async def forget(self, is_lost: Callable[[GroupKey], bool]) -> int:
        """End the pins in the groups that the user has left, and return how many. Raises `OSError`."""
        offers = [offer for offer in self._offers.pinned() if is_lost(offer.group)]
        for offer in offers:
            await self._unpin(offer, "the user has left the group")
            await self._copies.release(offer.group, offer.share_id)
        return len(offers)


def _is_replicated(version: t.FileView) -> bool:
    return version.copies is not None and version.copies.replicas > 0


def _ids(version: t.FileView) -> tuple[int, str, int]:
    return version.share_id, version.manifest_id, version.version_id


def _label(version: t.FileView) -> str:
    return f"{version.group}/{version.name}@{version.version}"


def _no_space(version: t.FileView, reason: str) -> NoSpaceError:
    return NoSpaceError(
        f"{_label(version)} was not tagged, because no replica has it, and this device cannot keep it: {reason}.",
        code="no-space",
        hint=f"Free some space, or add a replica on another device: {add_replica_command(version.group)}",
    )
