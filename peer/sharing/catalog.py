"""The catalog: the copies on this machine, the versions that this peer offers, and their swarms. Nobody else adds or
removes a swarm.

A version is offered for what the store has of its files, in any copy or trash of its group. Each offer is in one `Holding`,
which follows from that and from the group's rights. After any change, `_show` tells the connected peers and the trackers.

The publisher and the downloads add copies and offers, `source_watch.py` has copies inspected, and `group_changes.py`
reports what the trackers say. A version that is only read has a swarm but no offer, so other peers get nothing of it.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from bisect import bisect_left, insort
from collections.abc import AsyncIterator, Callable, Container, Coroutine, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from enum import Enum, auto
from itertools import count
from pathlib import Path
from typing import Any, Final, Protocol, TypeVar
from weakref import WeakValueDictionary

from msgspec.structs import replace

from cluster.api import types as t
from cluster.api.tasks import finish_even_if_cancelled
from peer.bitfield import PieceSet, from_wire, full_mask, to_wire, without
from peer.home.home import Home
from peer.home.records import Copy, GroupKey, Offer, ShareKey, Version
from peer.home.state_db import StateDatabase
from peer.manifest import Manifest
from peer.settings import Timings
from peer.sharing.inspection import inspect
from peer.sharing.server import PieceServer
from peer.storage.index import Listing, Signature, TrashRow
from peer.storage.store import Store
from peer.storage.trash import Trash
from peer.swarm.authorization import Authorizer
from peer.swarm.client import PeerClient
from peer.swarm.connections import SwarmConnections
from peer.swarm.swarm import Swarm, SwarmKey, Swarms
from peer.tracker.agent import TrackerAgent
from peer.tracker.trackers import Trackers
from trimaran.reports import State

T = TypeVar("T")
log = logging.getLogger("trimaran.peer.sharing")

EARLIER_GROUP: Final = (
    "the group was deleted, and another group has its name; share it again to add it to the new group"
)
RETRY_SECONDS: Final = 10.0  # before files are read again that could not be opened


class Cleaner(Protocol):
    """Deletes unused manifests and chunk lists. `SourceWatch` implements it."""

    async def clean(self) -> None: ...
    async def note_fetched_lists(self, size_bytes: int) -> None: ...


class SharingContext(Protocol):
    """The parts of the running peer that sharing uses. `Engine` implements it."""

    signed_in_as: str  # the name that the trackers and other peers know
    records_owner: str  # `Copy.user` and `Offer.user`; the same for all access keys
    peer_id: str
    cores: int
    timings: Timings
    home: Home
    database: StateDatabase
    store: Store
    trash: Trash
    catalog: Catalog
    client: Trackers
    agent: TrackerAgent
    authorizer: Authorizer
    peer_client: PeerClient
    swarms: Swarms
    connections: SwarmConnections
    server: PieceServer
    file_threads: ThreadPoolExecutor
    piece_threads: ThreadPoolExecutor

    @property
    def source_watch(self) -> Cleaner: ...
    def run_in_background(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]: ...


class Holding(Enum):
    """The state of an offer. It has a swarm in the first three."""

    WHOLE = auto()
    PART = auto()
    FETCHING = auto()  # a download adds pieces
    NOTHING = auto()  # this peer has only the manifest
    REJECTED = auto()  # the group is lost, or the trackers do not take the offer


class _StoppedError(Exception):
    """The peer stops while a thread reads."""


class Catalog:
    """For the event loop only. Methods that save raise OSError on a full disk."""

    def __init__(self, context: SharingContext) -> None:
        self._context = context
        self.copies: dict[int, Copy] = {}  # by id; the store's threads read this
        # By the id of a copy: what the user should know of its directory, as a code and in words.
        self.notes: dict[int, tuple[str, str]] = {}
        self.lost_groups: dict[str, str] = {}  # by name: why
        self.rejections: dict[ShareKey, str] = {}  # why the trackers do not take an offer
        self.keeping: set[GroupKey] = set()  # the groups whose replica has its folder
        self.on_kept_changed: Callable[[str, str], None] = lambda group, name: None
        self._named: dict[tuple[str, str], list[Copy]] = {}  # by the names of group and file
        # Sorted, for each copy: its path with a "/" at the end, a number that rises, and its id.
        self._paths: list[tuple[str, int, int]] = []
        self._path_by_id: dict[int, tuple[str, int, int]] = {}
        self._path_numbers = count()
        self._offers: dict[
            tuple[GroupKey, str], dict[str, Offer]
        ] = {}  # by group and name, then by manifest id
        self._names: dict[SwarmKey, set[str]] = {}  # of the offers of a version
        self._fetching: set[SwarmKey] = set()
        self._doubted: dict[int, set[str]] = {}  # by the id of a copy: paths that wait for an inspection
        self._different: dict[int, dict[str, Signature]] = {}  # see `inspect`
        self._lacking: set[SwarmKey] = set()
        # Weak: a lock exists only while a task holds it or waits for it.
        self._locks: WeakValueDictionary[object, asyncio.Lock] = WeakValueDictionary()
        self._is_stopped = False

    async def restore(self) -> None:
        """Load the home's records, and offer what they say."""
        context = self._context
        for copy in await asyncio.to_thread(context.database.copies):
            if copy.user == context.records_owner:
                self.add(copy)
        for offer in await asyncio.to_thread(context.database.offers):
            if offer.user == context.records_owner:
                self._add_offer(offer)
                self._show(offer)

    def stop(self) -> None:
        """End the inspections that run in threads."""
        self._is_stopped = True

    def lock(self, key: object) -> asyncio.Lock:
        """Return the lock for a key. That of a copy's id is held while its rows change."""
        return self._locks.setdefault(key, asyncio.Lock())

    # --- copies ---------------------------------------------------------------------------------

    def find(self, group: str, name: str) -> list[Copy]:
        """Return the copies of a file, also those of earlier groups with that name."""
        return list(self._named.get((group, name), ()))

    def copy_at(self, group: GroupKey, name: str, path: Path) -> Copy:
        """Return the copy of a file at a path; a new one, which is not added yet, if there is none."""
        for copy in self.find(group.name, name):
            if copy.group == group and is_same_path(Path(copy.path), path):
                return copy
        return Copy(
            id=secrets.randbits(62), user=self._context.records_owner, group=group, name=name, path=str(path)
        )

    def copy_in(self, group: GroupKey, name: str, folder: Path) -> Copy | None:
        """Return the copy of a file in a folder. After a rename, a downloaded one still has its old name there."""
        copies = [
            copy
            for copy in self._in_group(group, name)
            if copy.path.rpartition("/")[0] == str(folder).rstrip("/") and copy.kept is None
        ]
        renamed = (copy for copy in copies if not copy.is_source)
        return next((copy for copy in copies if copy.top == name), next(renamed, None))

    def others_at(self, copy: Copy) -> list[Copy]:
        """Return the other copies, of any group, that have the path of this one or are inside it."""
        return [each for each in self.copies_within(copy.path) if each is not copy]

    def copies_within(self, path: str) -> list[Copy]:
        """Return the copies that have this path, or are inside it. At one path, the latest is last."""
        path = path.rstrip("/")
        first, end = (bisect_left(self._paths, (path + last,)) for last in "/0")  # "0" follows "/"
        return [self.copies[each] for _, _, each in self._paths[first:end]]

    def note_path(self, copy: Copy) -> None:
        """Call this after the path of a copy has changed."""
        if (before := self._path_by_id.pop(copy.id, None)) is not None:
            del self._paths[bisect_left(self._paths, before)]
        if copy.id in self.copies:
            self._path_by_id[copy.id] = entry = copy.path.rstrip("/") + "/", next(self._path_numbers), copy.id
            insort(self._paths, entry)

    def add(self, copy: Copy) -> None:
        """Add a copy, unless it is here. The caller saves it."""
        if copy.id not in self.copies:
            self.copies[copy.id] = copy
            self.note_path(copy)
            self._named.setdefault((copy.group.name, copy.name), []).append(copy)
            self._context.agent.join_group(copy.group.name)

    async def save(self, copy: Copy) -> None:
        def put() -> None:
            with self._context.database.transaction():
                if copy.id in self.copies:  # else it was deleted meanwhile
                    self._context.database.put_copy(copy)

        await asyncio.to_thread(put)

    async def save_if_possible(self, copy: Copy) -> None:
        """Only log a full disk. The next start of the peer then uses what was saved before."""
        try:
            await self.save(copy)
        except OSError as error:
            log.warning("not saved: %s/%s: %s", copy.group.name, copy.name, error.strerror)

    async def delete(self, copy: Copy) -> None:
        """Forget a copy; its files stay. With the last one of a name, no version of that name is offered any more."""
        async with self.lock(copy.id):
            if copy.id not in self.copies:
                return
            self._forget(copy)
            is_last = not self._in_group(copy.group, copy.name)

            def delete() -> None:
                with self._context.database.transaction():
                    self._context.database.delete_copy(copy)
                    if is_last:  # this peer would not hear that a version is withdrawn
                        self._context.store.index.unlist_trash(copy.group, copy.name)

            try:
                await asyncio.to_thread(delete)
            except OSError:
                self.add(copy)
                raise
        await self._refresh_damaged(copy)
        if self._in_group(copy.group, copy.name):
            await self.refresh(copy.group, copy.name)
        else:
            await self.end_offers(self.offers(copy.group, copy.name))

    def _forget(self, copy: Copy) -> None:
        del self.copies[copy.id]
        self.note_path(copy)
        self.notes.pop(copy.id, None)
        self._different.pop(copy.id, None)
        (named := self._named[copy.group.name, copy.name]).remove(copy)
        if not named:
            del self._named[copy.group.name, copy.name]

    def _in_group(self, group: GroupKey, name: str) -> list[Copy]:
        return [copy for copy in self.find(group.name, name) if copy.group == group and not copy.is_removed]

    async def take_over(self, copy: Copy, file_id: int) -> None:
        """Let a copy belong to the file with this id. What it has of an earlier file with its name is the user's own."""
        if copy.is_removed or copy.is_before(file_id):
            if not copy.is_removed:
                await self.end_offers(self.offers(copy.group, copy.name))
            copy.is_removed, copy.file_id, copy.version, copy.reason = False, file_id, None, ""
            await asyncio.to_thread(self._context.store.index.unlist_copy, copy, Listing.OWN)
        copy.file_id = file_id
        self.add(copy)

    def bring_back(self, copy: Copy, name: str) -> None:
        """Let a kept copy belong to its file again, which the group has restored. The caller saves it."""
        self._forget(copy)
        copy.name, copy.is_removed = name, False
        self.add(copy)

    def move(self, group: GroupKey, name: str, new_name: str) -> Coroutine[Any, Any, None]:
        """Rename the copies and offers of a file in memory. Await the result to save the change."""
        context, copies, offers = self._context, self._in_group(group, name), self.offers(group, name)
        for copy in copies:
            self._forget(copy)
            copy.name = new_name
            self.add(copy)
        moved = [replace(offer, name=new_name) for offer in offers]
        for offer in moved:
            self._add_offer(offer)
        for offer in offers:
            # Show the new offer first, so that the swarm and its downloads stay.
            self._show(self._offers[group, new_name][offer.manifest_id])
            self._remove_offer(offer)
        for offer in moved:
            self._show(offer)

        def save() -> None:
            with context.database.transaction():
                context.store.index.move_trash(group, name, new_name)
                for copy in copies:
                    context.database.put_copy(copy)
                for offer, new in zip(offers, moved, strict=True):
                    context.database.delete_offer(offer)
                    context.database.put_offer(new)

        return asyncio.to_thread(save)

    # --- changed files --------------------------------------------------------------------------

    async def inspect(self, copy: Copy, doubted: Container[str] = (), *, reads: bool = True) -> None:
        """Find out which files of a copy have changed, and offer what is left. The `doubted` paths are hashed anyway."""
        context = self._context

        def on_read(_: int) -> None:
            if self._is_stopped:
                raise _StoppedError

        async with self.lock(copy.id):
            if copy.id not in self.copies:
                return
            different = self._different.pop(copy.id, {})
            try:
                found = await asyncio.get_running_loop().run_in_executor(
                    context.file_threads,
                    inspect,
                    copy,
                    context.store,
                    doubted,
                    different,
                    on_read if reads else None,
                )
                if found.different:
                    self._different[copy.id] = found.different
                if not found.rows and (found.state, found.reason) == (copy.state, copy.reason):
                    if found.has_unread:
                        context.run_in_background(self.inspect(copy))
                    return
                if found.state is not State.COMPLETE and copy.version is not None and not copy.is_watched:
                    log.warning("%s/%s: %s", copy.group.name, copy.name, found.reason)
                copy.state, copy.reason, copy.lost_bytes = found.state, found.reason, found.lost_bytes
                await asyncio.to_thread(context.store.index.note, copy, found.rows)
                if copy.kept is not None:
                    self.on_kept_changed(copy.group.name, copy.name)
            except _StoppedError:
                return
            except OSError as error:  # too many open files, or a full home
                log.warning("cannot scan %s: %s", copy.path, error.strerror)
                context.run_in_background(self._inspect_later(copy, doubted))
                return
        await self.refresh(copy.group, copy.name)
        if found.has_unread:
            context.run_in_background(self.inspect(copy))

    async def _inspect_later(self, copy: Copy, doubted: Container[str]) -> None:
        await asyncio.sleep(RETRY_SECONDS)
        await self.inspect(copy, doubted)

    def doubt(self, copy_id: int, path: str) -> None:
        """Have a file hashed that lacked a chunk."""
        if copy_id in self.copies and copy_id not in self._doubted:
            self._doubted[copy_id] = set()
            self._context.run_in_background(self._inspect_doubted(self.copies[copy_id]))
        self._doubted.get(copy_id, set()).add(path)

    async def _inspect_doubted(self, copy: Copy) -> None:
        inspected: set[str] = set()
        try:
            while paths := self._doubted[copy.id] - inspected:
                await self.inspect(copy, paths)
                inspected |= paths
        finally:
            del self._doubted[copy.id]

    def lacks(self, swarm: Swarm) -> None:
        """Look again what this peer has of a version, because a chunk of it was not found."""

        async def look() -> None:
            try:
                for name in list(swarm.names):
                    for kept in filter(None, (each.kept for each in self._in_group(swarm.group, name))):
                        kept.read_at = 0.0  # the chunk may be missing in its history
                    await self.refresh(swarm.group, name)
                await asyncio.sleep(RETRY_SECONDS)
            finally:
                self._lacking.discard(swarm.key)

        if swarm.key not in self._lacking:
            self._lacking.add(swarm.key)
            self._context.run_in_background(look())

    def left_trash(self, rows: Sequence[TrashRow]) -> None:
        histories = {copy.history_name: copy for copy in self.copies.values() if copy.kept} if rows else {}
        for key, name in {(row.group_key, row.name) for row in rows}:
            group, _, group_id = key.rpartition("/")
            file_name = histories[name].name if name in histories else name
            self._context.run_in_background(self.refresh(GroupKey(group, int(group_id)), file_name))

    # --- offers ---------------------------------------------------------------------------------

    def knows(self, key: SwarmKey) -> bool:
        """Whether the manifest of a version has come from this group, or was shared in it."""
        return key in self._names

    def offers(self, group: GroupKey, name: str) -> list[Offer]:
        return list(self._offers.get((group, name), {}).values())

    def all_offers(self, group: str | None = None) -> Iterator[Offer]:
        for (key, _), offers in list(self._offers.items()):
            if group in (None, key.name):
                yield from list(offers.values())

    async def list_again(
        self, group: GroupKey, name: str, manifest: Manifest, only: Copy | None = None
    ) -> None:
        """Let the `UNLISTED` files of a version count again: in all copies and the trash of its name, or `only` in one copy.

        Any member can publish the manifest of a withdrawn version. So the caller needs a better reason than that it is listed.
        """
        index, copies = self._context.store.index, [only] if only else self._in_group(group, name)

        def list_again() -> None:
            if unlisted := index.unlisted(group, name, copies):
                listed = unlisted & {entry.file_hash for entry in manifest.files}
                index.set_listing(group, name, copies, listed, Listing.LISTED, in_trash=only is None)

        await asyncio.to_thread(list_again)

    async def offer(self, group: GroupKey, name: str, manifest: Manifest, shared_at: str) -> None:
        """Offer a version that the trackers list under this name, for what this peer has of it. Its manifest is saved."""
        offer = self._offers.get((group, name), {}).get(manifest.id)
        if offer is None:
            offer = Offer(
                user=self._context.records_owner,
                group=group,
                name=name,
                manifest_id=manifest.id,
                pieces=manifest.pieces,
                publications=frozenset({shared_at}),
            )
            self._add_offer(offer)
        self.rejections.pop(offer.key, None)
        await self._measure(offer)
        await self.add_publications(group, name, manifest.id, {shared_at})

    async def add_publications(self, group: GroupKey, name: str, manifest_id: str, times: set[str]) -> None:
        """Record further versions with the manifest of an offer, if there is one. See `Offer.publications`."""
        offer = self._offers.get((group, name), {}).get(manifest_id)
        if offer is not None and not times <= offer.publications:
            offer.publications |= times
            await asyncio.to_thread(self._save_offer, offer)

    def _save_offer(self, offer: Offer) -> None:
        with self._context.database.transaction():
            if self._is_current(offer):
                self._context.database.put_offer(offer)

    async def refresh(self, group: GroupKey, name: str, *, but: str = "", is_thorough: bool = False) -> None:
        """Find out again what this peer has of the versions of a file, `but` one.

        An old version that has lost a file is looked at again only if this `is_thorough`. That keeps a long history cheap.
        """
        for offer in self.offers(group, name):
            was_old, offer.is_old = offer.is_old, not self._is_in_use(offer)
            if offer.manifest_id != but and (is_thorough or offer.is_whole or not (was_old and offer.is_old)):
                try:
                    await self._measure(offer)
                except OSError as error:
                    log.warning("not saved: %s/%s: %s", group.name, name, error.strerror)
            # Asked again, because a download of this version may have begun meanwhile.
            if self.holding(offer) is Holding.NOTHING and not self._is_in_use(offer):
                await self.end_offers([offer])

    def _is_in_use(self, offer: Offer) -> bool:
        """Whether a copy has this version, or is being brought to it."""
        return any(
            version and version.manifest_id == offer.manifest_id
            for copy in self._in_group(offer.group, offer.name)
            for version in (copy.version, copy.update and copy.update.version)
        )

    async def _refresh_damaged(self, copy: Copy) -> None:
        """Refresh the other names whose copies lack files: they may have been offered for the files of this one."""
        damaged = (each for each in self.copies.values() if each.state is not State.COMPLETE)
        for name in {each.name for each in damaged if each.group == copy.group} - {copy.name}:
            if any(offer.is_whole for offer in self.offers(copy.group, name)):
                await self.refresh(copy.group, name)

    async def _measure(self, offer: Offer) -> None:
        context, copies = self._context, self._in_group(offer.group, offer.name)

        def measure() -> tuple[bytes, bool, bool]:
            if (manifest := context.store.manifest(offer.manifest_id)) is None:
                return to_wire(0, offer.pieces), False, False
            if any(context.store.is_kept(manifest, copy) for copy in copies if copy.kept is not None):
                return to_wire(full_mask(offer.pieces), offer.pieces), True, True
            have, is_whole = context.store.holding(offer.group, manifest, copies)
            return to_wire(have, offer.pieces), is_whole, False

        async with self.lock(offer.key):
            before = offer.have, offer.is_whole, offer.is_kept
            offer.have, offer.is_whole, offer.is_kept = now = await asyncio.to_thread(measure)
            self._show(offer)
            if before[2] and not offer.is_kept:
                self.on_kept_changed(offer.group.name, offer.name)
            if before != now or not offer.is_whole:
                await asyncio.to_thread(self._save_offer, offer)

    async def unlist(self, group: GroupKey, name: str, manifest_ids: Container[str]) -> None:
        """End the offers of versions that have left the history. Their files are not served or reused any more, unless
        another version has them, too."""
        store, copies = self._context.store, self._in_group(group, name)
        ended = [offer for offer in self.offers(group, name) if offer.manifest_id in manifest_ids]
        for offer in ended:
            self.reject(offer.key, "this version was removed from the history")
        kept = [offer for offer in self.offers(group, name) if offer.manifest_id not in manifest_ids]

        def hashes_of(offer: Offer) -> Iterator[bytes]:
            manifest = store.manifest(offer.manifest_id)
            return (entry.file_hash for entry in (manifest.files if manifest else ()))

        def unlist() -> None:
            file_hashes = {file_hash for offer in ended for file_hash in hashes_of(offer)}
            for offer in reversed(kept):
                if file_hashes:
                    file_hashes.difference_update(hashes_of(offer))
            store.index.set_listing(group, name, copies, file_hashes, Listing.UNLISTED)

        if ended:
            await asyncio.to_thread(unlist)
            await self.end_offers(ended)
            for offer in self.offers(group, name):  # one may have been added meanwhile
                if offer not in kept and (
                    manifest := await asyncio.to_thread(store.manifest, offer.manifest_id)
                ):
                    await self.list_again(group, name, manifest)
                    await self._measure(offer)

    async def unlist_old_versions(self, group: GroupKey, manifest_ids: Container[str]) -> None:
        """Stop offering those of these versions that no copy uses, so that their manifests can be deleted.

        The history of a replica and of a file that was shared from here stays.
        """
        for name in {
            offer.name for offer in self.all_offers(group.name) if offer.manifest_id in manifest_ids
        }:
            if not any(copy.kept or copy.is_source for copy in self._in_group(group, name)):
                unused = (
                    offer.manifest_id for offer in self.offers(group, name) if not self._is_in_use(offer)
                )
                await self.unlist(group, name, {old for old in unused if old in manifest_ids})

    async def end_offers(self, offers: Iterable[Offer]) -> None:
        offers = [offer for offer in offers if self._is_current(offer)]
        for offer in offers:
            self._remove_offer(offer)

        def delete() -> None:
            with self._context.database.transaction():
                for offer in offers:
                    if offer.manifest_id not in self._offers.get((offer.group, offer.name), ()):
                        self._context.database.delete_offer(offer)

        if offers:
            await finish_even_if_cancelled(asyncio.to_thread(delete))

    def _is_current(self, offer: Offer) -> bool:
        return self._offers.get((offer.group, offer.name), {}).get(offer.manifest_id) is offer

    def _add_offer(self, offer: Offer) -> None:
        self._offers.setdefault((offer.group, offer.name), {})[offer.manifest_id] = offer
        self._names.setdefault((offer.group, offer.manifest_id), set()).add(offer.name)

    def _remove_offer(self, offer: Offer) -> None:
        self._hide(offer)
        self.rejections.pop(offer.key, None)
        name, version = (offer.group, offer.name), (offer.group, offer.manifest_id)
        del self._offers[name][offer.manifest_id]
        self._names[version].discard(offer.name)
        if not self._offers[name]:
            del self._offers[name]
        if not self._names[version]:
            del self._names[version]

    # --- rights ---------------------------------------------------------------------------------

    def why_rejected(self, group: GroupKey, key: ShareKey) -> str:
        """Return why a version may not be offered now; "" if it may."""
        if self._context.agent.credentials.is_former_group(*group):
            return EARLIER_GROUP
        return self.lost_groups.get(group.name) or self.rejections.get(key, "")

    def reject(self, key: ShareKey, reason: str) -> None:
        """Stop offering a version until `show_group` or `offer` is called."""
        for group in {copy.group for copy in self.find(key.group, key.name)}:
            if (offer := self._offers.get((group, key.name), {}).get(key.manifest_id)) is not None:
                self.rejections[key] = f"not seeding: {reason}"
                self._show(offer)

    def show_group(self, group: str, *, tries_again: bool = False) -> None:
        """Apply a change of the rights in a group. With `tries_again`, announce also what the trackers have rejected."""
        for offer in self.all_offers(group):
            if tries_again:
                self.rejections.pop(offer.key, None)
            self._show(offer)

    def set_keeping(self, group: GroupKey, *, is_keeping: bool) -> None:
        if is_keeping != (group in self.keeping):
            self.keeping ^= {group}
            self.show_group(group.name)

    # --- swarms ---------------------------------------------------------------------------------

    def holding(self, offer: Offer) -> Holding:
        if self.why_rejected(offer.group, offer.key):
            return Holding.REJECTED
        if (offer.group, offer.manifest_id) in self._fetching:
            return Holding.FETCHING
        if offer.is_whole:
            return Holding.WHOLE
        return Holding.PART if any(offer.have) else Holding.NOTHING

    @asynccontextmanager
    async def fetching(self, copy: Copy, manifest: Manifest, have: PieceSet) -> AsyncIterator[Swarm]:
        """Context manager for the one download of a version, which adds its pieces to the swarm. It begins with `have`."""
        key = copy.group, manifest.id
        assert key not in self._fetching
        self._fetching.add(key)
        swarm = self.swarm_of(key, manifest.pieces)
        swarm.is_whole = False
        self._set_pieces(swarm, have)
        try:
            self._show_version(key)
            yield swarm
        finally:
            self._fetching.remove(key)
            self._show_version(key)
            self.leave_if_unused(swarm, "paused")

    def keep_pieces(self, swarm: Swarm) -> None:
        """Go on offering the pieces of a complete download while its files are put in place."""
        for name in self._names.get(swarm.key, ()):
            self._offers[swarm.group, name][swarm.manifest_id].have = to_wire(swarm.have, swarm.pieces)

    def _show_version(self, key: SwarmKey) -> None:
        for name in list(self._names.get(key, ())):
            self._show(self._offers[key[0], name][key[1]])

    def swarm_of(self, key: SwarmKey, pieces: int) -> Swarm:
        if (swarm := self._context.swarms.get(key)) is None:
            self._context.swarms.add(swarm := Swarm(self._context.peer_id, *key, pieces))
        return swarm

    def _show(self, offer: Offer) -> None:
        """Make the swarm of an offer, and what the trackers know, agree with its holding."""
        holding = self.holding(offer)
        if not self._is_current(offer):
            return
        if holding in (Holding.NOTHING, Holding.REJECTED):
            self._hide(offer)
            return
        swarm = self.swarm_of((offer.group, offer.manifest_id), offer.pieces)
        swarm.names.add(offer.name)
        if holding is not Holding.FETCHING:
            swarm.is_whole = offer.is_whole
            self._set_pieces(swarm, from_wire(offer.have, offer.pieces))
        self.announce(swarm)

    def _hide(self, offer: Offer) -> None:
        context = self._context
        swarm = context.swarms.get((offer.group, offer.manifest_id))
        if swarm is None or offer.name not in swarm.names:
            return
        context.agent.announcer.withdraw(offer.key)
        swarm.names.discard(offer.name)
        self.leave_if_unused(swarm, "it is no longer seeded")
        context.server.recheck()

    def leave_if_unused(self, swarm: Swarm, reason: str) -> None:
        """Leave a swarm that has no offer. While the version is being read, stay connected but offer no pieces."""
        if swarm.names:
            return
        is_fetching = swarm.key in self._fetching
        if not swarm.read_names:
            self._context.connections.leave_swarm(swarm, reason)
            if not is_fetching:
                self._context.swarms.remove(swarm)
        elif not is_fetching:
            swarm.is_whole = False
            self._set_pieces(swarm, 0)

    def _set_pieces(self, swarm: Swarm, have: PieceSet) -> None:
        """Tell the connected peers which pieces this peer has now."""
        new, lost = swarm.add_pieces(have), without(swarm.have, have)
        if lost:
            swarm.remove_pieces(lost)
            self._context.connections.reopen(swarm)
        elif new:
            self._context.connections.push_have(swarm)

    def announce(self, swarm: Swarm) -> None:
        """Tell the trackers whether this peer has all of a swarm, for each name that offers it."""
        for name in swarm.names:
            key = ShareKey(swarm.group.name, name, swarm.manifest_id)
            offer = self._offers.get((swarm.group, name), {}).get(swarm.manifest_id)
            is_kept = offer is not None and offer.is_kept and swarm.group in self.keeping
            # A replica's copy goes on counting while another download of its version runs.
            self._context.agent.announcer.announce(key, complete=swarm.is_whole or is_kept, kept=is_kept)


def version_of(file: t.FileView) -> Version:
    return Version(
        manifest_id=file.manifest_id,
        number=file.version,
        kind=file.kind,
        size_bytes=file.size_bytes,
        shared_by=file.shared_by,
        shared_at=file.shared_at,
    )


def is_same_path(one: Path, other: Path) -> bool:
    """Whether both paths name the same file, though links may lead to its folder. The file need not exist."""
    if one == other:
        return True
    try:
        return one.name == other.name and one.parent.samefile(other.parent)
    except OSError:
        return False
