"""Records in the version cache what this device knows about its versions, for the programs that ask no daemon."""

from __future__ import annotations

import asyncio
import logging
from collections import defaultdict
from collections.abc import Iterable, Sequence, Set
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from cluster.api import types as t
from peer.home.records import GroupKey
from peer.sharing.offers import Offers
from peer.storage.store import Store
from peer.storage.withdrawn import WithdrawnContent
from peer.tracker.agent import TrackerAgent
from peer.version_fates import Fate, KnownVersions, fate_of_cached
from trimaran.tasks import finish_in_thread
from trimaran.version_cache import NO_FALLBACK, REVOKED, StoredVersion, VersionCache, tag_mark

log = logging.getLogger("trimaran.peer.cache")

_RESTRICTIONS: Final = frozenset({REVOKED, NO_FALLBACK})


class _Verdict(NamedTuple):
    marks: Set[str]
    is_listed: bool = False  # A restriction ends only if the trackers list the version.


@dataclass(eq=False)
class Marks:
    """Keeps the marks of cached versions current. Use only from the event loop. Failed writes are only logged."""

    _agent: TrackerAgent
    _store: Store
    _offers: Offers

    def __post_init__(self) -> None:
        self._lock = asyncio.Lock()  # An earlier verdict must not be written after a later one.
        # Whether a version has blocked files, by its directory and the signature of its record.
        self._has_blocked: WeakKeyDictionary[WithdrawnContent, dict[tuple[Path, object], bool]] = (
            WeakKeyDictionary()
        )

    async def follow_views(self, versions: Iterable[StoredVersion]) -> None:
        """Mark versions as far as the group views tell their fate. If a view is incomplete, its change causes another call."""
        by_share: defaultdict[tuple[GroupKey, int], list[StoredVersion]] = defaultdict(list)
        for version in versions:
            record = version.record
            by_share[GroupKey(record.group, record.group_id), record.share_id].append(version)
        for (group, share_id), of_share in by_share.items():
            view = self._agent.views.by_name(group.name)
            if view is not None and view.key == group and view.is_loaded and share_id in view.shares:
                await self._track(group, share_id)
            async with self._lock:
                verdicts = await self._judge_by_view(group, share_id, of_share)
                # Another home that uses the cache may know more than one that is cut off.
                await finish_in_thread(self._write, verdicts, is_current=self._agent.has_current_views)

    async def follow_history(
        self, group: GroupKey, versions: Sequence[StoredVersion], history: Sequence[t.FileView]
    ) -> None:
        """Mark the versions that are cached under a share's name, by the history that the trackers have just sent."""
        await self._track(group, history[-1].share_id)
        async with self._lock:
            verdicts = await self._judge_by_history(group, versions, history)
            await finish_in_thread(self._write, verdicts, is_current=True)

    async def forget_name(self, cache: VersionCache, group: str, typed: str) -> None:
        """Keep a share or a tag that the trackers no longer have from reappearing during an outage."""
        name, _, tag = typed.rpartition("@")

        def forget() -> None:
            for version in cache.versions(cache.share_directory(group, name)):
                self._set(version, cache.marks(version) - {tag_mark(tag)})
            for version in cache.versions(cache.share_directory(group, typed)):
                self._set(version, (cache.marks(version) & _RESTRICTIONS) | {NO_FALLBACK})

        async with self._lock:
            await finish_in_thread(forget)

    async def _track(self, group: GroupKey, share_id: int) -> None:
        """Have a share's history loaded, and wait for its withdrawals unless no tracker responds."""
        self._agent.views.track(group, share_id)
        await self._offers.withdrawals.wait(group, [share_id])

    async def _judge_by_view(
        self, group: GroupKey, share_id: int, versions: Sequence[StoredVersion]
    ) -> list[tuple[StoredVersion, _Verdict]]:
        view = self._agent.views.by_name(group.name)
        if view is not None and view.key.id > group.id:
            return [(version, _Verdict(_RESTRICTIONS)) for version in versions]
        if view is None or view.key != group or not view.is_loaded:
            return []
        if share_id in view.shares:
            history = view.history(share_id)
            return await self._judge_by_history(group, versions, history) if history else []
        # A share of an earlier era may have been lost in a restore of the trackers, which must not stop any server.
        return [
            (version, _Verdict(_RESTRICTIONS if version.record.version_id > view.era else {NO_FALLBACK}))
            for version in versions
            if version.record.version_id <= view.revision
        ]

    async def _judge_by_history(
        self, group: GroupKey, versions: Sequence[StoredVersion], history: Sequence[t.FileView]
    ) -> list[tuple[StoredVersion, _Verdict]]:
        head = history[-1]
        is_loaded = self._offers.withdrawals.has_loaded(group, head)
        withdrawn = self._store.withdrawn_from(group, head.share_id) if is_loaded else None
        # Another home may have cached a version that is newer than this history.
        known = [version for version in versions if version.record.version_id <= head.modified_revision]
        return await finish_in_thread(
            lambda: [(version, self._judge(group, version, history, withdrawn)) for version in known]
        )

    def _judge(
        self,
        group: GroupKey,
        version: StoredVersion,
        history: Sequence[t.FileView],
        withdrawn: WithdrawnContent | None,
    ) -> _Verdict:
        """Return the marks of a version. `withdrawn` is None while it is not loaded. Blocks."""
        record, head = version.record, history[-1]
        if record.group_id != group.id:
            return _Verdict(_RESTRICTIONS)
        if record.share_id != head.share_id:
            return _Verdict({NO_FALLBACK})
        if withdrawn is not None and self._has_blocked_files(version, withdrawn):
            return _Verdict(_RESTRICTIONS)
        fate = fate_of_cached(record, KnownVersions(head.share_id, history))
        # A rename may have changed the numbers.
        if fate is Fate.LISTED or any(listed.version_id == record.version_id for listed in history):
            # A restore repeats a manifest, so a request by hash may have cached the tagged content under another number.
            numbers = {listed.version for listed in history if listed.manifest_id == record.manifest_id}
            tags = {tag_mark(tag) for tag, number in head.tags.items() if number in numbers}
            return _Verdict(
                tags if head.name == record.name else {NO_FALLBACK}, is_listed=withdrawn is not None
            )
        if fate is Fate.PRUNED:
            return _Verdict(set() if head.name == record.name else {NO_FALLBACK})
        if withdrawn is None:
            return _Verdict({NO_FALLBACK})
        # A device of release 1.2 does not record which version it withdraws.
        is_recorded = any(other.revision == head.withdrawn_revision for other in withdrawn.withdrawals)
        is_withdrawn = any(other.version_id == record.version_id for other in withdrawn.withdrawals)
        return _Verdict(_RESTRICTIONS if is_withdrawn or not is_recorded else {NO_FALLBACK})

    def _has_blocked_files(self, version: StoredVersion, withdrawn: WithdrawnContent) -> bool:
        if not withdrawn.is_enforced:
            return False
        results, key = self._has_blocked.setdefault(withdrawn, {}), (version.directory, version.signature)
        if key not in results:
            results[key] = any(
                withdrawn.blocks(file.file_hash, file.size_bytes) for file in version.record.files()
            )
        return results[key]

    def _write(self, verdicts: Sequence[tuple[StoredVersion, _Verdict]], *, is_current: bool) -> None:
        """Apply verdicts. Those that may be outdated only add restrictions. Blocks."""
        for version, verdict in verdicts:
            before = self.of(version)
            if not is_current:
                self._set(version, before | (_RESTRICTIONS & verdict.marks))
            else:
                self._set(
                    version, verdict.marks if verdict.is_listed else verdict.marks | (before & _RESTRICTIONS)
                )

    def of(self, version: StoredVersion) -> set[str]:
        """Return the marks of a version. Blocks."""
        return self._cache_of(version).marks(version)

    def _set(self, version: StoredVersion, marks: Set[str]) -> None:
        try:
            self._cache_of(version).set_marks(version, marks)
        except OSError as error:
            log.warning("%s cannot be marked: %s", version.directory, error.strerror or error)

    def _cache_of(self, version: StoredVersion) -> VersionCache:
        return VersionCache(version.directory.parents[1], home=self._store.home.folder)
