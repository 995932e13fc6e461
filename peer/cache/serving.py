"""Serves the cached versions that the trackers list. Like a replica, they are an `ObjectSource` of the store.

A cached version may outlive its withdrawal, so its files are readable only while `Offers` lists exactly that version.
"""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from peer.cache.builder import import_chunk_lists
from peer.cache.cluster_pins import update_ca_pins
from peer.cache.marks import Marks
from peer.download.download import matches_listing
from peer.home.records import GroupKey
from peer.manifest import Manifest, Page
from peer.manifest_folder import ManifestFolder
from peer.sharing.offers import Offers
from peer.storage.rows import ContentLocation, FileStatus
from peer.storage.store import Store
from peer.tracker.agent import TrackerAgent
from peer.tracker.group_view import GroupView
from trimaran.errors import TrimaranError
from trimaran.home import home_ca_pins
from trimaran.tasks import assert_on_event_loop, finish_in_thread, wait_for_event
from trimaran.version_cache import MANIFEST, StoredVersion, VersionCache, VersionRecord

log = logging.getLogger("trimaran.peer.cache")

# Further versions are not served once the records of the served ones have this size, which is about a million files.
RECORD_BYTES_MAX: Final = 96 << 20
SETTING: Final = "version-caches"


class SavedCaches(Struct, frozen=True):
    """What the next daemon needs in order to continue."""

    # The caches that have versions of this home's cluster, or are unreadable.
    roots: frozenset[str] = frozenset()
    # The group and the id of each served share. Their offers must be corrected if the files have disappeared.
    shares: frozenset[tuple[GroupKey, int]] = frozenset()


@dataclass(eq=False)
class _ServedVersion:
    stored: StoredVersion
    files: dict[bytes, tuple[str, int]]  # The absolute path and the size of each file, by hash.
    hashes: dict[int, bytes]  # The keys of `files`, by their fingerprints in a `Page`.
    # The paths of the files that have failed a read. Threads read this set, so the event loop only replaces it.
    suspects: frozenset[str] = frozenset()

    def add_suspect(self, path: str) -> None:
        assert_on_event_loop()
        self.suspects |= {path}


@dataclass(frozen=True)
class _GroupFiles:
    """The `ObjectSource` for the served versions of one group. It is replaced when they change."""

    versions: tuple[_ServedVersion, ...]
    store: Store
    loop: asyncio.AbstractEventLoop

    def locate(
        self, file_hashes: Iterable[bytes], *, for_reading: bool
    ) -> Iterator[tuple[bytes, ContentLocation]]:
        for file_hash in file_hashes:
            for version in self.versions:
                if (file := version.files.get(file_hash)) is None:
                    continue
                path, size_bytes = file
                record = version.stored.record
                if self.store.withdrawn_from(*_share_of(record)).blocks(
                    file_hash, size_bytes, since=record.version_id
                ):
                    continue
                status = FileStatus.CHANGED if path in version.suspects else FileStatus.UNCHANGED
                yield file_hash, ContentLocation(None, path, status, size_bytes, share_id=record.share_id)
                if status is FileStatus.UNCHANGED and not for_reading:
                    break

    def file_hashes(self) -> Iterable[bytes]:
        return [file_hash for version in self.versions for file_hash in version.stored.record.chunked_hashes]

    def candidates(self, page: Page) -> Iterable[bytes]:
        return {
            version.hashes[fingerprint]
            for version in self.versions
            for fingerprint in version.hashes.keys() & page.fingerprints
        }

    def mark_suspect(self, path: str) -> None:
        for version in self.versions:
            if path.startswith(f"{version.stored.files_root.as_posix()}/") and path not in version.suspects:
                self.loop.call_soon_threadsafe(version.add_suspect, path)
                with suppress(OSError):  # A new time makes the next hit or scan verify the file.
                    os.utime(path)


