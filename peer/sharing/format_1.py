"""Homes of earlier builds, whose shares have manifests of format 1: one run of bytes, with a hash for each piece.

At the start, `take_over_records` turns their records into copies. `Conversion` then reads each copy once. A file whose old
pieces are right is known to be the group's, and gets a row in the index. If the whole share is right and the user may
replace it, the conversion is published. Other holders then find that they have the bytes. No file is changed or deleted,
except the hidden parts of unfinished downloads, which begin again.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import os
import secrets
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

import msgspec
from blake3 import blake3
from msgspec.structs import replace

from cluster.client.errors import TrackerError
from peer.home.home import Home
from peer.home.records import Copy, GroupKey, Version
from peer.home.state_db import StateDatabase
from peer.manifest import FORMAT, ManifestError
from peer.sharing.catalog import SharingContext, version_of
from peer.sharing.choices import Choices, SavedChoices
from peer.sharing.fetcher import Asked, Fetcher
from peer.sharing.publisher import Publisher
from peer.storage.atomic import remove_tree
from peer.storage.hasher import with_folder_rows
from peer.storage.scanner import Scan, Seen
from peer.storage.store import opened
from trimaran.errors import TrimaranError
from trimaran.hints import command_line
from trimaran.reports import State

log = logging.getLogger("trimaran.peer.sharing")

RETRY_SECONDS: Final = 10.0  # while a disk is away, or the trackers cannot take the conversion
_READ_BYTES: Final = 1 << 20
CONVERTING: Final = "it is of an earlier version of Trimaran, and is being converted"


def take_over_records(home: Home, database: StateDatabase) -> None:
    """Blocks. Raises OSError."""
    if not database.read("SELECT 1 FROM sqlite_master WHERE name='records'", ()):
        return
    records = [msgspec.msgpack.decode(body) for (body,) in database.read("SELECT body FROM records", ())]
    for record in records:
        if record.get("part"):
            log.warning("%s/%s was unfinished, and must be fetched again", record["group"], record["name"])
            remove_tree(Path(record["part"]))
    with database.transaction() as sql:
        copies = {}
        for record in sorted(records, key=lambda each: each["state"] == "complete"):
            if not record.get("part"):
                copies[record["user"], record["group"], record["name"], record["path"]] = _copy_of(
                    record, database
                )
        for copy in copies.values():
            database.put_copy(copy)
        sql.execute("DROP TABLE records")
        sql.execute("DROP TABLE prints")
        sql.execute("DELETE FROM settings WHERE name LIKE 'selected/%'")
    remove_tree(home.folder / "maps")


def _copy_of(record: dict[str, Any], database: StateDatabase) -> Copy:
    group, saved = (
        GroupKey(record["group"], record.get("group_id", 0)),
        SavedChoices(database, record["group"]),
    )
    path = Path(record["path"])
    copy = Copy(
        id=secrets.randbits(62),
        user=record["user"],
        group=group,
        name=record["name"],
        path=str(Path(os.path.realpath(path.parent), path.name)),
        file_id=record.get("file_id"),
        version=Version(
            manifest_id=record["manifest_id"],
            number=0,
            is_format_1=True,
            kind=record["kind"],
            size_bytes=record["size_bytes"],
            shared_by=record.get("shared_by") or record["user"],
        ),
        state=State.WAITING,
        is_source=record["origin"] == "share",
        is_watched=record.get("watch", False),
        is_removed=record.get("is_removed", False),
        is_format_1=True,
    )
    if copy.is_source:
        exclude, takes_secrets = tuple(record.get("exclude", ())), record.get("takes_secrets", False)
        saved.save(
            Choices(
                name=copy.name,
                path=copy.path,
                group_id=group.id,
                exclude=exclude,
                takes_secrets=takes_secrets,
            )
        )
    return copy


def _is_left(copy: Copy) -> bool:
    """Whether a copy still has a version of format 1."""
    return copy.version is not None and copy.version.is_format_1 and not copy.is_removed


class Conversion:
    def __init__(self, context: SharingContext, publisher: Publisher) -> None:
        self._context = context
        self._publisher = publisher
        self._is_stopped = False
        self._read: dict[int, bool] = {}  # by the id of a copy that has its rows: whether all of it is right

    async def run(self) -> None:
        """Convert until nothing is left, and join the versions that other holders have converted."""
        catalog = self._context.catalog
        try:
            while left := [copy for copy in catalog.copies.values() if _is_left(copy)]:
                for copy in left:
                    try:
                        async with self._publisher.lock(copy.group.name, copy.name):
                            if copy.is_format_1 and copy.id in catalog.copies:
                                await self._convert(copy)
                            if _is_left(copy) and copy.id in catalog.copies:
                                await self._join(copy)
                    except (TrimaranError, TrackerError) as error:
                        catalog.notes[copy.id] = f"{CONVERTING}: {error.message}"
                    except (OSError, ManifestError) as error:
                        catalog.notes[copy.id] = f"{CONVERTING}: {error}"
                if any(map(_is_left, left)):
                    await asyncio.sleep(RETRY_SECONDS)
        finally:
            self._is_stopped = True

    async def _convert(self, copy: Copy) -> None:
        context, publisher, loop = self._context, self._publisher, asyncio.get_running_loop()
        assert copy.version is not None
        await context.agent.ensure_token(copy.group.name)
        if context.agent.credentials.is_earlier_group(*copy.group):
            raise OSError("its group was deleted")
        source = Scan(Path(copy.path), copy.version.kind)
        context.catalog.notes.setdefault(copy.id, CONVERTING)
        if copy.id not in self._read:
            await asyncio.to_thread(os.stat, copy.path)
            right, is_whole = await loop.run_in_executor(context.file_threads, self._check, copy, source)
            hasher = await publisher.hash(source, right, copy.group, copy.name, lambda _: None)
            files = {
                path: replace(row, ctime_ns=row.ctime_ns if copy.is_source else 0)
                for path, row in hasher.rows.items()
            }
            rows = with_folder_rows(files, [*source.empty_folders, *([copy.top] * (source.kind == "folder"))])
            await asyncio.to_thread(context.store.index.change, copy, rows)
            self._read[copy.id] = is_whole and not hasher.changed
        current = await publisher.file_in_group(copy.group.name, copy.name)
        if current is None or copy.is_before(current.file_id):
            raise OSError("the group does not have it any more")
        rows = await asyncio.to_thread(context.store.index.rows, copy)
        is_own_turn = current.manifest_id in (copy.version.manifest_id, copy.publishing)
        if is_own_turn and self._read[copy.id]:
            manifest, was_source = await publisher.make_manifest(source, rows), copy.is_source
            try:
                file = await publisher.publish(
                    copy, manifest, replaces=current, message=f"converted to format {FORMAT}"
                )
            except TrimaranError as error:
                if error.code not in ("denied", "conflict"):
                    raise
            else:
                await publisher.record(copy, file, manifest, rows)
                copy.is_source = was_source
                await context.catalog.save(copy)
                return
        copy.is_format_1, copy.state = False, State.COMPLETE
        await context.catalog.save(copy)

    async def _join(self, copy: Copy) -> None:
        """Offer what a copy has of the group's version, once that is of the new format."""
        context, catalog = self._context, self._context.catalog
        current = context.agent.cache.file(copy.group.name, copy.name)
        current = current or await self._publisher.file_in_group(copy.group.name, copy.name)
        if current is None or copy.update is not None or copy.is_before(current.file_id):
            return
        if current.format != FORMAT:
            again = command_line("share", copy.path, group=copy.group.name, replace=True)
            catalog.notes[copy.id] = (
                f"not offered: the group has it in an earlier format. {current.shared_by} can convert it by running this "
                f"version of Trimaran with an unchanged copy. Or share it as it is now: {again}"
            )
            return
        asked = Asked(copy.group, copy.name, current.manifest_id, patience_seconds=0)
        manifest = await Fetcher(context, asked).manifest()
        await catalog.offer(copy.group, copy.name, manifest)
        rows = await asyncio.to_thread(context.store.index.rows, copy)
        own = (
            await self._publisher.make_manifest(Scan(Path(copy.path), manifest.kind), rows) if rows else None
        )
        assert copy.version is not None
        is_same = own is not None and own.has_content_of(manifest)
        copy.version = version_of(current) if is_same else replace(copy.version, is_format_1=False)
        catalog.notes.pop(copy.id, None)
        await catalog.save(copy)

    def _check(self, copy: Copy, source: Scan) -> tuple[set[str], bool]:
        """Hash the old pieces, and add the files that are there to the scan. Return those all of whose pieces are right,
        and whether that is all of them. Blocks."""
        assert copy.version is not None
        try:
            encoded = self._context.home.manifest_file(copy.version.manifest_id).read_bytes()
        except FileNotFoundError:
            return set(), False
        if hashlib.sha256(encoded).hexdigest() != copy.version.manifest_id:
            return set(), False
        _, _, algorithm, piece_bytes, entries, empty_folders, hashes = msgspec.msgpack.decode(encoded)
        new_hash: Callable[[], Any] = hashlib.sha256 if algorithm == "sha256" else blake3
        source.empty_folders += [f"{copy.top}/{path}" for path in empty_folders]
        paths = [f"{copy.top}/{entry[0]}".rstrip("/") for entry in entries]
        total_bytes, at, digest = sum(entry[1] for entry in entries), 0, new_hash()
        wrong: set[str] = set()
        in_piece: set[str] = set()
        for path, (_, size_bytes, *_) in zip(paths, entries, strict=True):
            with suppress(OSError):
                if (seen := Seen.of((copy.folder / path).stat())).signature.size_bytes == size_bytes:
                    source.files[path] = seen
            offset = 0
            while offset < size_bytes and not self._is_stopped:
                count = min(_READ_BYTES, size_bytes - offset, piece_bytes - at % piece_bytes)
                with suppress(OSError), opened(str(copy.folder / path)) as file:
                    digest.update(os.pread(file, count, offset))
                in_piece.add(path)
                offset, at = offset + count, at + count
                if at % piece_bytes == 0 or at == total_bytes:
                    index = (at - 1) // piece_bytes
                    wrong |= in_piece if digest.digest() != hashes[32 * index : 32 * index + 32] else set()
                    in_piece, digest = set(), new_hash()
        right = source.files.keys() - wrong
        return right, len(right) == len(paths)
