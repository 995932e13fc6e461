"""The quota for the manifests that automatic downloads store in the home.

A share with almost no content can have a manifest of many megabytes, so a quota on content does not limit
manifests. Each publisher in a group has a separate allowance, so one member cannot use up another's. A
manifest is charged until it is deleted from the home, even if its download has failed. A page that several
versions share is charged once.

A tiny manifest can also have a million pieces, and each share that lists it takes bitfields in memory and in the
home. So the total piece count of a publisher's offered versions is limited too.
"""

from __future__ import annotations

import asyncio
import math
import time
from dataclasses import dataclass
from typing import Final

from cluster.api import types as t
from peer.home.records import GroupKey
from peer.manifest import Manifest
from peer.manifest_folder import file_sizes
from peer.sharing.cleanup import Cleaner
from peer.sharing.offers import Offers
from peer.storage.rows import disk_bytes
from peer.storage.store import Store
from peer.tracker.group_view import GroupViews
from trimaran.errors import NoSpaceError
from trimaran.formatting import format_size, format_user
from trimaran.tasks import KeyedLocks

# A publisher's allowance equals the folder's quota, but is never less than this.
QUOTA_BYTES_MIN: Final = 8 << 20
QUOTA_BYTES_DEFAULT: Final = 2 << 30  # The allowance if the folder has no quota.
PIECES_MAX: Final = 1 << 28  # One bit for each takes 32 MiB. A swarm has several bitfields.
RECLAIM_SECONDS: Final = 30.0  # Reclaiming reads all records, so a publisher can trigger it only this often.


@dataclass(eq=False)
class ManifestQuota:
    """Saves manifests, and charges them to their publishers. Use only from the event loop."""

    _views: GroupViews
    _store: Store
    _offers: Offers
    _cleaner: Cleaner

    def __post_init__(self) -> None:
        self._lock = KeyedLocks()
        self._reclaimed_at: dict[str, float] = {}  # The monotonic time of the last reclaim, by account.

    async def store(
        self, group: GroupKey, purpose: str, manifest: Manifest, version: t.FileView, quota_bytes: int
    ) -> None:
        """Save the manifest of a version in the home, and charge it to its publisher.

        `purpose` is "sync" or "replica". `quota_bytes` is the folder's quota, or 0 if it has none, in which
        case `QUOTA_BYTES_DEFAULT` applies. Raises `NoSpaceError` with the code `over-quota` if the manifest
        does not fit, and `OSError` if the disk is full.
        """
        offers, publisher = self._offers, version.shared_by
        # A replica stores the whole history, which must not count against a synced folder of the same group.
        account = f"{group}/{purpose}/{publisher}"
        quota_bytes = max(quota_bytes or QUOTA_BYTES_DEFAULT, QUOTA_BYTES_MIN)
        async with self._lock(account):
            if offers.pieces_after_offer(group, version) > PIECES_MAX:
                await self._reclaim(group, purpose, account)
                if offers.pieces_after_offer(group, version) > PIECES_MAX:
                    raise NoSpaceError(
                        f"the versions that {format_user(publisher)} has shared are too large in total; "
                        "remove some of them, or download this one with `get`",
                        code="over-quota",
                    )
            if await asyncio.to_thread(self._store_if_it_fits, account, manifest, quota_bytes):
                return
            await self._reclaim(group, purpose, account)
            if not await asyncio.to_thread(self._store_if_it_fits, account, manifest, quota_bytes):
                raise NoSpaceError(
                    f"the manifests of {format_user(publisher)}'s shares would exceed their quota of "
                    f"{format_size(quota_bytes)}; raise it with --quota",
                    code="over-quota",
                )

    def _store_if_it_fits(self, account: str, manifest: Manifest, quota_bytes: int) -> bool:
        """Save and charge a manifest, or return False if that would exceed the allowance.

        This blocks, and the caller must hold the account's lock.
        """
        store, sizes = self._store, file_sizes(manifest)
        charges = {name: disk_bytes(sizes[name]) for name in store.index.uncharged(account, sizes)}
        if not charges:
            if store.touch_manifest(manifest.id) is None:  # Its root or one of its pages is corrupt.
                store.save_manifest(manifest)
            return True
        if store.index.charged_bytes(account) + sum(charges.values()) > quota_bytes:
            return False
        # The files come first, because cleanup removes the charges that have no file.
        store.save_manifest(manifest)
        store.index.charge_manifest(account, charges)
        return True

    async def _reclaim(self, group: GroupKey, purpose: str, account: str) -> None:
        """Delete unused manifests. A synced folder first stops offering the publisher's old versions."""
        if time.monotonic() < self._reclaimed_at.get(account, -math.inf) + RECLAIM_SECONDS:
            return
        if purpose == "sync":
            charged = await asyncio.to_thread(self._store.index.charged_manifests, account)
            copies = await asyncio.to_thread(self._store.database.copies)
            in_use = {copy.base.manifest_id for copy in copies if copy.base is not None}
            await self._offers.drop_old_versions(group, charged, in_use)
            # Only the manifest of a head can belong to a download that has no record yet.
            heads = {head.manifest_id for head in self._views.get(group).shares.values()}
            await asyncio.to_thread(self._store.home.expire_manifests, charged - heads)
        await self._cleaner.clean()
        self._reclaimed_at[account] = time.monotonic()
