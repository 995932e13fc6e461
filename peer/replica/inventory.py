"""The inventory of one replica: which versions it stores, which it serves, and when they may be deleted.

A share's data is deleted automatically only on positive evidence: the trackers have granted a release, an
admin has purged the share, or a deleted share's 30-day retention period is over by both the trackers' clock
and this device's. It is not enough that the trackers do not know a share or version, because they may have
been restored from an old snapshot. Such data is kept and reported to the user, until it has
been published and replicated again or the user purges it.
"""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from pathlib import Path

import msgspec

from cluster.api import types as t
from peer.download.space import DiskSpace
from peer.home.records import GroupKey
from peer.manifest import Manifest, Page
from peer.paths import fold_case
from peer.replica import plain_files
from peer.replica.directory import PlainFiles, ShareRecord
from peer.replica.objects import ObjectStore, StoredShare
from peer.replica.rules import LocalShareState, StoredVersion
from peer.sharing.offers import Offers
from peer.storage.rows import ContentLocation, FileStatus
from peer.storage.store import Store
from peer.storage.trash import Trash
from peer.tracker.agent import TrackerAgent
from peer.version_fates import (
    has_restore_since,
    has_withdrawal_since,
    is_ahead_of,
    is_missing_after_restore,
    is_orphaned,
    may_be_forgotten,
    may_reuse_replicated,
    may_reuse_retired,
)
from state_machine.limits import REMOVED_RETENTION_MS
from trimaran.errors import NoSpaceError
from trimaran.structs import convert_struct
from trimaran.tasks import KeyedLocks, assert_on_event_loop, finish_even_if_cancelled, finish_in_thread


class ReplicaConfig(msgspec.Struct, kw_only=True):
    """What `replica add` configured. It is saved in the home by field name."""

    group: GroupKey
    folder: str
    quota_bytes: int  # 0 is unlimited.
    # Whether the user has removed the replica. It then still serves its files, but no longer changes them.
    is_removed: bool = False


