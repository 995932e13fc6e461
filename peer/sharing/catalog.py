"""The share catalog: the records of all complete files and folders of this peer, and which of them it offers.

`publisher.py` adds the files that the user shares, and `download/` adds complete downloads. `source_watch.py` reports
changed files. When a share is offered or not offered any more, the catalog informs the piece server, the connections and the
trackers.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from collections.abc import AsyncIterator, Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Final, Protocol, TypeVar
from weakref import WeakValueDictionary

import msgspec

from cluster.api.types import FilesAnswer, FileView
from peer.bitfield import PieceSet, full_mask, without
from peer.home.home import Home
from peer.home.state_db import ShareKey, ShareRecord, StateDatabase
from peer.manifest import Manifest, StatSignature
from peer.sharing.inspection import Inspection, inspect, signatures_for
from peer.sharing.server import PieceServer
from peer.storage.content import Content, SourceChangedError
from peer.storage.verification import is_piece_wrong
from peer.swarm.connections import SwarmConnections
from peer.swarm.swarm import Swarm, SwarmKey, Swarms
from peer.tracker.agent import TrackerAgent
from peer.tracker.trackers import Trackers
from trimaran.errors import TrimaranError
from trimaran.hints import command_line
from trimaran.reports import State

EARLIER_GROUP: Final = (
    "the group was deleted, and another group has its name; share it again to offer it there"
)
TAKEN_OFF: Final = "it was taken off the group"

T = TypeVar("T")
log = logging.getLogger("trimaran.peer.sharing")

RETRY_SECONDS: Final = 10.0  # before files are read again that could not be opened


class SharingContext(Protocol):
    """The parts of the running peer that sharing uses. `Engine` implements it."""

    user: str
    peer_id: str
    cores: int
    home: Home
    database: StateDatabase
    client: Trackers
    agent: TrackerAgent
    swarms: Swarms
    connections: SwarmConnections
    server: PieceServer
    file_threads: ThreadPoolExecutor
    piece_threads: ThreadPoolExecutor

    def run_in_background(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]: ...
    def announce(self, swarm: Swarm) -> None: ...


class ShareCatalog:
    """The records of complete shares, in memory (`records`) and in the state database. A file may have records of
    several versions, if they are stored at different paths."""

    def __init__(self, context: SharingContext) -> None:
        self._context = context
        self.records: dict[ShareKey, ShareRecord] = {}
        self._being_replaced: dict[ShareKey, ShareRecord] = {}  # taken out of `records` by `replacing`
        # One inspection of a share at a time. Weak: a lock exists only while an inspection holds it or waits for it.
        self._locks: WeakValueDictionary[ShareKey, asyncio.Lock] = WeakValueDictionary()
        self._is_stopped = threading.Event()

    def listed(self) -> list[ShareRecord]:
        """Return the shares that users see. A version that is being replaced is listed until the new one is saved."""
        return list((self._being_replaced | self.records).values())

    def find(self, group: str, name: str) -> list[ShareRecord]:
        """Return all versions of a shared file."""
        return [record for record in self.records.values() if (record.group, record.name) == (group, name)]

    def has_version(self, key: SwarmKey) -> bool:
        """Whether the user has shared this content in this group, or has downloaded all of it from there."""
        return any(record.swarm_key == key and not record.is_removed for record in self.records.values())

    async def save_complete(
        self, record: ShareRecord, signatures: Sequence[StatSignature], replaced: Sequence[ShareRecord] = ()
    ) -> None:
        """Save the record of a complete share and the signatures of its files. Delete the `replaced` records in the
        same transaction. Raises OSError.

        A version has one record. A downloaded copy does not take it from a share with choices, whose watch would end.
        """
        own = self.records.get(record.key)
        if (
            own is not None
            and not own.is_removed
            and (own.watch or own.exclude)
            and (record.origin, record.group_id) == ("get", own.group_id)
            and await asyncio.to_thread(os.path.lexists, own.path)
        ):
            if own.path != record.path:
                for each in replaced:
                    await asyncio.to_thread(self._context.database.delete, each)
                return
            record = msgspec.structs.replace(own, state=State.COMPLETE, reason="", damaged=False)
        await asyncio.to_thread(self._context.database.put_complete, record, signatures, replaced)
        self.records[record.key] = record

    async def delete(self, record: ShareRecord) -> None:
        """Delete a record and stop offering the share; its files stay. On a full disk, raise OSError instead."""
        del self.records[record.key]
        try:
            await asyncio.to_thread(self._context.database.delete, record)
        except OSError:
            self.records[record.key] = record
            raise
        self.stop_offering(record, "no longer shared")

    # --- states ---------------------------------------------------------------------------------

    def set_state(self, record: ShareRecord, state: State, reason: str) -> asyncio.Task[None]:
        """Change the state of a record, and save it in the background; the returned task ends when it is saved. A share
        that waits for a right is not offered any more; `offer` undoes that."""
        changed = msgspec.structs.replace(record, state=state, reason=reason, damaged=False)
        self.records[record.key] = changed
        if state is State.WAITING:
            self.stop_offering(record, reason)
        elif state is not State.COMPLETE:
            log.warning("%s/%s: %s", record.group, record.name, reason)
        return self._context.run_in_background(self._save(changed))

    async def _save(self, record: ShareRecord) -> None:
        """Save a record, unless it was changed or deleted meanwhile. Only log a full disk, because the next inspection
        finds the same state again."""
        if self.records.get(record.key) is not record:
            return
        try:
            await asyncio.to_thread(self._context.database.put, record)
            if (present := self.records.get(record.key, record)) is not record:
                await self._save(present)  # this write may have come after that of the newer record
        except OSError as error:
            log.warning("not saved: %s/%s: %s", record.group, record.name, error.strerror or error)

    async def check(self, record: ShareRecord, doubted: PieceSet = 0) -> ShareRecord:
        """Hash the pieces of the files that look different, and the `doubted` pieces. Offer those that are right. Return
        the new record of the share."""
        context = self._context
        async with self._locks.setdefault(record.key, asyncio.Lock()):
            current = self.records.get(record.key, record)
            try:
                inspection = await asyncio.get_running_loop().run_in_executor(
                    context.file_threads,
                    lambda: inspect(
                        context.home, context.database, current, doubted, is_stopped=self._is_stopped.is_set
                    ),
                )
            except OSError as error:  # this process has too many open files
                log.warning("%s cannot be read now: %s", record.path, error.strerror)
                context.run_in_background(self._check_later(record, doubted))
                return current
            return await self.update(inspection)

    async def check_copies(self, key: SwarmKey, doubted: PieceSet = 0) -> None:
        """Check all shares of a version, for example before a download copies from them."""
        for record in list(self.records.values()):
            if record.swarm_key == key and record.state is not State.WAITING:
                await self.check(record, doubted)

    async def add_verified(
        self, record: ShareRecord, manifest: Manifest, signatures: Sequence[StatSignature]
    ) -> ShareRecord:
        """Save and offer a share whose files were just hashed and are right. Return its record. Raises OSError."""
        known = self.records.get(record.key)
        if known and not known.is_removed and (known.path, known.group_id) == (record.path, record.group_id):
            record = msgspec.structs.replace(known, state=State.COMPLETE, reason="", damaged=False)
        stored = await asyncio.to_thread(signatures_for, self._context.database, record)
        if record != known or stored != signatures:
            async with self.replacing(record) as replaced:
                await self.save_complete(record, signatures, replaced)
        self.offer(record, manifest, Content(Path(record.path), manifest.layout, signatures))
        return record

    async def _check_later(self, record: ShareRecord, doubted: PieceSet) -> None:
        await asyncio.sleep(RETRY_SECONDS)
        await self.check(record, doubted)

    def stop_inspections(self) -> None:
        """End the inspections that run in threads, because the peer stops."""
        self._is_stopped.set()

    async def update(self, inspection: Inspection) -> ShareRecord:
        """Give a share the state that an inspection found, and offer the pieces that it has. Return its new record."""
        record = inspection.record
        present = self.records.get(record.key)
        if present is None:
            return msgspec.structs.replace(record, state=State.MISSING, reason="it is no longer shared")
        if present is not record or self._is_stopped.is_set():  # it changed during the inspection
            return present
        if record.is_removed:
            return record
        if self._is_of_earlier_group(record):
            await self.set_state(record, State.WAITING, EARLIER_GROUP)
            return self.records.get(record.key, record)
        saved = None
        if (inspection.state, inspection.reason) != (record.state, record.reason) or record.damaged:
            saved = self.set_state(record, inspection.state, inspection.reason)
        if inspection.manifest is not None:
            content = Content(Path(record.path), inspection.manifest.layout, inspection.signatures)
            self.offer(record, inspection.manifest, content, inspection.have)
        else:
            self._withdraw(record, inspection)
        if saved is not None:
            await saved
        if inspection.unread:
            self._context.run_in_background(self.check(record, inspection.unread))
        return self.records.get(record.key, record)

    # --- offering -------------------------------------------------------------------------------

    def offer(
        self, record: ShareRecord, manifest: Manifest, content: Content, have: PieceSet | None = None
    ) -> None:
        """Serve a share to its group, and announce it. `have` are the pieces that its files have; None: all."""
        context = self._context
        swarm = context.swarms.get(record.swarm_key)
        have = full_mask(manifest.pieces) if have is None else have
        if swarm is None:
            swarm = Swarm(context.peer_id, record.group, record.group_id, manifest, content, have)
            context.swarms.add(swarm)
        elif swarm.withdrawn_reason:
            swarm.content, swarm.withdrawn_reason = content, None
            swarm.names.clear()  # these offers were for the changed files
            self._set_pieces(swarm, have)
        elif swarm.content.path == content.path or (have == swarm.all_pieces and not swarm.is_complete):
            swarm.content = content
            self._set_pieces(swarm, have)
        swarm.names.add(record.name)
        context.agent.join_group(record.group)
        context.announce(swarm)

    def _set_pieces(self, swarm: Swarm, have: PieceSet) -> None:
        """Tell the connected peers which pieces this peer has now."""
        connections = self._context.connections
        new, lost = swarm.add_pieces(have), without(swarm.have, have)
        if lost:
            swarm.remove_pieces(lost)
            connections.reopen(swarm)
        elif new:
            connections.push_have(swarm)

    def stop_offering(self, record: ShareRecord, reason: str) -> None:
        """Stop offering a share to its group under its name. The same content may still be offered to other groups, or
        under other names."""
        context = self._context
        context.agent.announcer.withdraw(record.key)
        swarm = context.swarms.get(record.swarm_key)
        if swarm is None:
            return
        swarm.names.discard(record.name)
        if not swarm.names:
            context.connections.leave_swarm(swarm, reason)
            context.swarms.remove(swarm)
        context.server.recheck()

    # --- changed files --------------------------------------------------------------------------

    def source_changed(self, swarm: Swarm, change: SourceChangedError) -> None:
        """Stop serving the pieces of a changed file at once, and find out in the background which are still right."""
        layout = swarm.manifest.layout
        touched = layout.pieces_of_file(change.file_index) if change.file_index >= 0 else range(layout.pieces)
        self._doubt(swarm, (1 << touched.stop) - (1 << touched.start))

    async def find_damage(self, swarm: Swarm, index: int) -> bool:
        """Hash a piece that another peer received wrong. Return whether it is wrong on this peer's disk. If so, stop
        serving it, and hash all pieces of its files in the background."""
        is_wrong = await asyncio.get_running_loop().run_in_executor(
            self._context.piece_threads, is_piece_wrong, swarm.content, swarm.manifest, index
        )
        if is_wrong and swarm.driver is None:
            layout = swarm.manifest.layout
            doubted = 0
            for file_index, _, _ in layout.spans(index):
                touched = layout.pieces_of_file(file_index)
                doubted |= (1 << touched.stop) - (1 << touched.start)
            log.warning("piece %d of %s is wrong on this disk", index, swarm.content.path)
            self._doubt(swarm, 1 << index, doubted)
        return is_wrong

    def _doubt(self, swarm: Swarm, withdrawn: PieceSet, doubted: PieceSet = 0) -> None:
        """Stop serving the `withdrawn` pieces, and inspect the shares with this content. The inspection hashes the pieces
        of files that look different, and the `doubted` pieces."""
        if swarm.withdrawn_reason or not withdrawn & swarm.have:
            return  # an inspection was started already
        self._set_pieces(swarm, without(swarm.have, withdrawn))
        self._context.announce(swarm)
        for record in self._records_of(swarm):
            is_served = Path(record.path) == swarm.content.path
            self._context.run_in_background(self.check(record, doubted if is_served else 0))

    def _withdraw(self, record: ShareRecord, inspection: Inspection) -> None:
        """Stop serving a share of which no piece is left, and answer later requests with that reason. If the same content
        is also shared from another path, serve it from there."""
        context = self._context
        context.agent.announcer.withdraw(record.key)
        swarm = context.swarms.get(record.swarm_key)
        if swarm is None:
            return
        if swarm.content.path != Path(record.path):
            if swarm.driver is None:  # a download of this version may offer it under the same name
                self.stop_offering(record, inspection.reason)
            return
        if inspection.signatures:  # the source watch compares the files with these
            swarm.content = Content(swarm.content.path, swarm.manifest.layout, inspection.signatures)
        if swarm.withdrawn_reason:
            return
        swarm.withdrawn_reason = inspection.reason or "its files are gone"
        context.connections.leave_swarm(swarm, "its source changed")
        for other in self._records_of(swarm):
            if other.key != record.key:
                context.run_in_background(self.check(other))

    def offer_remains(self, key: SwarmKey) -> None:
        """Offer what damaged shares of a version still have, after a download of that version has left the swarm."""
        for record in list(self.records.values()):
            if record.swarm_key == key and record.state is State.CHANGED:
                self._context.run_in_background(self.check(record))

    def _records_of(self, swarm: Swarm) -> list[ShareRecord]:
        """Return the shares with the content of a swarm, without those that wait for a right."""
        return [
            record
            for record in self.records.values()
            if record.swarm_key == swarm.key and record.state is not State.WAITING
        ]

    # --- replacing a version --------------------------------------------------------------------

    async def previous_version(self, new: ShareRecord) -> Manifest | None:
        """Return the manifest of the version that this peer last downloaded to the path of `new`; None if there is none.

        That copy may be deleted. A version that the user shared from there may be the only one, so it does not count.
        """
        for record in self._other_versions_at(new):
            if record.origin == "share" or record.group_id != new.group_id:
                return None
            manifest = await asyncio.to_thread(self._context.home.load_manifest, record.manifest_id)
            if manifest is not None:
                return manifest
        return None

    @asynccontextmanager
    async def replacing(self, new: ShareRecord) -> AsyncIterator[list[ShareRecord]]:
        """Context manager for replacing the files at `new.path`. Stops offering other versions stored there, and yields
        their records for `save_complete`; if the body raises, offers them again."""
        replaced = self._other_versions_at(new)
        for record in replaced:
            self._being_replaced[record.key] = self.records.pop(record.key)
            self.stop_offering(record, "another version replaces it")
        try:
            for record in replaced:
                swarm = self._context.swarms.get(record.swarm_key)
                if swarm is not None and swarm.content.path == Path(record.path):
                    await self._serve_from_another_path(swarm)
            yield replaced
        except (OSError, TrimaranError):
            for record in replaced:
                self.records[record.key] = record
                await self.check(record)
            raise
        finally:
            for record in replaced:
                self._being_replaced.pop(record.key, None)

    def _other_versions_at(self, new: ShareRecord) -> list[ShareRecord]:
        """Return the other versions of the same shared file that are stored at the path of `new`."""
        path = _real_path(new)
        return [
            record
            for record in self.find(new.group, new.name)
            if record.manifest_id != new.manifest_id and _real_path(record) == path
        ]

    async def _serve_from_another_path(self, swarm: Swarm) -> None:
        """Serve a swarm from another complete share of the same content, before its present files are replaced."""
        for record in list(self.records.values()):
            if record.swarm_key == swarm.key and record.state is State.COMPLETE:
                signatures = await asyncio.to_thread(signatures_for, self._context.database, record)
                if signatures is not None:
                    swarm.content = Content(Path(record.path), swarm.manifest.layout, signatures)
                    return

    # --- rights ---------------------------------------------------------------------------------

    def group_lost(self, group: str, reason: str) -> None:
        """Stop offering all shares of a group that this user is no longer a member of."""
        reason += f"; to remove its rows: {command_line('unshare', group)}"
        for record in list(self.records.values()):
            if record.group == group and not record.is_removed:
                self.set_state(record, State.WAITING, reason)

    def group_identified(self, group: str, group_id: int) -> None:
        """See `TrackerEvents.group_identified`."""
        for record in list(self.records.values()):
            if record.is_of(group, 0):
                self._identified(msgspec.structs.replace(record, group_id=group_id))

    def _identified(self, record: ShareRecord) -> None:
        """Save a record that has got a new id, and inspect it again. A running inspection of the old record is void."""
        self.records[record.key] = record
        self._context.run_in_background(self._save(record))
        self._context.run_in_background(self._check_unless_waiting(record.key))

    async def _check_unless_waiting(self, key: ShareKey) -> None:
        if (record := self.records.get(key)) is not None and record.state is not State.WAITING:
            await self.check(record)

    def stop_earlier_group(self, group: str) -> None:
        """Stop offering shares that belong to an earlier group of the same name. Its members had a right to them; the
        members of the new group have none."""
        for record in list(self.records.values()):
            if record.group == group and record.reason != EARLIER_GROUP and self._is_of_earlier_group(record):
                self.set_state(record, State.WAITING, EARLIER_GROUP)

    def _is_of_earlier_group(self, record: ShareRecord) -> bool:
        return self._context.agent.credentials.is_earlier_group(record.group, record.group_id)

    def files_listed(self, group: str, listed: FilesAnswer) -> None:
        """Stop offering the files that were removed while this peer did not watch."""
        files = {file.name: file for file in listed.files}
        for record in list(self.records.values()):
            if record.group != group:
                continue
            file = files.get(record.name)
            if record.file_id is None:
                record = msgspec.structs.replace(record, file_id=file.file_id if file else 0)
                self._identified(record)
            if file is not None:
                self._compare(record, file)
            elif record.is_before(listed.revision) and record.state is not State.WAITING:
                self.share_rejected(record.key, TAKEN_OFF)

    def file_published(self, file: FileView) -> None:
        for record in self.find(file.group, file.name):
            self._compare(record, file)
        self._context.run_in_background(self.offer_again(file.group, file.name, file.manifest_id))

    def _compare(self, record: ShareRecord, file: FileView) -> None:
        """Any member can publish the name and the hash of a removed file. That brings its bytes back only if they had
        come from this member."""
        if record.is_removed or not record.is_before(file.file_id):
            return
        if (record.manifest_id, record.shared_by) == (file.manifest_id, file.shared_by):
            self._identified(
                msgspec.structs.replace(record, file_id=file.file_id, state=State.COMPLETE, reason="")
            )
        else:
            reason = f"not offered: {TAKEN_OFF}, and {file.shared_by} has shared another file under its name"
            self.set_state(msgspec.structs.replace(record, is_removed=True), State.WAITING, reason)

    def file_removed(self, group: str, name: str) -> None:
        """Stop offering a file that was removed from its group."""
        for record in self.find(group, name):
            self.share_rejected(record.key, TAKEN_OFF)

    def share_rejected(self, key: ShareKey, reason: str) -> None:
        """Stop offering a share that the trackers do not accept: the file was removed, or the user is no member."""
        record = self.records.get(key)
        if record is not None:
            self.set_state(record, State.WAITING, f"not offered: {reason}")

    async def offer_again(self, *key_prefix: str) -> None:
        """Offer shares that waited for a right, or for their file to be in the group again."""
        for record in list(self.records.values()):
            if record.state is State.WAITING and record.key[: len(key_prefix)] == key_prefix:
                await self.check(record)


def _real_path(record: ShareRecord) -> Path:
    """Return the path of a share, without links in the folders above it."""
    path = Path(record.path)
    return path.parent.resolve() / path.name
