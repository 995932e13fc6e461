"""The holder: looks after the files that a replica has of one group. It names them, reads them again, and lets them go.

It deletes only on the trackers' word: they have granted a release, an admin has purged a file, or a removed file's 30
days are over by their clock and by this device's. That the trackers do not know something is no such word, because
they may have been restored from an old snapshot. Then it is *forgotten*: it stays, and the user is told.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
import threading
import time
from collections.abc import Callable, Iterable, Mapping, Set
from pathlib import Path
from typing import Final, TypeVar

import msgspec

from cluster.api import types as t
from cluster.api.tasks import finish_even_if_cancelled
from peer.download.download import DownloadContext
from peer.download.manager import DownloadManager
from peer.home.records import Copy, GroupKey, ReplicaRecord, ReplicaVersion
from peer.paths import METADATA_FOLDER, PathError, check_name, fold
from peer.replica import archive
from peer.replica.rules import Held, is_forgotten
from peer.sharing.catalog import Holding
from peer.storage.unsafe_paths import first_unsafe_path
from state_machine.limits import REMOVED_KEPT_MS
from trimaran.reports import State

T = TypeVar("T")

READ_AGAIN_SECONDS: Final = 30 * 86_400.0
READ_PAUSE_FACTOR: Final = 4  # the monthly reading pauses for so many times as long as it has read
READ_SAVED_SECONDS: Final = 60.0  # between notes of how far it has come


class _StoppedError(Exception):
    """The reading was cancelled."""


def kept_of(copy: Copy) -> ReplicaRecord:
    assert copy.kept is not None
    return copy.kept


def forgotten_versions(copy: Copy) -> list[str]:
    """Return the ids of the manifests that the trackers have forgotten, the oldest version first."""
    kept = kept_of(copy)
    found = [
        key
        for key, each in kept.versions.items()
        if kept.is_forgotten or (each.is_forgotten and not each.is_purged)
    ]
    return sorted(found, key=lambda key: (kept.versions[key].era, kept.versions[key].number))


class Holder:
    """Call `refresh` first, and before each look at all files. For the event loop only. Methods raise OSError."""

    def __init__(
        self, context: DownloadContext, downloads: DownloadManager, group: GroupKey, folder: Path
    ) -> None:
        self._context = context
        self._catalog = context.catalog
        self._downloads = downloads
        self.group = group
        self.folder = folder
        self.copies: dict[int | None, Copy] = {}  # by file id
        self.surplus_since: dict[int, float] = {}  # by the id of a released copy; see `leave`
        self.published_again: set[int] = set()  # ids of copies; see `leave_published_again`
        self._tops: dict[str, Copy] = {}  # all copies in the folder, by their folded names there

    def refresh(self) -> None:
        prefix = f"{self.folder}/"
        inside = [each for each in self._catalog.copies.values() if each.path.startswith(prefix)]
        inside.sort(
            key=lambda each: each.kept is not None
        )  # a share inside a kept copy does not take its name
        self._tops = {fold(each.path.removeprefix(prefix).partition("/")[0]): each for each in inside}
        kept = (each for each in inside if each.kept is not None and each.group == self.group)
        self.copies = {each.file_id: each for each in kept}

    async def _on_disk(self, copy: Copy, work: Callable[..., T], *arguments: object) -> T:
        async with self._catalog.lock(copy.id):
            return await finish_even_if_cancelled(asyncio.to_thread(work, self._context, copy, *arguments))

    # --- names ----------------------------------------------------------------------------------

    async def add(self, file: t.FileView) -> Copy:
        """Begin to keep a file. Its copy has nothing yet."""
        copy = Copy(
            id=secrets.randbits(62),
            user=self._context.records_owner,
            group=self.group,
            name=file.name,
            path="",
            file_id=file.file_id,
            kept=ReplicaRecord(read_at=time.time()),
        )
        copy.path = str(self.folder / self._top_for(copy))
        self._catalog.add(copy)
        self.copies[file.file_id] = self._tops[fold(copy.top)] = copy
        await self._catalog.save(copy)
        return copy

    def _top_for(self, copy: Copy) -> str:
        """Only a current file has its own name, and only if that is free and harmless."""
        kept = kept_of(copy)
        try:
            check_name(copy.name)
        except PathError:
            return copy.hidden_top
        is_current = not (kept.is_forgotten or kept.removed_at or kept.released_at)
        is_harmless = not kept.has_unsafe_path and first_unsafe_path(copy.name) is None
        is_free = self._tops.get(fold(copy.name), copy) is copy
        return copy.name if is_current and is_harmless and is_free else copy.hidden_top

    async def place(self, copy: Copy) -> None:
        """Give a copy the name that it should have in the folder, unless its download runs."""
        download = self._downloads.unfinished.get(copy.id)
        if (top := self._top_for(copy)) == copy.top or (download is not None and not download.is_idle):
            return
        self._tops.pop(fold(copy.top), None)
        try:
            await self._on_disk(copy, archive.move, top)
        except FileExistsError:
            if copy.top != copy.hidden_top:
                await self._on_disk(copy, archive.move, copy.hidden_top)
        finally:
            self._tops[fold(copy.top)] = copy
            self._catalog.note_path(copy)

    # --- listed files ---------------------------------------------------------------------------

    async def compare(self, copy: Copy, assignment: t.AssignmentView, answer: t.AssignmentsResponse) -> Held:
        """Bring the record of a copy into line with the history that the trackers list."""
        kept, current = kept_of(copy), assignment.versions[-1]
        before = _summary(kept)
        if copy.is_removed:
            self._catalog.bring_back(copy, assignment.name)
            for file in assignment.versions:  # they may have other numbers now
                if file.manifest_id in kept.versions:
                    self.note(copy, file, answer)
        kept.is_forgotten, kept.removed_at = False, None
        if assignment.first is not None:  # restored trackers may have forgotten the release
            kept.released_at = None
        listed = {each.manifest_id: each for each in assignment.versions}
        numbers = {each.version for each in assignment.versions}
        for version in kept.versions.values():
            # It was withdrawn. If its manifest is listed again, that gives no right to the files that it had.
            if version.number not in numbers and not is_forgotten(version, current, answer):
                version.was_whole = False
        whole = await self._offer(copy, listed)
        for manifest_id in (whole | kept.versions.keys()) & listed.keys():
            version = self.note(copy, listed[manifest_id], answer)
            version.was_whole |= manifest_id in whole
            if version.is_passing is None and version.number != current.version:
                version.is_passing = version.number in assignment.intermediate
        unlisted = {key: each for key, each in kept.versions.items() if key not in listed}
        for version in unlisted.values():
            version.is_forgotten = is_forgotten(version, current, answer)
        has_current = copy.version is not None and copy.version.manifest_id == current.manifest_id
        is_placed = has_current and not copy.is_mixed and copy.state is State.COMPLETE
        download = self._downloads.unfinished.get(copy.id)
        if download is not None and not download.is_running and is_placed:
            aim = download.update.version.manifest_id
            if aim in whole or aim not in listed:
                await download.cancel()
        await self._end_versions(copy, [key for key, each in unlisted.items() if not each.is_forgotten])
        if _summary(kept) != before:
            await self._catalog.save(copy)
        await self.place(copy)
        return Held(
            exists=True,
            whole=whole,
            was_whole={key for key, each in kept.versions.items() if each.was_whole},
            is_placed=is_placed,
            is_released=kept.released_at is not None,
            has_forgotten=bool(forgotten_versions(copy)),
        )

    async def _offer(self, copy: Copy, listed: Mapping[str, t.FileView]) -> set[str]:
        """Look again at the listed versions that are not offered as kept: the file may have been restored, or its disk
        may be back. Return all versions that are kept whole."""
        offers = self._catalog.offers(self.group, copy.name)
        offered = {each.manifest_id for each in offers if self._catalog.holding(each) is not Holding.REJECTED}
        versions = kept_of(copy).versions
        lost = {each.manifest_id for each in offers if not each.is_kept}
        for manifest_id in listed.keys() & versions.keys():
            if manifest_id not in offered or (manifest_id in lost and versions[manifest_id].was_whole):
                manifest = await asyncio.to_thread(self._context.store.manifest, manifest_id)
                if manifest is not None:
                    if versions[manifest_id].was_whole:
                        await self._catalog.list_again(self.group, copy.name, manifest)
                    await self._catalog.offer(self.group, copy.name, manifest, listed[manifest_id].shared_at)
        return {each.manifest_id for each in self._catalog.offers(self.group, copy.name) if each.is_kept}

    def note(self, copy: Copy, file: t.FileView, answer: t.AssignmentsResponse) -> ReplicaVersion:
        """Note that the trackers list a version. The caller saves the copy, before any file of the version arrives."""
        versions = kept_of(copy).versions
        known = versions.get(file.manifest_id)
        if (
            known is None
            or known.is_forgotten
            or known.is_purged
            or (known.number, known.era) != (file.version, answer.era)
        ):
            new = versions[file.manifest_id] = ReplicaVersion(file.version, answer.era, answer.revision)
            if known is not None:
                new.was_whole, new.is_passing = known.was_whole, False
        return versions[file.manifest_id]

    async def _end_versions(self, copy: Copy, manifest_ids: Iterable[str]) -> None:
        """A version whose files are still in place ends at a later call."""
        versions = kept_of(copy).versions
        ended = {each for each in manifest_ids if not copy.version or each != copy.version.manifest_id}
        if ended and not copy.is_mixed and copy.update is None:
            now = max(time.time(), self._context.agent.clock.trackers_seconds() or 0)
            kept_of(copy).lasting = await self._on_disk(copy, archive.end_versions, ended, now)
            for manifest_id in ended:
                del versions[manifest_id]
            await self._catalog.save(copy)

    async def tidy(self, copy: Copy) -> None:
        await self._on_disk(copy, archive.delete_duplicates)

    # --- files that go --------------------------------------------------------------------------

    async def release(self, copy: Copy) -> None:
        """Note that the trackers have granted the release of a file."""
        if (kept := kept_of(copy)).released_at is None:
            kept.released_at = time.time()
            await self._catalog.save(copy)
            await self._cancel(copy)
            await self.place(copy)

    async def leave(self, copy: Copy, answer: t.AssignmentsResponse) -> None:
        """Delete a released file after a day. The trackers have just said that enough others hold it.

        They must also have said so for a while without a break. Trackers that have just started take every peer for
        running, until its lease ends.
        """
        await self.release(copy)
        surplus_seconds = time.monotonic() - self.surplus_since.setdefault(copy.id, time.monotonic())
        released_seconds = time.time() - (kept_of(copy).released_at or 0)
        if released_seconds >= answer.silence_seconds and surplus_seconds >= answer.patience_seconds:
            await self.delete(copy)

    async def set_aside(self, copies: list[Copy], removed: t.RemovedFilesResponse) -> None:
        """Deal with the copies of files that the group does not list."""
        records: dict[int | None, t.RemovedView] = {file.file_id: file for file in removed.files}
        clocks = (
            time.time(),
            self._context.agent.clock.trackers_seconds() or time.time(),
        )  # either may be wrong
        for copy in copies:
            kept, record = kept_of(copy), records.get(copy.file_id)
            before = _summary(kept)
            if record is not None:
                kept.removed_at, kept.removed_era = kept.removed_at or max(clocks), removed.era
                for version in kept.versions.values():  # the record may be older than the replica's memory
                    version.is_forgotten |= version.number > record.version
            elif kept.removed_era != removed.era:
                kept.removed_at = None
            kept.is_forgotten = record is None
            is_over = (
                kept.removed_at is not None
                and min(clocks) - kept.removed_at > REMOVED_KEPT_MS / 1000
                and (record is None or record.expired)
            )
            is_purged = record is not None and record.purged
            has_forgotten = any(each.is_forgotten and not each.is_purged for each in kept.versions.values())
            if ((is_over or is_purged) and not has_forgotten) or not kept.versions:
                await self.delete(copy)
                continue
            if _summary(kept) != before:
                await self._catalog.save(copy)
            await self._cancel(copy)
            await self.place(copy)

    async def held(self, removed: t.RemovedFilesResponse) -> set[int]:
        """Return the removals of whose files something is here."""
        copies = {each.removal: self.copies.get(each.file_id) for each in removed.files}
        return await asyncio.to_thread(
            lambda: {
                key for key, copy in copies.items() if copy and archive.has_any_file(self._context, copy)
            }
        )

    async def leave_published_again(self, safe: Set[str], answer: t.AssignmentsResponse) -> None:
        """Let forgotten files go like surplus ones, if another replica has published all their versions again.

        That gave them another id. `safe` are the listed manifests that this replica, or enough others, hold whole.
        """
        forgotten = [each for each in self.copies.values() if kept_of(each).is_forgotten]
        self.published_again = {each.id for each in forgotten if kept_of(each).versions.keys() <= safe}
        for copy in forgotten:
            if copy.id in self.published_again:
                await self.leave(copy, answer)
            elif (kept := kept_of(copy)).released_at is not None:
                kept.released_at = None
                self.surplus_since.pop(copy.id, None)
                await self._catalog.save(copy)

    async def note_forgotten(self, listed: t.FilesResponse, removed: t.RemovedFilesResponse) -> None:
        """Note what restored trackers have forgotten, while this is no replica to them. It changes no file."""
        files = {each.file_id: each for each in listed.files}
        records = {file.file_id: file for file in removed.files}
        for key, copy in list(self.copies.items()):
            kept = kept_of(copy)
            before = _summary(kept)
            older = {
                manifest_id: each for manifest_id, each in kept.versions.items() if each.era != removed.era
            }
            if key in records:
                for version in older.values():
                    version.is_forgotten |= version.number > records[key].version
            elif key not in files:
                kept.is_forgotten |= bool(older)
            elif older.keys() - {files[key].manifest_id}:
                versions = (
                    await self._context.client.list_versions(self.group.name, files[key].name)
                ).versions
                for manifest_id in older.keys() - {each.manifest_id for each in versions}:
                    older[manifest_id].is_forgotten = True
            if _summary(kept) != before:
                await self._catalog.save(copy)

    async def _cancel(self, copy: Copy) -> None:
        if (download := self._downloads.unfinished.get(copy.id)) is not None:
            await download.cancel()

    async def delete(self, copy: Copy) -> None:
        await self._cancel(copy)
        await self._on_disk(copy, archive.delete)
        await self._catalog.delete(copy)
        self.copies.pop(copy.file_id, None)
        self._tops.pop(fold(copy.top), None)
        self.surplus_since.pop(copy.id, None)

    # --- reading again --------------------------------------------------------------------------

    def due(self) -> list[Copy]:
        """Return the copies that have not been read for a month, the longest first."""
        copies = sorted(self.copies.values(), key=lambda copy: kept_of(copy).read_at)
        return [copy for copy in copies if abs(time.time() - kept_of(copy).read_at) > READ_AGAIN_SECONDS]

    async def read_again(self, copy: Copy, *, is_slow: bool) -> bool:
        """Hash all that is kept of a file, and stop counting what is damaged. Return whether all is sound.

        A slow reading leaves the disk to others most of the time, and goes on after a restart where it was.
        """
        kept, is_stopped, damaged = kept_of(copy), threading.Event(), set()
        resumed_at = saved_at = time.monotonic()

        def on_read(_: int) -> None:
            nonlocal resumed_at
            if is_slow and (seconds := time.monotonic() - resumed_at) > 0.05:
                is_stopped.wait(min(seconds, 1.0) * READ_PAUSE_FACTOR)
                resumed_at = time.monotonic()
            if is_stopped.is_set():
                raise _StoppedError

        def read() -> None:
            nonlocal saved_at
            for path, is_sound in archive.read_again(
                self._context, copy, kept.read_path if is_slow else "", on_read
            ):
                if not is_sound:
                    damaged.add(path)
                    loop.call_soon_threadsafe(self._stop_counting, copy, path)
                elif is_slow and not damaged and time.monotonic() - saved_at > READ_SAVED_SECONDS:
                    kept.read_path, saved_at = path, time.monotonic()
                    loop.call_soon_threadsafe(self._save_soon, copy)

        loop = asyncio.get_running_loop()
        with contextlib.suppress(_StoppedError):
            await finish_even_if_cancelled(
                loop.run_in_executor(self._context.file_threads, read), is_stopped.set
            )
        if damaged and copy.version is not None:
            await self._catalog.inspect(copy, damaged)
        await self._catalog.refresh(self.group, copy.name, is_thorough=bool(damaged))
        kept.read_at, kept.read_path = time.time(), ""
        await self._catalog.save(copy)
        return not damaged

    def _stop_counting(self, copy: Copy, path: str) -> None:
        """At once, because a slow reading can take days."""
        if path.startswith(f"{METADATA_FOLDER}/"):
            self._context.run_in_background(self._catalog.refresh(self.group, copy.name))
        else:
            self._catalog.doubt(copy.id, path)

    def _save_soon(self, copy: Copy) -> None:
        self._context.run_in_background(self._catalog.save_if_possible(copy))


def _summary(kept: ReplicaRecord) -> bytes:
    return msgspec.msgpack.encode(kept)
