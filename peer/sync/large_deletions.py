"""Notes the versions that delete many files or many bytes, so that the status can name them without reading a manifest.

The loss guard asks only if most of a folder is lost. A smaller deletion is published, and every device that applies it
tells its user for a day.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from itertools import pairwise, starmap
from typing import Final

from msgspec.structs import replace

from cluster.api import types as t
from peer.download.downloads import Downloads
from peer.home.records import LargeDeletion
from peer.manifest import Manifest
from peer.storage.store import Store
from peer.sync.planning.deletions import entry_changes, file_sizes, recent_successors, unreplaced
from peer.sync.planning.losses import MASS_DELETION_BYTES_MIN
from peer.sync.state import transitions
from peer.sync.state.copies import WorkingCopies
from peer.sync.state.live_copy import LiveCopy
from peer.version_fates import has_withdrawal_since
from trimaran.errors import TrimaranError
from trimaran.tasks import TaskSet

log = logging.getLogger("trimaran.peer.sync")

FILES_MIN: Final = 100
SHOWN_SECONDS: Final = 86_400.0
NOTED_MAX: Final = 10  # For each working copy.
SAMPLES_MAX: Final = 10
DIRECTORIES_MAX: Final = 3
FETCH_SECONDS: Final = 10.0  # The wait for the manifests of all skipped versions.


@dataclass(eq=False)
class LargeDeletions:
    _store: Store
    _downloads: Downloads
    _copies: WorkingCopies
    _tasks: TaskSet

    def examine_later(self, live: LiveCopy, version: t.FileView) -> None:
        """Compare the base with the version that is about to replace it, in the background. Its manifest is saved."""
        base = live.copy.base
        if base is None or live.synced_folder is None or base.manifest_id == version.manifest_id:
            return
        history = live.view.history(version.share_id) or ()
        skipped = [
            listed
            for listed in history
            if listed.version_id != version.version_id
            and version.includes(listed)
            and not base.includes(listed)
        ]
        self._tasks.start(self._examine(live, base, [*skipped, version]))

    async def _examine(self, live: LiveCopy, base: t.FileView, versions: Sequence[t.FileView]) -> None:
        """Note the deletions in the `versions` that follow a base, and forget those that the last one has undone."""
        try:
            earlier = await self._downloads.saved_manifest(base)
            latest = await self._downloads.saved_manifest(versions[-1])
            if earlier is None or latest is None:
                return
            deleted = await asyncio.to_thread(lambda: file_sizes(entry_changes(earlier, latest).deleted))
            found = []
            if len(deleted) >= FILES_MIN or sum(deleted.values()) >= MASS_DELETION_BYTES_MIN:
                await self._fetch_manifests(versions[:-1])
                found = await asyncio.to_thread(
                    list, self._attribute(set(deleted), [base, *versions], earlier, live.head or versions[-1])
                )
            noted = live.copy.large_deletions
            undone = await asyncio.to_thread(_undone, noted, versions[-1], latest)
        except OSError as error:
            log.warning("%s could not be checked for a large deletion: %s", live.copy.label, error.strerror)
            return
        if (found or undone) and live.copy.share_id == versions[-1].share_id:
            kept = [deletion for deletion in live.copy.large_deletions if deletion not in undone]
            live.apply(transitions.note_large_deletions, _combined(current_deletions([*kept, *found])))
            await self._copies.save_if_possible(live)

    async def _fetch_manifests(self, versions: Sequence[t.FileView]) -> None:
        """Fetch the manifests that online peers have. Without one, its version cannot be told apart from the next."""
        with suppress(TimeoutError):
            async with asyncio.timeout(FETCH_SECONDS):
                for version in versions:
                    if await self._downloads.saved_manifest(version) is None:
                        with suppress(TrimaranError):
                            await self._downloads.fetch_manifest(version, patience_seconds=0)

    def _attribute(
        self, deleted: set[str], versions: Sequence[t.FileView], earlier: Manifest, head: t.FileView
    ) -> Iterator[LargeDeletion]:
        """Yield the large deletions from one version to the next, and remove their paths from `deleted`. Blocks.

        `earlier` is the manifest of the first version.
        """
        span = [versions[0]]
        for version in versions[1:]:
            span.append(version)
            if (manifest := self._store.manifest(version.manifest_id)) is None:
                continue
            changes = entry_changes(earlier, manifest)
            sizes = {path: size for path, size in file_sizes(changes.deleted).items() if path in deleted}
            deleted -= sizes.keys()
            if _is_large(sizes, file_sizes(changes.added), earlier, manifest, version):
                yield _describe(sizes, earlier, span, head)
            earlier, span = manifest, [version]


def _is_large(
    deleted: Mapping[str, int],
    added: Mapping[str, int],
    earlier: Manifest,
    later: Manifest,
    version: t.FileView,
) -> bool:
    """Whether a version has deleted many files or many bytes that nothing replaces. The mappings have sizes."""
    if unreplaced(dict.fromkeys(deleted, 1), dict.fromkeys(added, 1), earlier, later) >= FILES_MIN:
        return True
    successors = recent_successors(deleted, earlier, datetime.fromisoformat(version.shared_at).timestamp())
    return unreplaced(deleted, {**successors, **added}, earlier, later) >= MASS_DELETION_BYTES_MIN


def current_deletions(deletions: Collection[LargeDeletion]) -> list[LargeDeletion]:
    """Return the deletions of the last day. A time far in the future comes from a wrong clock."""
    return [deletion for deletion in deletions if abs(time.time() - deletion.noted_at) < SHOWN_SECONDS]


def version_numbers(deletion: LargeDeletion, history: Sequence[t.FileView]) -> tuple[int, int] | None:
    """Return the numbers of the first and the last listed version in which a deletion shows, or None if there are none."""
    later = [version for version in history if version.version_id > deletion.after_id]
    last = next((version for version in later if version.version_id >= deletion.last_id), None)
    return None if last is None else (later[0].version, last.version)


def _describe(
    sizes: Mapping[str, int], earlier: Manifest, span: Sequence[t.FileView], head: t.FileView
) -> LargeDeletion:
    """Describe a deletion from `earlier`. `span` has the version of that manifest, and then those that may have deleted."""
    authors = {version.shared_by for version in span[1:]}
    for previous, version in pairwise(span):
        if version.parent_id != previous.version_id and has_withdrawal_since(head, previous.version_id):
            authors.add("")
    directories = Counter(path.partition("/")[0] for path in sorted(sizes) if "/" in path)
    # The author must not be able to end the notice by bringing back a few files that can be foreseen.
    paths = random.sample(list(sizes), min(len(sizes), SAMPLES_MAX - 1))
    samples = filter(None, map(earlier.find, [max(sizes, key=sizes.__getitem__), *paths]))
    return LargeDeletion(
        after_id=span[0].version_id,
        last_id=span[-1].version_id,
        authors=tuple(sorted(authors)),
        count=len(sizes),
        size_bytes=sum(sizes.values()),
        directories=dict(directories.most_common(DIRECTORIES_MAX)),
        samples={file.path: file.file_hash for file in samples},
        noted_at=time.time(),
    )


def _undone(noted: Collection[LargeDeletion], version: t.FileView, manifest: Manifest) -> list[LargeDeletion]:
    def is_back(path: str, file_hash: bytes) -> bool:
        return (file := manifest.find(path)) is not None and file.file_hash == file_hash

    return [
        deletion
        for deletion in noted
        if version.version_id > deletion.last_id and all(starmap(is_back, deletion.samples.items()))
    ]


def _combined(deletions: Collection[LargeDeletion]) -> tuple[LargeDeletion, ...]:
    """Return the latest deletions, in which the consecutive versions of one slow deletion count as one."""
    combined: list[LargeDeletion] = []
    for deletion in sorted(deletions, key=lambda deletion: (deletion.after_id, deletion.noted_at)):
        last = combined[-1] if combined else None
        if last is not None and deletion.last_id <= last.last_id:
            continue  # A repeated update has found it again.
        if last is None or (deletion.after_id, deletion.authors) != (last.last_id, last.authors):
            combined.append(deletion)
            continue
        directories = Counter(last.directories) + Counter(deletion.directories)
        samples = list((last.samples | deletion.samples).items())
        combined[-1] = replace(
            deletion,
            after_id=last.after_id,
            count=last.count + deletion.count,
            size_bytes=last.size_bytes + deletion.size_bytes,
            directories=dict(directories.most_common(DIRECTORIES_MAX)),
            samples=dict(samples if len(samples) <= SAMPLES_MAX else samples[::2]),
        )
    return tuple(combined[-NOTED_MAX:])
