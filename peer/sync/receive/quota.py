"""Keeps the concurrent updates of a synced folder within its quota."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from cluster.api.tasks import KeyedLocks
from peer.download.space import DiskSpace, unfinished_bytes
from peer.storage.index import TrashReason, disk_bytes
from peer.storage.plan import Plan
from peer.sync.receive.job import UpdateJob
from peer.sync.state.copies import WorkingCopies
from trimaran.errors import TrimaranError


@dataclass(eq=False)
class FolderQuota:
    _space: DiskSpace
    _copies: WorkingCopies
    _lock: KeyedLocks = field(default_factory=KeyedLocks)

    async def claim(self, job: UpdateJob, plan: Plan) -> None:
        """Reserve the space that a plan needs within the folder's quota, or raise `TrimaranError`.

        The reservation replaces this working copy's previous one, so an empty plan releases it. The
        reservations of other running downloads in the folder count as used. A plan that writes nothing is
        never rejected.
        """
        copy, folder = job.copy, job.folder
        if folder is None or not folder.quota_bytes:
            return
        evictable_bytes = sum(
            disk_bytes(step.old.signature.size_bytes)
            for step in plan.puts
            if step.old and step.new and step.reason is TrashReason.REPLACED and not copy.is_source
        )
        added_bytes = plan.new_bytes - evictable_bytes
        async with self._lock(copy.folder):
            job.live.claimed_bytes = 0
            claims = {
                other.copy.staging_path: other.claimed_bytes
                for other in self._copies.within(str(copy.folder))
                if other is not job.live and (other.claimed_bytes or other.copy.staging)
                if (other.copy.group, other.copy.folder) == (copy.group, copy.folder)
            }
            needed_bytes = added_bytes + await asyncio.to_thread(unfinished_bytes, claims)
            try:
                await asyncio.to_thread(
                    self._space.require_quota, copy.group, copy.folder, folder.quota_bytes, needed_bytes
                )
            except TrimaranError:
                if plan.new_bytes:
                    raise
            job.live.claimed_bytes = max(0, added_bytes)
