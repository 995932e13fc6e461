"""Derives what this peer offers to other peers: the versions that it has and that the trackers still list.

An offered version is offered with the pieces that the store has anywhere in its group: in working copies, the
trash, a replica or the version cache. A *measurement* looks up those pieces in the index. `_sync_swarm` then makes the swarm and
the announcements agree with the result.

When an offered version leaves its share's history, serving stops at once. In the background, the files that only
this version had are marked `WITHDRAWN` in the index, so that they are neither served nor reused for another
version. A member who publishes the same manifest again therefore gets nothing back. The same happens to the
blocked files of a version that stays listed; see `Withdrawals`.

No other module adds or removes a swarm.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Collection, Container, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Final

from cluster.api import types as t
from cluster.client.errors import TrackerError
from peer.bitfield import PieceSet, from_wire, full_mask, to_wire, without
from peer.errors import is_unreachable_or_unknown, translate_tracker_error
from peer.home.records import GroupKey, ShareKey
from peer.manifest import Manifest
from peer.sharing.offer_rules import has_expired, hashes_only_in, next_state, version_labels
from peer.sharing.offer_table import (
    OfferedManifest,
    OfferState,
    load_offered,
    save_offered,
)
from peer.sharing.withdrawals import Withdrawals
from peer.storage.rows import ContentScope
from peer.storage.store import Store
from peer.storage.withdrawn import WithdrawnContent
from peer.supervision.supervisor import Supervisor
from peer.swarm.authorization import Authorizer
from peer.swarm.connections import SwarmConnections
from peer.swarm.swarm import Swarm, SwarmKey, Swarms
from peer.tracker.agent import TrackerAgent
from peer.tracker.group_view import GroupView
from peer.version_fates import has_withdrawal_since, have_common_version, is_still_listed, responsible_author
from trimaran.tasks import KeyedLocks, assert_on_event_loop, finish_in_thread, wait_for_event

log = logging.getLogger("trimaran.peer.sharing")

# `refresh` measures the newest versions up to this many files, and leaves the others to a background pass.
FILES_MEASURED_AT_ONCE: Final = 2_000
FILES_PER_VERSION_MIN: Final = 200  # A smaller version counts as this many files, for its fixed cost.
MEASURE_PAUSE_SECONDS: Final = 1.0  # The shortest pause before a background pass.
MEASURE_PAUSE_FACTOR: Final = 20  # The pause is at least this many times as long as the pass before it.
LACK_SECONDS: Final = 10.0  # The shortest interval between measurements that a missing chunk triggers.
EXPIRY_SECONDS: Final = 3600.0  # The interval between searches for rows that are no longer needed.


@dataclass(eq=False)
class Offers:
    """The offered versions of one user, and their swarms. Use only from the event loop."""

    _agent: TrackerAgent
    _store: Store
    _swarms: Swarms
    _connections: SwarmConnections
    _authorizer: Authorizer
    _tasks: Supervisor
    _on_withdrawn: Callable[[], None]  # Called when a version is no longer served under some name.

    def __post_init__(self) -> None:
        self._lock = KeyedLocks()
        self._views = self._agent.views
        # Returns whether this device's replica stores a whole version, given the group, share id and manifest
        # id. `Replicas` replaces this default.
        self.is_replicated: Callable[[GroupKey, int, str], bool] = lambda group, share_id, manifest_id: False
        # The rows by group, share id and manifest id. Only `_add` and `_remove` change this and `_by_swarm`.
        self._by_share: dict[GroupKey, dict[int, dict[str, OfferedManifest]]] = {}
        # The same rows by swarm. A swarm has several rows if several shares have the same manifest.
        self._by_swarm: dict[SwarmKey, list[OfferedManifest]] = {}
        # The total piece count of the rows, by group and publisher. A row stays charged to its first publisher.
        self._pieces: Counter[tuple[GroupKey, str]] = Counter()
        self._publishers: dict[OfferedManifest, str] = {}
        self._rejections: dict[ShareKey, str] = {}  # Why the trackers have dropped an announcement.
        self._fetching: set[SwarmKey] = set()  # The swarms whose pieces a running download controls.
        self._lacking: set[SwarmKey] = set()  # The swarms for which `recheck_pieces` ran recently.
        self._unmeasured: set[tuple[GroupKey, int]] = set()  # The shares that wait for a background pass.
        self._has_unmeasured = asyncio.Event()
        self._writes: dict[asyncio.Task[None], GroupKey] = {}  # The pending tasks of `_write_later`.
        self._views.subscribe(self._view_changed)
        self.withdrawals = Withdrawals(self._agent, self._store, self._tasks)
        self.withdrawals.listeners.append(self._mark_blocked_files)

    async def load(self) -> None:
        """Offer what was offered when the daemon last ran. Call this before the tracker agent starts."""
        await self.withdrawals.start()
        for offer in await asyncio.to_thread(load_offered, self._store.database, self._agent.records_owner):
            self._add(offer)
        for key in list(self._by_swarm):
            self._sync_swarm(key)
        self._tasks.supervise("the check of offered files", self._keep_measuring)
        self._tasks.supervise("the expiry of old offers", self._keep_expiring)

    # --- queries --------------------------------------------------------------------------------

    def offered_versions(self, group: GroupKey, share_id: int) -> list[t.FileView]:
        """Return the offered versions of a share, oldest first.

        They include the versions of a deleted share and those that the trackers lost in a restore, but no
        withdrawn or pruned version.
        """
        versions = (version for offer in self._of_share(group, share_id) for version in offer.versions)
        return sorted(versions, key=lambda version: version.version_id)

    def base_for(self, group: GroupKey, version: t.FileView) -> str | None:
        """Return the manifest id of the newest other listed version of a share, preferring those that are whole here."""
        others = (
            offer
            for offer in self._of_share(group, version.share_id)
            if offer.state is OfferState.LISTED
            and offer.manifest_id != version.manifest_id
            and any(offer.have)
        )
        best = max(others, key=lambda offer: (offer.is_whole, offer.newest.version_id), default=None)
        return best.manifest_id if best else None

    def offers_any_version(self, group: GroupKey, share_id: int, name: str) -> bool:
        """Return whether one of the `offered_versions` is listed under this name. It stops at the first match."""
        rows = self._by_share.get(group, {}).get(share_id, {}).values()
        return any(name in self.share_names((group, offer.manifest_id)) for offer in rows)

    def is_offered(self, key: SwarmKey) -> bool:
        """Return whether a manifest has a row, and its group still lists it."""
        return bool(self._listed(key))

    def lists_version(self, group: GroupKey, share_id: int, manifest_id: str, version_id: int) -> bool:
        """Return whether exactly this version is offered and listed. Another one with its manifest does not count."""
        offer = self._by_share.get(group, {}).get(share_id, {}).get(manifest_id)
        if offer is None or offer.state is not OfferState.LISTED:
            return False
        return any(version.version_id == version_id for version in offer.versions)

    def share_names(self, key: SwarmKey) -> set[str]:
        """Return the names of the shares for which `is_offered` is true."""
        return {self._share_key(offer).name for offer in self._listed(key)}

    def is_whole(self, key: SwarmKey) -> bool:
        """Return whether this peer offers every file of a version."""
        swarm = self._swarms.get(key)
        return swarm is not None and bool(swarm.names) and swarm.is_whole

    def pieces_after_offer(self, group: GroupKey, version: t.FileView) -> int:
        """Return the total piece count that `offer` would bring the publisher to, or 0 if it would add no row."""
        if version.manifest_id in self._by_share.get(group, {}).get(version.share_id, ()):
            return 0
        return self._pieces[group, version.shared_by] + version.pieces

    def rejection_reason(self, key: ShareKey) -> str:
        """Return why the trackers have dropped the announcement of a version, or "" if they have not."""
        return self._rejections.get(key, "")

    async def wait_for_withdrawals(self, group: GroupKey) -> None:
        """Wait until the withdrawals that this peer has missed are applied, or no tracker responds."""
        self._agent.join_group(group.name)
        await self._authorizer.wait_until_unblocked(group.name)
        await self._wait_for_writes(group)

    async def withdrawn_content(self, group: GroupKey, share_id: int) -> WithdrawnContent:
        """Return what is withdrawn from a share, or during an outage what is known of that."""
        await self.wait_for_withdrawals(group)
        self._views.track(group, share_id)  # Later withdrawals are then loaded too.
        await self.withdrawals.wait(group, [share_id])
        return self._store.withdrawn_from(group, share_id)

    async def flush(self) -> None:
        """Wait until the trackers know what this peer offers, unless no tracker responds.

        Raises `TrimaranError`.
        """
        try:
            await self._agent.announcer.flush()
        except TrackerError as error:
            if not is_unreachable_or_unknown(error):
                raise translate_tracker_error(error) from error
            log.warning("not announced yet, because no tracker is reachable: %s", error.message)

    # --- local changes --------------------------------------------------------------------------

    async def offer(
        self, group: GroupKey, version: t.FileView, manifest: Manifest, *, has_all_files: bool = False
    ) -> None:
        """Record that a manifest came from its group or was published here, and offer the local pieces of it.

        The caller must have saved the manifest in the home. Offering a version again looks up its pieces
        again. If the caller has just saved the rows of all its files, `has_all_files` leaves that lookup to the
        background. Raises `OSError` if the disk is full.
        """
        view, share_id = self._views.get(group), version.share_id
        if self.is_offered((group, manifest.id)):
            # The earlier version with this manifest may have been withdrawn, and this one must not take its
            # place.
            await self._views.wait_for_histories(group, [share_id])
        # A withdrawal that was seen earlier must not unlist what the caller lists after this call.
        await self._wait_for_writes(group)
        offer = self._by_share.get(group, {}).get(share_id, {}).get(manifest.id)
        # The response to a publish may arrive after a restore has lost the version.
        era = view.era if view.is_loaded and not self._is_own(version) else version.era
        if offer is None:
            offer = OfferedManifest(
                group=group,
                versions=[version],
                era=era,
                pieces=manifest.pieces,
                file_count=len(manifest.files),
                changed_at=time.time(),
                have=to_wire(0, manifest.pieces),
            )
            self._add(offer)
        elif not have_common_version(offer.versions, [version]):
            listed = offer.versions if offer.state is OfferState.LISTED else []
            offer.versions = sorted([*listed, version], key=lambda known: known.version_id)
            offer.state, offer.era = OfferState.LISTED, era
        self._rejections.pop(self._share_key(offer), None)
        self._compare_with_history(view, share_id)  # The version may have been withdrawn meanwhile.
        await self._measure(offer, must_save=True, has_all_files=has_all_files)
        if has_all_files:
            self._measure_later(group, [share_id])

    def listed(self) -> list[OfferedManifest]:
        """Return the rows of the versions that the trackers list. Callers must not change them."""
        return [
            offer for rows in self._by_swarm.values() for offer in rows if offer.state is OfferState.LISTED
        ]

    def pinned(self) -> list[OfferedManifest]:
        """Return the rows that `set_pinned` has pinned. Callers must not change them."""
        return [offer for rows in self._by_swarm.values() for offer in rows if offer.is_pinned]

    async def set_pinned(self, group: GroupKey, version: t.FileView, *, is_pinned: bool) -> None:
        """Record durably whether an offered version outlasts the share's working copies. Raises OSError."""
        if offer := self._by_share.get(group, {}).get(version.share_id, {}).get(version.manifest_id):
            offer.is_pinned = is_pinned
            async with self._lock(("write", group, version.share_id)):
                await finish_in_thread(self._save, [offer])

    async def relist(self, group: GroupKey, version: t.FileView, file_hashes: Collection[bytes]) -> None:
        """Serve `WITHDRAWN` files of an offered version again. Raises OSError if the disk is full."""
        # A withdrawal of this version takes the same lock, so it either prevents this write or undoes it.
        async with self._lock(("write", group, version.share_id)):
            if self.is_offered((group, version.manifest_id)):
                await finish_in_thread(
                    self._store.index.set_scope, group, version.share_id, file_hashes, ContentScope.GROUP
                )

    def mark_files_if_unlisted(self, group: GroupKey, version: t.FileView) -> None:
        """Apply the withdrawal or deletion of a version to the index rows that were written after `offer`.

        Unlike the other methods, this blocks, and runs in the transaction that writes those rows.
        """
        rows = self._of_share(group, version.share_id)
        offered = [other for row in rows if row.state is not OfferState.REMOVED for other in row.versions]
        if not have_common_version(offered, [version]):
            older = [other.manifest_id for other in offered if other.version_id < version.version_id]
            lost = hashes_only_in(self._store, [version.manifest_id], older)
            self._store.index.set_scope(group, version.share_id, lost, ContentScope.WITHDRAWN)

    async def refresh(self, group: GroupKey, share_id: int, *, is_thorough: bool = False) -> None:
        """Measure the versions of a share again, after its local content or `is_replicated` has changed.

        Unless `is_thorough` is set, the older versions of a large share are measured later in the background.
        """
        budget = FILES_MEASURED_AT_ONCE
        for offer in reversed(self._of_share(group, share_id)):
            if offer.state is not OfferState.LISTED:
                continue
            if budget <= 0 and not is_thorough:
                self._measure_later(group, [share_id])
                return
            budget -= max(offer.file_count, FILES_PER_VERSION_MIN)
            try:
                await self._measure(offer)
            except OSError as error:
                log.warning("not saved: %s/%s: %s", group.name, offer.newest.name, error.strerror)

    async def withdraw_share(self, group: GroupKey, share_id: int) -> None:
        """Stop offering a share whose last working copy is gone, except for its replicated and pinned versions."""
        pinned = [offer.manifest_id for offer in self._of_share(group, share_id) if offer.is_pinned]
        released = [
            offer
            for offer in self._of_share(group, share_id)
            if not offer.is_pinned
            # If another share has the same manifest, a running download of it belongs to that share.
            if not self._is_in_use(offer)
            or (len(self._by_swarm[offer.swarm_key]) > 1 and not self._is_replicated(offer))
        ]
        self._remove(released)

        def write() -> None:
            spared = hashes_only_in(self._store, pinned, [])
            with self._store.database.transaction():
                # Once the rows are gone, this peer would not notice the withdrawal of a version in the trash.
                # So the share's trash must never be served again.
                self._store.index.mark_trash_local(group, share_id, spared)
                self._save([], released)

        self._write_later(group, share_id, write)
        await self._wait_for_writes(group)
        await self.refresh(group, share_id)
        # Other shares may have been offered with the files of this one.
        self._measure_later(group, self._by_share.get(group, ()))

    async def drop_old_versions(
        self, group: GroupKey, manifest_ids: Container[str], keep: Container[str]
    ) -> None:
        """Stop offering these manifests, so that they can be deleted.

        The manifests in `keep`, those that this user published and those that the replica stores stay.
        """
        for share_id in list(self._by_share.get(group, ())):
            dropped = [
                offer
                for offer in self._of_share(group, share_id)
                if offer.manifest_id in manifest_ids
                and offer.manifest_id not in keep
                and not (self._is_in_use(offer) or self._is_own(offer.newest))
            ]
            if dropped:
                self._apply_changes(group, share_id, dropped)
        await self._wait_for_writes(group)

    def recheck_pieces(self, swarm: Swarm) -> None:
        """Measure a version again, because a chunk that a peer asked for was not found.

        Further calls for the same swarm are ignored until `LACK_SECONDS` after the measurement.
        """

        async def measure() -> None:
            try:
                for offer in self._listed(swarm.key):
                    await self.refresh(offer.group, offer.share_id, is_thorough=True)
                await asyncio.sleep(LACK_SECONDS)
            finally:
                self._lacking.discard(swarm.key)

        if swarm.key not in self._lacking:
            self._lacking.add(swarm.key)
            self._tasks.start(measure())

    def reject(self, key: ShareKey, reason: str) -> None:
        """Stop offering a version whose announcement the trackers have dropped, until its share changes."""
        view = self._views.by_name(key.group)
        if view is not None and key.name in self.share_names((view.key, key.manifest_id)):
            self._rejections[key] = reason
            self._sync_swarm((view.key, key.manifest_id))

    # --- changes in the group -------------------------------------------------------------------

    def _view_changed(self, view: GroupView, share_ids: Collection[int] | None) -> None:
        """Apply changes in a group to its rows. `share_ids` is None if any share may have changed."""
        shares = self._by_share.get(view.key, {})
        for share_id in list(shares if share_ids is None else shares.keys() & share_ids):
            for offer in self._of_share(view.key, share_id):
                self._rejections.pop(self._share_key(offer), None)
            self._compare_with_history(view, share_id)
        if share_ids is None and view.is_loaded:
            self._block_requests_until_compared(view.key)

    def _block_requests_until_compared(self, group: GroupKey) -> None:
        """Serve nothing in a group until the withdrawals in missed events have been applied."""
        done = asyncio.Event()

        async def wait() -> None:
            await self._views.wait_for_histories(group)
            await self.withdrawals.wait(group)
            await self._wait_for_writes(group)

        self._authorizer.block_until(group.name, done)
        self._tasks.start(wait()).add_done_callback(lambda _: done.set())

    def _compare_with_history(self, view: GroupView, share_id: int) -> None:
        """Bring the rows and the swarms of a share up to date with the view."""
        rows = self._of_share(view.key, share_id)
        # An empty history means that the group has no such share. None means that the history is not loaded
        # yet.
        history = view.history(share_id) if share_id in view.shares else []
        if view.is_loaded and history is not None:
            self._update_rows(view, share_id, rows, history)
        for offer in rows:
            self._sync_swarm(offer.swarm_key)

    def _update_rows(
        self, view: GroupView, share_id: int, rows: Sequence[OfferedManifest], history: Sequence[t.FileView]
    ) -> None:
        """Apply a share's history to its rows in memory, and save the changes in the background."""
        by_manifest: dict[str, list[t.FileView]] = {}
        for version in history:
            by_manifest.setdefault(version.manifest_id, []).append(version)
        changed, withdrawn, unlisted, relisted = [], [], [], []
        for offer in rows:
            listed = by_manifest.get(offer.manifest_id, [])
            before = offer.state, offer.era, version_labels(offer.versions)
            state = next_state(offer, listed, history, view)
            if state is None:
                withdrawn.append(offer)
                continue
            if state is not offer.state:
                if state is OfferState.REMOVED:
                    unlisted.append(offer)
                elif offer.state is OfferState.REMOVED and state is OfferState.LISTED:
                    relisted.append(offer)
                offer.state, offer.changed_at = state, time.time()
            if is_still_listed(offer.versions, listed):
                offer.versions, offer.era = listed, view.era
            if (offer.state, offer.era, version_labels(offer.versions)) != before:
                changed.append(offer)
        if changed or withdrawn:
            self._apply_changes(view.key, share_id, withdrawn, changed, unlisted, relisted)

    def _apply_changes(
        self,
        group: GroupKey,
        share_id: int,
        deleted: Sequence[OfferedManifest],
        saved: Sequence[OfferedManifest] = (),
        unlisted: Sequence[OfferedManifest] = (),
        relisted: Sequence[OfferedManifest] = (),
    ) -> None:
        """Remove the `deleted` rows. In the background, write all changes and mark the files in one transaction.

        The files of `deleted` and `unlisted` rows become `WITHDRAWN`, unless a listed version of the share also has
        them. The files of `relisted` rows may be served to the group again.
        """
        self._remove(deleted)
        store, unlisted = self._store, [*unlisted, *deleted]
        remaining = [
            offer.manifest_id for offer in self._of_share(group, share_id) if offer.state is OfferState.LISTED
        ]
        # A version that is published here can prune another one before the publisher calls `offer`.
        view = self._views.get(group)
        head = view.shares.get(share_id)
        own = {version.manifest_id for version in view.history(share_id) or () if self._is_own(version)}
        if head is not None and self._is_own(head):
            # A merge on another device of this user can pass on a withdrawn manifest that any editor has listed again.
            is_repeated = any(offer.manifest_id == head.manifest_id for offer in unlisted)
            if not is_repeated or responsible_author(head, head):
                remaining.append(head.manifest_id)
        for offer in unlisted:
            # Forget that the manifest came from this group. Otherwise `Fetcher` would trust the saved
            # manifest if a member published the same id again.
            while offer.swarm_key in store.fetched:
                store.fetched.remove(offer.swarm_key)

        def write() -> None:
            # A listed version whose response was lost is not offered yet, and may no longer be the head.
            pending = {copy.pending.manifest_id for copy in list(store.copies.values()) if copy.pending}
            remaining.extend(own & pending)
            lost = hashes_only_in(store, [offer.manifest_id for offer in unlisted], remaining)
            regained = hashes_only_in(store, [offer.manifest_id for offer in relisted], [])
            with self._store.database.transaction():
                store.index.set_scope(group, share_id, lost, ContentScope.WITHDRAWN)
                store.index.set_scope(group, share_id, regained, ContentScope.GROUP)
                if deleted:
                    store.index.release_withdrawn(group, share_id)
                self._save(saved, deleted)

        task = self._write_later(group, share_id, write)
        if saved:  # `refresh` has skipped these rows if they were removed or orphaned until now.
            task.add_done_callback(lambda _: self._measure_later(group, [share_id]))

    async def _mark_blocked_files(self, group: GroupKey, share_id: int, since: int) -> None:
        """Mark the local copies of a share's blocked files as `WITHDRAWN`, which also releases their snapshots."""
        store, withdrawn = self._store, self._store.withdrawn_from(group, share_id)
        manifest_ids = [offer.manifest_id for offer in self._of_share(group, share_id)]

        def write() -> None:
            manifests = filter(None, map(store.manifest, manifest_ids))
            if blocked := set[bytes]().union(
                *(withdrawn.blocked_hashes(one, since=since) for one in manifests)
            ):
                with store.database.transaction():
                    store.index.set_scope(group, share_id, blocked, ContentScope.WITHDRAWN)
                    store.index.release_withdrawn(group, share_id)

        if withdrawn.is_enforced:
            await asyncio.wait([self._write_later(group, share_id, write)])
            self._measure_later(group, [share_id])

    # --- rows -----------------------------------------------------------------------------------

    def _of_share(self, group: GroupKey, share_id: int) -> list[OfferedManifest]:
        """Return the rows of a share, oldest first."""
        rows = self._by_share.get(group, {}).get(share_id, {}).values()
        return sorted(rows, key=lambda offer: offer.newest.version_id)

    def _listed(self, key: SwarmKey) -> list[OfferedManifest]:
        return [offer for offer in self._by_swarm.get(key, ()) if offer.state is OfferState.LISTED]

    def _share_key(self, offer: OfferedManifest) -> ShareKey:
        """Return the key under which a row is announced, with the share's current name if that is known."""
        view = self._views.get(offer.group)
        head = view.shares.get(offer.share_id) if view.is_loaded else None
        return ShareKey(offer.group.name, (head or offer.newest).name, offer.manifest_id)

    def _is_own(self, version: t.FileView) -> bool:
        return version.shared_by == self._agent.user

    def _is_replicated(self, offer: OfferedManifest) -> bool:
        return self.is_replicated(offer.group, offer.share_id, offer.manifest_id)

    def _is_in_use(self, offer: OfferedManifest) -> bool:
        is_pinned = offer.is_pinned and offer.state is not OfferState.REMOVED
        return is_pinned or self._is_replicated(offer) or offer.swarm_key in self._fetching

    def _is_current(self, offer: OfferedManifest) -> bool:
        """Return whether this row object is still in use, and has been neither removed nor replaced."""
        return offer in self._by_swarm.get(offer.swarm_key, ())

    def _add(self, offer: OfferedManifest) -> None:
        """Add a row in memory, and start watching its share. The caller saves the row."""
        assert_on_event_loop()
        self._by_share.setdefault(offer.group, {}).setdefault(offer.share_id, {})[offer.manifest_id] = offer
        self._by_swarm.setdefault(offer.swarm_key, []).append(offer)
        self._publishers[offer] = offer.newest.shared_by
        self._pieces[offer.group, offer.newest.shared_by] += offer.pieces
        self._views.track(offer.group, offer.share_id)
        self._agent.join_group(offer.group.name)

    def _remove(self, rows: Iterable[OfferedManifest]) -> None:
        """Stop offering versions and forget their rows. The caller deletes the rows from the table."""
        assert_on_event_loop()
        for offer in rows:
            shares = self._by_share[offer.group]
            del shares[offer.share_id][offer.manifest_id]
            if not shares[offer.share_id]:
                del shares[offer.share_id]
            self._by_swarm[offer.swarm_key].remove(offer)
            if not self._by_swarm[offer.swarm_key]:
                del self._by_swarm[offer.swarm_key]
            self._pieces[offer.group, self._publishers.pop(offer)] -= offer.pieces
            self._rejections.pop(self._share_key(offer), None)
            self._sync_swarm(offer.swarm_key)

    def _save(self, saved: Iterable[OfferedManifest], deleted: Iterable[OfferedManifest] = ()) -> None:
        """Write rows to the table. Blocks. A row that was removed meanwhile is not written."""
        # The filter is lazy, so it runs inside the transaction.
        save_offered(
            self._store.database, self._agent.records_owner, filter(self._is_current, saved), deleted
        )

    def _write_later(self, group: GroupKey, share_id: int, write: Callable[[], None]) -> asyncio.Task[None]:
        """Run a blocking write after the earlier writes of the share. A full disk is only logged.

        If the write is lost, the next start of the daemon finds the same difference and writes it again.
        """

        async def run() -> None:
            try:
                async with self._lock(("write", group, share_id)):
                    await finish_in_thread(write)
            except OSError as error:
                log.warning("a change in group %s was not saved: %s", group.name, error.strerror or error)

        task = self._tasks.start(run())
        self._writes[task] = group
        task.add_done_callback(self._writes.pop)
        return task

    async def _wait_for_writes(self, group: GroupKey) -> None:
        """Wait for the background writes of a group that are pending now."""
        if tasks := [task for task, written in self._writes.items() if written == group]:
            await asyncio.wait(tasks)

    async def _keep_expiring(self) -> None:
        """Periodically delete the old rows that offer nothing, unless a working copy may still need them."""
        while True:
            copies = await asyncio.to_thread(self._store.database.copies)
            shares = {(copy.group, copy.share_id) for copy in copies}
            bases = {(copy.group, copy.base.manifest_id) for copy in copies if copy.base is not None}
            expired = [
                offer
                for rows in self._by_swarm.values()
                for offer in rows
                if has_expired(offer) and offer.swarm_key not in bases
                # The history of each file in a folder is derived from the folder's manifests.
                if (offer.state is OfferState.LISTED and offer.newest.kind == "file")
                or (offer.group, offer.share_id) not in shares
            ]
            for offer in expired:
                if not self._is_in_use(offer):
                    self._apply_changes(offer.group, offer.share_id, [offer])
            await asyncio.sleep(EXPIRY_SECONDS)

    # --- measuring ------------------------------------------------------------------------------

    async def _measure(
        self, offer: OfferedManifest, *, must_save: bool = False, has_all_files: bool = False
    ) -> None:
        """Look up this device's pieces of a version, and offer them. Raises OSError if the disk is full.

        The result applies to all rows with this manifest in the group. Only changed rows are saved, and with
        `must_save` also `offer`. `has_all_files` spares the lookup.
        """
        store, pieces = self._store, offer.pieces

        def look_up() -> tuple[PieceSet, bool]:
            manifest = store.manifest(offer.manifest_id)
            return (
                (0, False)
                if manifest is None
                else store.available_pieces(offer.group, manifest, offer.share_id)
            )

        async with self._lock(("measure", offer.swarm_key)):
            if has_all_files or any(map(self._is_replicated, [offer, *self._listed(offer.swarm_key)])):
                have, is_whole = full_mask(pieces), True
            else:
                have, is_whole = await asyncio.to_thread(look_up)
            measured = to_wire(have, pieces), is_whole
            rows = self._by_swarm.get(offer.swarm_key, [])
            changed = [
                row for row in rows if (must_save and row is offer) or (row.have, row.is_whole) != measured
            ]
            for row in changed:
                row.have, row.is_whole = measured
            self._sync_swarm(offer.swarm_key)
        if changed:
            async with self._lock(("write", offer.group, offer.share_id)):
                await finish_in_thread(self._save, changed)

    def _measure_later(self, group: GroupKey, share_ids: Iterable[int]) -> None:
        self._unmeasured.update((group, share_id) for share_id in share_ids)
        self._has_unmeasured.set()

    async def _keep_measuring(self) -> None:
        """Measure the shares that `_measure_later` has queued, with pauses that limit the load."""
        pause_seconds = MEASURE_PAUSE_SECONDS
        while True:
            await wait_for_event(self._has_unmeasured)
            await asyncio.sleep(pause_seconds)
            self._has_unmeasured.clear()
            shares, self._unmeasured = self._unmeasured, set()
            started_at = time.monotonic()
            try:
                for group, share_id in shares:
                    await self.refresh(group, share_id, is_thorough=True)
            except BaseException:
                self._unmeasured |= shares  # A restart measures them.
                self._has_unmeasured.set()
                raise
            pause_seconds = max(MEASURE_PAUSE_SECONDS, MEASURE_PAUSE_FACTOR * (time.monotonic() - started_at))

    # --- swarms ---------------------------------------------------------------------------------

    def swarm_of(self, key: SwarmKey, pieces: int) -> Swarm:
        """Return the swarm of a version, and create it if there is none."""
        if (swarm := self._swarms.get(key)) is None:
            swarm = Swarm(self._agent.peer_id, *key, pieces)
            self._swarms.add(swarm)
        return swarm

    @asynccontextmanager
    async def fetching(self, group: GroupKey, manifest: Manifest, have: PieceSet) -> AsyncIterator[Swarm]:
        """Let a download control the pieces that a swarm advertises, starting with `have`.

        Measurements do not change the swarm's pieces inside the block. The caller must ensure that only one
        download of a manifest is inside the block at a time.
        """
        key = group, manifest.id
        assert key not in self._fetching
        self._fetching.add(key)
        swarm = self.swarm_of(key, manifest.pieces)
        swarm.is_whole = False
        self._set_pieces(swarm, have)
        try:
            self._sync_swarm(key)
            yield swarm
        finally:
            self._fetching.remove(key)
            self._sync_swarm(key)
            self.leave_if_unused(swarm)

    def keep_pieces(self, swarm: Swarm) -> None:
        """Keep offering the pieces of a finished download while its files are moved into place."""
        for offer in self._by_swarm.get(swarm.key, ()):
            offer.have = to_wire(swarm.have, swarm.pieces)

    def leave_if_unused(self, swarm: Swarm) -> None:
        """Leave a swarm that is not offered. While the version is being read, stay connected without pieces."""
        if swarm.names:
            return
        is_fetching = swarm.key in self._fetching
        if not swarm.read_names:
            self._connections.leave_swarm(swarm)
            if not is_fetching:
                self._swarms.remove(swarm)
        elif not is_fetching:
            swarm.is_whole = False
            self._set_pieces(swarm, 0)

    def _is_offered(self, offer: OfferedManifest) -> bool:
        """Return whether a listed row should be announced. Unlike `is_offered`, this considers its content."""
        if self._views.get(offer.group).lost_reason or self._share_key(offer) in self._rejections:
            return False
        if offer.is_whole or any(offer.have) or offer.swarm_key in self._fetching:
            return True
        # Other devices need the manifest to build on the version, unless a later one includes it. Even then, they
        # need it if its parent may be withdrawn.
        version, latest = offer.newest, next(reversed(self._by_share[offer.group][offer.share_id].values()))
        is_included = offer is not latest and latest.newest.includes(version)
        return version.parent_id != 0 and (
            not is_included or has_withdrawal_since(latest.newest, version.parent_id)
        )

    def _sync_swarm(self, key: SwarmKey) -> None:
        """Make a swarm and its announcements agree with the rows."""
        assert_on_event_loop()
        group, manifest_id = key
        offered = {self._share_key(offer): offer for offer in self._listed(key) if self._is_offered(offer)}
        measured = next(iter(offered.values()), None)
        swarm = self._swarms.get(key) if measured is None else self.swarm_of(key, measured.pieces)
        if swarm is None:
            return
        names = {share_key.name for share_key in offered}
        dropped_names, swarm.names = swarm.names - names, names
        if measured is not None and key not in self._fetching:
            swarm.is_whole = measured.is_whole
            self._set_pieces(swarm, from_wire(measured.have, swarm.pieces))
        for share_key, offer in offered.items():
            # A replica's copy keeps counting while another download of its version runs.
            is_replicated = self._is_replicated(offer)
            self._agent.announcer.announce(
                share_key, complete=swarm.is_whole or is_replicated, is_in_replica=is_replicated
            )
        for name in dropped_names:
            self._agent.announcer.withdraw(ShareKey(group.name, name, manifest_id))
        if dropped_names:
            self.leave_if_unused(swarm)
            self._on_withdrawn()

    def _set_pieces(self, swarm: Swarm, have: PieceSet) -> None:
        previous, swarm.have = swarm.have, have
        # A `have` message can only add pieces, so after a loss the peers must reconnect for a new bitfield.
        if without(previous, have):
            self._connections.reopen(swarm)
        elif have != previous:
            self._connections.push_have(swarm)