@dataclass(eq=False)
class Inventory:
    """Tracks the shares that a replica stores, and applies the trackers' decisions to its directory.

    `on_change(name)` asks the replica to reconcile a share. Methods that change the disk raise `OSError`. Use
    only from the event loop, except for the methods of `ObjectSource`, which any thread may call.
    """

    _agent: TrackerAgent
    _store: Store
    _trash: Trash
    _offers: Offers
    _space: DiskSpace
    _config: ReplicaConfig
    on_change: Callable[[str], None]

    def __post_init__(self) -> None:
        self.group = self._config.group
        self.folder = Path(self._config.folder)
        self.quota_bytes = self._config.quota_bytes
        self.objects = ObjectStore(self.folder, self.group, self._store, self._trash)
        self.shares: dict[int, StoredShare] = {}  # By share id. Empty unless `is_open`.
        self.is_open = False  # The directory is mounted, and belongs to this replica.
        self.is_reconciling = False  # The last round succeeded, so withdrawals are applied promptly.
        self.suspects: set[str] = set()  # The paths of objects that failed a read.
        self.has_suspects = asyncio.Event()
        # By share id: the monotonic time since which the trackers have continuously confirmed that enough
        # other replicas store the share.
        self.over_replicated_since: dict[int, float] = {}
        # The ids of the orphaned shares whose versions are all listed and replicated under another share id.
        self.republished: set[int] = set()
        # The share that owns each top-level entry of the directory, by case-folded name.
        self._plain_names: dict[str, StoredShare] = {}
        self._plain_files_lock = KeyedLocks()  # By share id.
        self._disk_lock = asyncio.Lock()
        self._loop = asyncio.get_running_loop()

    async def on_disk[T](self, work: Callable[..., T], *arguments: object) -> T:
        """Run `work(*arguments)` in a thread, serialized with all other changes to the directory.

        Once it has started, the work finishes even if the caller is cancelled.
        """
        async with self._disk_lock:
            return await finish_in_thread(work, *arguments)

    async def open(self) -> None:
        """Load the directory, and begin to serve it. The caller announces its shares."""
        shares = await self.on_disk(self.objects.load)
        self.shares = {share.id: share for share in shares}
        self._plain_names = {
            fold_case(share.record.plain.name): share for share in shares if share.record.plain.name
        }
        self.is_open = True
        self._store.replicas[self.group] = self

    async def close(self) -> None:
        """Stop serving the directory."""
        shares, self.shares, self.is_open = self.shares, {}, False
        await self.announce(shares)

    async def announce(self, share_ids: Iterable[int]) -> None:
        """Tell the trackers and other peers that the stored content of these shares has changed."""
        for share_id in list(share_ids):
            await self._offers.refresh(self.group, share_id, is_thorough=True)

    def share_bytes(self) -> int:
        """Return the disk space of all shares. Any thread may call this."""
        shares = list(self.shares.values())
        return sum(
            share.object_bytes + share.directory.manifest_bytes + share.record.plain.size_bytes
            for share in shares
        )

    def require_disk_space(self, needed_bytes: int) -> None:
        """Check that `needed_bytes` leave the disk's reserve free. Blocks. Raises NoSpaceError."""
        self._space.require(self.group, self.folder, needed_bytes, is_automatic=True)

    def require_quota(self, needed_bytes: int) -> None:
        """Check that `needed_bytes` fit into the quota, evicting trash if necessary. Blocks. Raises NoSpaceError."""
        if self.quota_bytes:
            self._space.require_quota(
                self.group, self.folder, self.quota_bytes, self.share_bytes() + needed_bytes
            )

    # --- Serving (ObjectSource) ---

    def locate(
        self, file_hashes: Iterable[bytes], *, for_reading: bool
    ) -> Iterator[tuple[bytes, ContentLocation]]:
        """Yield the hash and location of each stored object, for the shares that the group lists.

        With `for_reading`, the caller intends to read the objects, so a share with a pending withdrawal is
        left out. Without it, the caller only wants to know what is stored.
        """
        heads = self._agent.views.get(self.group).shares
        for file_hash in file_hashes:
            for share in self.objects.holders.get(file_hash, ()):
                head, signature = heads.get(share.id), share.objects.get(file_hash)
                if head is None or signature is None or self.shares.get(share.id) is not share:
                    continue
                # Until a withdrawal is applied, any object of the share may be withdrawn content. That
                # normally takes a moment, during which the versions still count as stored.
                is_settled = not has_withdrawal_since(head, share.record.withdrawn_revision)
                if is_settled or (self.is_reconciling and not for_reading):
                    path = share.directory.object_path(file_hash)
                    location = ContentLocation(
                        None, path, FileStatus.UNCHANGED, signature.size_bytes, share_id=share.id
                    )
                    if file_hash in share.record.damaged:  # It may have been truncated.
                        location = ContentLocation(None, path, FileStatus.CHANGED, None, share_id=share.id)
                    yield file_hash, location

    def keeps(self, file_hash: bytes) -> bool:
        shares = self.objects.holders.get(file_hash, ())
        return not self._config.is_removed and any(share.record.released_at is None for share in shares)

    def file_hashes(self) -> Iterable[bytes]:
        return list(self.objects.holders)

    def candidates(self, page: Page) -> Iterable[bytes]:
        return {file.file_hash for file in page.entries.files}

    def mark_suspect(self, path: str) -> None:
        """Ask the scrubber to verify a file that failed a read. Paths outside this replica are ignored."""
        if path.startswith(f"{self.folder}/"):
            self._loop.call_soon_threadsafe(self._add_suspect, path)

    def _add_suspect(self, path: str) -> None:
        assert_on_event_loop()
        self.suspects.add(path)
        self.has_suspects.set()

    # --- Adding versions ---

    async def add_version(
        self, listed: t.FileView, manifest: Manifest, head: t.FileView, response: t.AssignmentsResponse
    ) -> StoredShare:
        """Record a version and save its manifest, and return its share, which is created if necessary.

        Call this before adding the version's objects, so that every object belongs to a recorded version.
        """
        if (share := self.shares.get(listed.share_id)) is None:
            record = ShareRecord(
                share_id=listed.share_id,
                name=listed.name,
                withdrawn_revision=head.withdrawn_revision,
                scrubbed_at=time.time(),
            )
            share = self.shares[listed.share_id] = StoredShare(self.folder, record)
        await self.on_disk(share.directory.save_manifest, manifest)
        _record_version(share.record, listed, response.era, response.revision)
        await self.on_disk(share.save)
        if may_reuse_retired(listed, head, share.record.retired_authors):
            await self.on_disk(self.objects.recover_from_trash, share, manifest)
        return share

    async def complete_version(self, share: StoredShare, listed: t.FileView, manifest: Manifest) -> None:
        """Mark a downloaded version as whole and offer it. Update the plain files if it is the newest."""

        async def record_and_offer() -> None:
            await self.on_disk(self.objects.update_completeness, share, manifest.id)
            await self.on_disk(share.save)
            await self._offers.offer(self.group, listed, manifest)

        # Until the version is marked as whole, `_update_plain_files` would show the previous one again.
        async with self._plain_files_lock(share.id):
            newer = (version for version in share.record.versions if version.version_id > listed.version_id)
            if not any(version.was_whole and not version.is_orphaned for version in newer):
                # The plain files come first, so that they exist when `share --wait` returns.
                await self._show(share, manifest)
            # A whole version gets no further download, so nothing else would tell the trackers about it.
            await finish_even_if_cancelled(record_and_offer())

    def record_reverts(
        self, share: StoredShare, history: Sequence[t.FileView], era: int, revision: int
    ) -> None:
        """Record the versions in `history` that reuse the manifest of a stored version, as a revert does.

        The new version inherits the stored content. This changes only the record in memory.
        """
        record = share.record
        listed_ids = {listed.version_id for listed in history}
        originals = {
            version.manifest_id: version
            for version in record.versions
            if may_reuse_replicated(version, is_listed=version.version_id in listed_ids)
        }
        for listed in history:
            if (original := originals.get(listed.manifest_id)) is not None:
                version = _record_version(record, listed, era, revision)
                if version is not original:
                    version.is_whole, version.was_whole = original.is_whole, original.was_whole
                    version.is_intermediate = False

    # --- Shares that the group lists ---

    async def reconcile(
        self, share: StoredShare, assignment: t.AssignmentView, response: t.AssignmentsResponse
    ) -> LocalShareState:
        """Update a stored share, its plain files and its offers to match the trackers' history.

        Versions that the trackers do not list are either marked as orphaned or retired.
        """
        record, head = share.record, assignment.versions[-1]
        if record.withdrawn_revision != head.withdrawn_revision:
            self._agent.views.apply(self.group, head)
            await self._offers.withdrawals.wait(self.group, [share.id])
        record_before = msgspec.json.encode(record)
        record.name, record.is_orphaned, record.removed_at = assignment.name, False, None
        record.tags = head.tags
        if assignment.first is not None:  # Restored trackers may have lost the release.
            record.released_at = None
        listed_keys = {(listed.version_id, listed.manifest_id) for listed in assignment.versions}

        def is_listed(version: StoredVersion) -> bool:
            return (version.version_id, version.manifest_id) in listed_keys

        for version in record.versions:
            version.is_orphaned = not is_listed(version) and is_orphaned(version, head, response)
        self.record_reverts(share, assignment.versions, response.era, response.revision)
        for version in filter(is_listed, record.versions):
            if version.is_intermediate is None and version.number != head.version:
                version.is_intermediate = version.number in assignment.intermediate
        # An orphaned version whose manifest was published again is redundant, so it is retired too. The
        # listed version keeps all of its objects.
        listed_manifests = {listed.manifest_id for listed in assignment.versions}
        ended = [
            version
            for version in record.versions
            if not is_listed(version) and (not version.is_orphaned or version.manifest_id in listed_manifests)
        ]
        has_withdrawal = has_withdrawal_since(head, record.withdrawn_revision)
        if ended:
            await self._end_versions(share, ended)
        if has_withdrawal and self.objects.withdrawn_from(share).is_enforced:
            await self._erase_blocked_objects(share)
        if self._offers.withdrawals.has_loaded(self.group, head):
            record.withdrawn_revision = head.withdrawn_revision
        if msgspec.json.encode(record) != record_before:
            await self.on_disk(share.save)
        await self._update_plain_files(share)
        await self._offer(share, assignment.versions)
        if ended or has_withdrawal:
            await self.announce([share.id])
        versions = [version for version in record.versions if is_listed(version)]
        return LocalShareState(
            exists=True,
            whole={version.manifest_id for version in versions if version.is_whole},
            was_whole={version.manifest_id for version in versions if version.was_whole},
            is_released=record.released_at is not None,
            has_orphans=bool(record.orphaned_versions()),
        )

    async def _end_versions(self, share: StoredShare, ended: Sequence[StoredVersion]) -> None:
        """Retire versions: move the objects that only they use to the trash, and delete unused manifests."""
        record = share.record
        record.retired_authors.update(version.shared_by for version in ended)
        await self.on_disk(self.objects.retire, share, ended, max(self._clocks()))
        record.versions = [version for version in record.versions if version not in ended]

        def delete_manifests() -> None:
            # Save the record first, so that after a crash it cannot refer to a deleted manifest.
            share.save()
            needed = {version.manifest_id for version in record.versions}
            share.directory.delete_manifests({version.manifest_id for version in ended} - needed)

        await self.on_disk(delete_manifests)

    async def _erase_blocked_objects(self, share: StoredShare) -> None:
        """Delete the objects that listed versions have lost to a withdrawal, and find out which versions are whole."""
        blocked = await self.on_disk(self.objects.blocked_objects, share)
        if blocked:
            await self._hide(share)  # A plain file is a hard link, which would keep the content.
        await self.on_disk(self.objects.erase, share, blocked)

    async def _offer(self, share: StoredShare, history: Sequence[t.FileView]) -> None:
        """Offer the stored versions that are not offered yet, as after a revert or adopting a directory."""
        offered_ids = {offered.version_id for offered in self._offers.offered_versions(self.group, share.id)}
        for listed in history:
            if listed.version_id in offered_ids:
                continue
            if not any(version.is_same(listed) for version in share.record.versions):
                continue
            manifest = await asyncio.to_thread(self.objects.manifest, share, listed.manifest_id)
            if manifest is not None:
                await asyncio.to_thread(self._store.home.touch_manifest, manifest)
                await self._offers.offer(self.group, listed, manifest)

    # --- Plain files ---

    async def _update_plain_files(self, share: StoredShare) -> None:
        """Show the newest listed version that has arrived. A damaged one stays as it is until it is repaired."""
        record = share.record
        if record.released_at is not None or record.plain.name not in ("", record.name):
            await self._hide(share)
        async with self._plain_files_lock(share.id):
            arrived = [
                version for version in record.versions if version.was_whole and not version.is_orphaned
            ]
            if arrived and arrived[-1].is_whole and arrived[-1].manifest_id != record.plain.manifest_id:
                manifest = await asyncio.to_thread(self.objects.manifest, share, arrived[-1].manifest_id)
                if manifest is not None:
                    await self._show(share, manifest)

    async def _show(self, share: StoredShare, manifest: Manifest) -> None:
        """Make a share's plain files match a version.

        This does nothing if the share is released, the version is incomplete, or the share's name is unsafe
        or is taken by another share or by a file of the user.
        """
        record = share.record
        if record.released_at is not None or not plain_files.is_safe_name(record.name):
            return
        if not record.plain.name:
            is_foreign = await asyncio.to_thread(os.path.lexists, self.folder / record.name)
            if is_foreign or self._plain_names.setdefault(fold_case(record.name), share) is not share:
                return
            # The name is saved first. After a crash, an entry without an owner would be taken for the user's.
            record.plain.name = record.name
            await self.on_disk(share.save)

        def show() -> None:
            # Without a name, which `_hide` may have cleared meanwhile, the paths would be outside the share.
            if record.plain.name and not self.objects.missing_files(share, manifest):
                record.plain.manifest_id = ""
                record.plain = plain_files.materialize(
                    self.objects, share, manifest, max(self._clocks()), self._has_space
                )
                share.save()

        await self.on_disk(show)

    def _has_space(self, needed_bytes: int) -> bool:
        """Whether more plain files fit on the disk and into the quota, evicting trash if necessary. Blocks.

        A download checks this too, but a revert or a withdrawal shows another version without a download.
        """
        try:
            self.require_disk_space(needed_bytes)
            self.require_quota(needed_bytes)
        except NoSpaceError:
            return False
        return True

    async def _hide(self, share: StoredShare) -> None:
        """Remove the plain files of a share, which frees its name."""
        if not (name := share.record.plain.name):
            return

        def hide() -> None:
            share.record.plain.manifest_id = ""
            plain_files.remove_outdated(self.objects, share, {}, max(self._clocks()))
            share.record.plain = PlainFiles()
            share.save()

        await self.on_disk(hide)
        self._plain_names.pop(fold_case(name), None)
        self.on_change(name)  # Another share may have that name now.

    # --- Shares that leave ---

    async def release(self, share: StoredShare) -> None:
        """Record that the trackers have granted the release of a share."""
        if share.record.released_at is None:
            share.record.released_at = time.time()
            await self.on_disk(share.save)
            await self._hide(share)

    async def delete_when_due(self, share: StoredShare, response: t.AssignmentsResponse) -> None:
        """Release an over-replicated share, and delete it once two grace periods have passed.

        Call this only when the trackers have just confirmed that enough other replicas store the share. The
        release must be `response.silence_seconds` old. The confirmations must also have been continuous for
        `response.patience_seconds`, because trackers that have just started consider every peer online until
        its lease expires.
        """
        await self.release(share)
        now = time.monotonic()
        confirmed_seconds = now - self.over_replicated_since.setdefault(share.id, now)
        released_seconds = time.time() - (share.record.released_at or 0)
        if released_seconds >= response.silence_seconds and confirmed_seconds >= response.patience_seconds:
            await self.delete(share)

    async def reconcile_unlisted(
        self, shares: Iterable[StoredShare], removed: t.RemovedFilesResponse
    ) -> None:
        """Retain or delete the shares that the group does not list, because they are deleted or orphaned."""
        removals = {removal.file_id: removal for removal in removed.files}
        clocks = self._clocks()
        for share in shares:
            record, removal = share.record, removals.get(share.id)
            record_before = msgspec.json.encode(record)
            if removal is not None:
                record.removed_at, record.removed_era = record.removed_at or max(clocks), removed.era
                # Restored trackers may remember an earlier deletion, after which the share got more versions.
                for version in record.versions:
                    version.is_orphaned |= is_ahead_of(version, removal.version)
            elif has_restore_since(record.removed_era, removed.era):
                # The restored trackers do not know the deletion, so the retention period stops.
                record.removed_at = None
            record.is_orphaned = removal is None
            # `removed_at` was taken from the later clock and is compared with the earlier one, so that a
            # single wrong clock can only delay the deletion.
            is_expired = (
                record.removed_at is not None
                and min(clocks) - record.removed_at > REMOVED_RETENTION_MS / 1000
                and (removal is None or removal.expired)
            )
            is_purged = removal is not None and removal.purged
            has_orphans = any(version.is_orphaned and not version.is_purged for version in record.versions)
            if ((is_expired or is_purged) and not has_orphans) or not record.versions:
                await self.delete(share)
                continue
            if msgspec.json.encode(record) != record_before:
                await self.on_disk(share.save)
            await self._hide(share)

    async def release_republished(self, replicated: Set[str], response: t.AssignmentsResponse) -> None:
        """Treat an orphaned share as over-replicated if another share now lists all its versions.

        `replicated` are the ids of listed manifests that this replica, or enough others, store whole.
        """
        self.republished = set()
        for share in [share for share in self.shares.values() if share.record.is_orphaned]:
            versions = share.record.versions
            # Only a restore of the trackers counts. An owner can also orphan a share by flooding the list of removals.
            is_lost = any(may_be_forgotten(version, response) for version in versions)
            if is_lost and all(version.manifest_id in replicated for version in versions):
                self.republished.add(share.id)
                await self.delete_when_due(share, response)
            elif share.record.released_at is not None:
                share.record.released_at = None
                self.over_replicated_since.pop(share.id, None)
                await self.on_disk(share.save)

    async def find_orphans(self, heads: Mapping[int, t.FileView], removed: t.RemovedFilesResponse) -> None:
        """Mark the shares and versions that the trackers lost in a restore. This deletes nothing.

        It is used while the trackers do not accept this replica, when there are no assignments to reconcile
        with. `heads` has the newest version of each listed share, by share id.
        """
        removals = {removal.file_id: removal for removal in removed.files}
        for share in list(self.shares.values()):
            earlier = [
                version for version in share.record.versions if has_restore_since(version.era, removed.era)
            ]
            if not earlier:
                continue
            if share.id in removals:
                for version in earlier:
                    version.is_orphaned |= is_ahead_of(version, removals[share.id].version)
            elif share.id in heads:
                response = await self._agent.client.list_versions(self.group.name, heads[share.id].name)
                for version in earlier:
                    version.is_orphaned |= is_missing_after_restore(version, response.versions)
            else:
                share.record.is_orphaned = True
            await self.on_disk(share.save)

    async def reassign(self, share: StoredShare, share_id: int) -> StoredShare:
        """Move an orphaned share to the id under which it was published again, and return it."""
        for version in share.record.versions:
            version.is_orphaned = True
        share.record.is_orphaned, share.record.released_at = False, None
        await self.on_disk(share.save)
        moved = await self.on_disk(self.objects.reassign, share, share_id)
        del self.shares[share.id]
        self.shares[share_id] = moved
        return moved

    async def delete(self, share: StoredShare) -> None:
        """Permanently delete a share with its history."""
        await self._hide(share)
        del self.shares[share.id]
        self.over_replicated_since.pop(share.id, None)
        await self.announce([share.id])
        await self.on_disk(self.objects.delete, share)

    def _clocks(self) -> tuple[float, float]:
        """Return the Unix time of this device, and that of the trackers if it is known. Either may be wrong."""
        return time.time(), self._agent.clock.tracker_time_seconds() or time.time()


def _record_version(record: ShareRecord, listed: t.FileView, era: int, revision: int) -> StoredVersion:
    """Add a listed version to a record, or update its number and era. The caller saves the record."""
    version = next((stored for stored in record.versions if stored.is_same(listed)), None)
    if version is None:
        version = convert_struct(listed, StoredVersion, number=listed.version, era=era, revision=revision)
        record.versions = sorted([*record.versions, version], key=lambda stored: stored.version_id)
    elif (version.number, version.era) != (listed.version, era) or version.revision > revision:
        version.number, version.era, version.revision = listed.version, era, revision
    version.is_orphaned = version.is_purged = False
    return version