@dataclass(eq=False)
class ServedVersions:
    """The versions in the caches that this home has used or is configured with. `run` keeps them served and marked. Use only from the event loop."""

    _agent: TrackerAgent
    _store: Store
    _offers: Offers
    _ca: Path | None
    _configured_root: Path | None  # The setting `cache_dir`.

    def __post_init__(self) -> None:
        self._saved = SavedCaches()
        self._new_roots: set[str] = set()  # The next scan adds these to the saved caches.
        self._known: dict[Path, StoredVersion] = {}  # All versions of this cluster, by directory.
        self._served: dict[Path, _ServedVersion] = {}
        self._must_scan = asyncio.Event()
        self.marks = Marks(self._agent, self._store, self._offers)
        self._agent.views.subscribe(self._view_changed)

    def open(self, root: Path) -> tuple[VersionCache, str | None]:
        """Return a cache that shows only this cluster's versions, and the current pin of its CA if known. Blocks."""
        pins = update_ca_pins(self._store.home, self._ca)
        home = self._store.home.folder
        return VersionCache(root, home_ca_pins(home, root) | set(pins), home), next(iter(pins), None)

    def watch(self, root: Path) -> None:
        """Look for versions in a cache soon, and from then on."""
        self._new_roots.add(root.as_posix())
        self._must_scan.set()

    def chunked_hashes(self) -> set[bytes]:
        """Return the files whose chunk lists the home must keep, so that later versions can reuse their chunks."""
        return {file_hash for version in self._known.values() for file_hash in version.record.chunked_hashes}

    async def run(self) -> None:
        """Follow the caches until cancelled. Other processes add and remove versions without notice."""
        with suppress(msgspec.DecodeError):
            saved = await asyncio.to_thread(self._store.database.setting, SETTING)
            self._saved = msgspec.msgpack.decode(saved or b"", type=SavedCaches)
        while True:
            self._must_scan.clear()
            await self._scan()
            has_caches = self._saved.roots or self._configured_root
            await wait_for_event(self._must_scan, self._agent.timings.rescan_seconds if has_caches else None)

    async def find(self, group: str, name: str) -> list[StoredVersion]:
        """Return a share's versions in all of these caches, least recently used first."""
        versions, _ = await asyncio.to_thread(self._list_versions, self._roots(), self._known)
        return [
            version for version in versions if (version.record.group, version.record.name) == (group, name)
        ]

    def find_in(self, cache: VersionCache, group: str, name: str) -> list[StoredVersion]:
        """Return a share's versions in one cache, least recently used first. Blocks."""
        return cache.versions(cache.share_directory(group, name), known=self._known)

    def _roots(self) -> set[str]:
        own = filter(None, (self._store.home.default_cache, self._configured_root))
        return {*self._saved.roots, *self._new_roots, *(root.as_posix() for root in own)}

    async def _scan(self) -> None:
        # A download may add a version during the scan, which is then newer than the listing.
        before, roots = dict(self._served), self._roots()
        versions, used_roots = await asyncio.to_thread(self._list_versions, roots, self._known)
        self._known = {version.directory: version for version in versions}
        changed = [served for path, served in before.items() if path not in self._known]
        self._drop(changed)
        await self.marks.follow_views(versions)
        changed += [
            served for served in list(self._served.values()) if served.suspects and await _verify(served)
        ]
        stale_shares = {_share_of(served.stored.record) for served in changed}
        record_bytes = 0
        for version in reversed(versions):
            is_current = self._served.get(version.directory) is before.get(version.directory)
            if is_current and record_bytes < RECORD_BYTES_MAX and await self.serve(version):
                stale_shares.add(_share_of(version.record))
            if version.directory in self._served:
                record_bytes += len(version.record.encoded_files)
        shares = frozenset(_share_of(served.stored.record) for served in self._served.values())
        for group, share_id in stale_shares | (self._saved.shares - shares):
            await self._offers.refresh(group, share_id, is_thorough=True)
        if (saved := SavedCaches(used_roots, shares)) != self._saved:
            self._saved = saved
            with suppress(OSError):
                await finish_in_thread(
                    self._store.database.put_setting, SETTING, msgspec.msgpack.encode(saved)
                )
        if not self._must_scan.is_set():  # Otherwise `watch` may have asked for one of them again.
            self._new_roots.clear()

    def _list_versions(
        self, roots: Iterable[str], known: dict[Path, StoredVersion]
    ) -> tuple[list[StoredVersion], frozenset[str]]:
        """Return the versions in the caches, least recently used first, and the caches that may have any. Blocks."""
        versions, used_roots = [], set()
        for root in roots:
            try:
                if found := self.open(Path(root))[0].versions(known=known):
                    versions += found
                    used_roots.add(root)
            except (OSError, TrimaranError) as error:
                log.debug("the cache %s cannot be read: %s", root, error)
                used_roots.add(root)
        return sorted(versions, key=lambda version: version.used_at), frozenset(used_roots)

    async def serve(self, stored: StoredVersion) -> bool:
        """Serve a cached version if the trackers list it. If this returns True, the caller must refresh its share's offers."""
        served = self._served.get(stored.directory)
        if served is not None and served.stored.signature == stored.signature:
            return False
        try:
            if not self._is_listed(stored.record):
                await self._offer(stored)
            if not self._is_listed(stored.record):
                return False
            served = await asyncio.to_thread(self._load, stored)
        except OSError as error:
            log.warning("%s is not served: %s", stored.directory, error.strerror or error)
            return False
        if not self._is_listed(stored.record):  # It may have been withdrawn meanwhile.
            return False
        self._served[stored.directory] = served
        self._update_store(_share_of(stored.record)[0])
        return True

    async def _offer(self, stored: StoredVersion) -> None:
        """Offer a version if it is in its share's history. If that is unknown yet, its arrival causes another scan."""
        record, views = stored.record, self._agent.views
        group, share_id = _share_of(record)
        view = views.by_name(group.name)
        if view is None or view.key != group or view.lost_reason:
            return  # Only another home of this user may be a member.
        self._agent.join_group(group.name)
        if not view.is_loaded or share_id not in view.shares:
            return
        views.track(group, share_id)
        for version in view.history(share_id) or ():
            if (version.version_id, version.manifest_id) == (record.version_id, record.manifest_id):
                manifest = await asyncio.to_thread(self._import_manifest, stored)
                if manifest is not None and matches_listing(manifest, version):
                    await self._offers.offer(group, version, manifest)
                return

    def _import_manifest(self, stored: StoredVersion) -> Manifest | None:
        manifest_id = stored.record.manifest_id
        manifest = self._store.touch_manifest(manifest_id)
        if manifest is None and (manifest := ManifestFolder(stored.directory / MANIFEST).load(manifest_id)):
            self._store.save_manifest(manifest)
        return manifest

    def _load(self, stored: StoredVersion) -> _ServedVersion:
        import_chunk_lists(self._store, stored)
        root = stored.files_root.as_posix()
        files = {file.file_hash: (f"{root}/{file.path}", file.size_bytes) for file in stored.record.files()}
        return _ServedVersion(stored, files, {hash(file_hash): file_hash for file_hash in files})

    def _is_listed(self, record: VersionRecord) -> bool:
        return self._offers.lists_version(*_share_of(record), record.manifest_id, record.version_id)

    def _view_changed(self, view: GroupView, share_ids: Collection[int] | None) -> None:
        """Stop serving the versions that `Offers` has just unlisted, and look for others that are listed now."""

        def is_affected(record: VersionRecord) -> bool:
            return record.group == view.key.name and (share_ids is None or record.share_id in share_ids)

        records = ((served, served.stored.record) for served in self._served.values())
        self._drop(
            [served for served, record in records if is_affected(record) and not self._is_listed(record)]
        )
        if any(is_affected(version.record) for version in self._known.values()):
            self._must_scan.set()

    def _drop(self, versions: Collection[_ServedVersion]) -> None:
        for version in versions:
            if self._served.get(version.stored.directory) is version:
                del self._served[version.stored.directory]
        for group in {_share_of(version.stored.record)[0] for version in versions}:
            self._update_store(group)

    def _update_store(self, group: GroupKey) -> None:
        versions = [served for served in self._served.values() if _share_of(served.stored.record)[0] == group]
        if versions:
            self._store.cached_versions[group] = _GroupFiles(
                tuple(versions), self._store, asyncio.get_running_loop()
            )
        else:
            self._store.cached_versions.pop(group, None)


async def _verify(served: _ServedVersion) -> bool:
    """Clear the suspects of a version that are intact after all, and return whether there were any."""
    with suppress(OSError):
        root, files = (
            served.stored.files_root.as_posix(),
            await asyncio.to_thread(served.stored.intact_files),
        )
        if intact := served.suspects.intersection(f"{root}/{file.path}" for file in files):
            served.suspects -= intact
            return True
    return False


def _share_of(record: VersionRecord) -> tuple[GroupKey, int]:
    return GroupKey(record.group, record.group_id), record.share_id
