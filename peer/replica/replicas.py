"""The replicas of this peer, one for each kept group, and the commands for them. The groups are saved in the state database."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Final

import msgspec

from cluster.api import types as t
from cluster.api.tasks import cancel_and_wait
from peer.download.download import DownloadContext
from peer.download.manager import DownloadManager
from peer.errors import path_as_utf8
from peer.home.records import Copy, GroupKey
from peer.home.state_db import StateDatabase
from peer.paths import METADATA_FOLDER
from peer.replica import archive
from peer.replica.holder import forgotten_versions, kept_of
from peer.replica.replica import Keeping, Replica
from peer.sharing.publisher import Publisher
from peer.storage.unsafe_paths import reject_group_folder, reject_homes
from trimaran.errors import ConflictError, IntegrityError, NotFoundError
from trimaran.hints import command_line
from trimaran.reports import LocalReplica, State

_SETTING: Final = "kept/"  # then the user's name


def _load(database: StateDatabase, user: str) -> list[Keeping]:
    body = database.setting(_SETTING + user)
    return msgspec.msgpack.decode(body, type=list[Keeping]) if body is not None else []


def saved_keep_reports(database: StateDatabase, user: str) -> list[LocalReplica]:
    """Return reports about the kept groups of a peer that does not run. Blocks."""
    return [
        LocalReplica(
            group=each.group.name,
            folder=each.folder,
            quota_bytes=each.quota_bytes,
            reason="the daemon is not running",
        )
        for each in _load(database, user)
        if not each.is_ended
    ]


class Replicas:
    """They work between `start` and `stop`. For the event loop only. Methods raise TrimaranError, and OSError."""

    def __init__(
        self,
        context: DownloadContext,
        downloads: DownloadManager,
        publisher: Publisher,
        on_listed: Callable[[str, t.FilesResponse], None],
    ) -> None:
        self._context = context
        self._downloads = downloads
        self._publisher = publisher
        self._on_listed = on_listed
        self._saved: dict[GroupKey, Keeping] = {}
        self.by_group: dict[str, Replica] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}

    async def restore(self) -> None:
        """Load the kept groups, and find out which folders are there, before the peer announces what it keeps."""
        context = self._context
        for each in await asyncio.to_thread(_load, context.database, context.records_owner):
            self._saved[each.group] = each
            if not each.is_ended:
                self.by_group[each.group.name] = Replica(context, self._downloads, each, self._on_listed)
        for replica in self.by_group.values():
            await replica.check_folder()
            replica.holder.refresh()

    def start(self) -> None:
        for name in self.by_group.keys() - self._tasks.keys():
            self._context.agent.join_group(name)
            self._tasks[name] = self._context.run_in_background(self.by_group[name].run())

    async def stop(self) -> None:
        await cancel_and_wait(*self._tasks.values())

    def tell(self, group: str, news: Callable[[Replica], None]) -> None:
        if (replica := self.by_group.get(group)) is not None:
            news(replica)

    # --- commands -------------------------------------------------------------------------------

    def folder_of(self, group: GroupKey) -> Path | None:
        return Path(self._saved[group].folder) if group in self._saved else None

    async def check_folder(self, group: GroupKey, folder: Path) -> None:
        """Raise TrimaranError unless a folder can become this peer's folder for a group."""
        reject_group_folder(group.name, folder)
        await asyncio.to_thread(reject_homes, self._context.home.folder, folder / METADATA_FOLDER)
        path_as_utf8(folder)
        for each in self._saved.values():
            other = Path(each.folder)
            if other != folder and (folder.is_relative_to(other) or other.is_relative_to(folder)):
                raise _unusable(folder, f"overlaps the replica folder {other}")
        copies = self._context.catalog.copies.values()
        if any(each.kept is None and folder.is_relative_to(each.path) for each in copies):
            raise _unusable(folder, "is in a shared or downloaded folder")
        owner = await asyncio.to_thread(archive.owner_of, folder)
        if owner is not None and owner[0] != str(group):
            raise _unusable(folder, "contains the files of another group")
        if owner is not None and group not in self._saved:
            raise ConflictError(
                f"{folder} is the replica folder of another home. Nothing was changed.",
                code="folder-in-use",
                hint="Choose a new folder. If that home is lost, share any missing file from the old folder.",
            )
        if owner is None and not await asyncio.to_thread(archive.is_empty, folder):
            raise _unusable(folder, "is not empty, and a replica needs its own folder")
        before = self.folder_of(group)
        if before and before != folder and (await asyncio.to_thread(archive.owner_of, before)) is not None:
            raise ConflictError(
                f"The replica of {group.name} is in {before}. Nothing was changed.",
                code="kept-elsewhere",
                hint=f"Move that folder to {folder}, or delete it. Then repeat the command.",
            )

    async def keep(self, group: GroupKey, folder: Path, quota_bytes: int) -> LocalReplica:
        """Keep a group in a folder that `check_folder` has accepted. The trackers know the replica already."""
        before, catalog = self.folder_of(group), self._context.catalog
        await self._end(group.name)
        await asyncio.to_thread(archive.take_folder, folder, group, self._context.peer_id)
        moved = [each for each in catalog.copies.values() if each.kept is not None and each.group == group]
        if before is not None and before != folder:
            try:
                await asyncio.to_thread(self._context.store.index.move_folder, group, moved, before, folder)
            finally:
                for copy in moved:
                    catalog.note_path(copy)
        self._saved[group] = Keeping(group=group, folder=str(folder), quota_bytes=quota_bytes)
        await self._save()
        # The folder may be a new and empty one.
        await asyncio.to_thread(self._context.trash.rows, folder)
        for copy in moved:
            if copy.version is not None:
                await catalog.inspect(copy, reads=False)
            await catalog.refresh(group, copy.name)
        replica = Replica(self._context, self._downloads, self._saved[group], self._on_listed)
        self.by_group[group.name] = replica
        await self._publisher.flush_announcements()  # the trackers must know that this peer runs
        await replica.try_round()
        self.start()
        return await replica.report()

    async def unkeep(self, name: str) -> bool:
        """Return whether the group was kept. Its files stay."""
        if was_kept := name in self.by_group:
            await self._end(name)
            await self._save()
        return was_kept

    async def _end(self, name: str) -> None:
        await cancel_and_wait(self._tasks.pop(name, None))
        if (replica := self.by_group.pop(name, None)) is None:
            return
        replica.keeping.is_ended = True
        self._context.catalog.set_keeping(replica.keeping.group, is_keeping=False)
        for copy in replica.holder.copies.values():
            if (download := self._downloads.unfinished.get(copy.id)) is not None:
                await download.stop(State.WAITING)

    async def _save(self) -> None:
        body = msgspec.msgpack.encode(list(self._saved.values()))
        await asyncio.to_thread(
            self._context.database.put_setting, _SETTING + self._context.records_owner, body
        )

    async def reports(self) -> list[LocalReplica]:
        return [await replica.report() for _, replica in sorted(self.by_group.items())]

    async def verify(self, group: str, name: str) -> None:
        """Read all that is kept of a file. Raises IntegrityError if some of it is damaged."""
        replica = self.by_group.get(group)
        for copy in self._copies(group, name):
            if replica is not None and not await replica.holder.read_again(copy, is_slow=False):
                raise IntegrityError(
                    f"The replica's copy of {group}/{name} is corrupt, in its current or an earlier version.",
                    code="integrity",
                    hint=f"It is repaired from other peers automatically. To see the progress: {command_line('replica list')}",
                )

    def _copies(self, group: str, name: str) -> list[Copy]:
        replica = self.by_group.get(group)
        return [each for each in replica.holder.copies.values() if each.name == name] if replica else []

    # --- what the trackers have forgotten -------------------------------------------------------

    def forgotten(self, group: str, name: str) -> Copy:
        for copy in self._copies(group, name):
            if forgotten_versions(copy):
                return copy
        raise NotFoundError(
            f"This device has no orphaned versions of {group}/{name}.",
            code="not-found",
            hint=f"To list its replicas: {command_line('replica list')}",
        )

    async def publish_forgotten(self, copy: Copy) -> t.FileView:
        """Publish the forgotten versions of a file again, in their order, and return the last."""
        context, kept, replica = self._context, kept_of(copy), self.by_group[copy.group.name]
        shared = f"{copy.group.name}/{copy.name}"
        async with replica.lock:
            current, published = await self._publisher.file_in_group(copy.group.name, copy.name), None
            if current is not None and current.file_id != copy.file_id:
                raise ConflictError(
                    f"Another file has the name {shared} now. Nothing was restored.",
                    code="conflict",
                    hint=f"Rename that file first: {command_line('mv', shared, 'NEW-NAME')}",
                )
            if current is None and not kept.is_forgotten:
                raise ConflictError(
                    f"The trackers list {shared} as deleted. Nothing was restored.",
                    code="conflict",
                    hint=f"First restore the versions that they know: {command_line('restore', shared)}",
                )
            for manifest_id in forgotten_versions(copy):
                manifest = await asyncio.to_thread(context.store.manifest, manifest_id)
                if manifest is None or not await asyncio.to_thread(
                    archive.has_all_files, context, copy, manifest_id
                ):
                    continue
                message = f"restored from a replica; it was version {kept.versions[manifest_id].number}"
                published = current = await self._publisher.publish(
                    copy, manifest, replaces=current, message=message
                )
                copy.file_id = current.file_id
                for version in kept.versions.values():
                    version.is_forgotten |= kept.is_forgotten
                kept.is_forgotten = False
                await context.catalog.save(copy)
        if published is None:
            raise IntegrityError(
                f"This replica has only parts of the orphaned versions of {shared}. Nothing was restored.",
                code="integrity",
                hint=f"Copy what you need from {copy.path}, then run: {command_line('rm', shared, purge=True)}",
            )
        await replica.try_round(looks_at_all=True)
        await self._publisher.flush_announcements()
        return published

    async def delete_forgotten(self, copy: Copy) -> None:
        replica = self.by_group[copy.group.name]
        async with replica.lock:
            if kept_of(copy).is_forgotten:
                await replica.holder.delete(copy)
                return
            # As if they had been withdrawn. One that is still in place ends when another has replaced it.
            for manifest_id in forgotten_versions(copy):
                kept_of(copy).versions[manifest_id].is_purged = True
            await self._context.catalog.save(copy)
        replica.look_at_all()


def _unusable(folder: Path, why: str) -> ConflictError:
    return ConflictError(
        f"{folder} {why}. Nothing was changed.", code="folder-in-use", hint="Choose a new folder."
    )
