"""The publisher: makes a file or folder a version in its group, for `share` and for the watch.

It scans and hashes the content (`storage/`), sends the version to the trackers, and adds the copy and its offer to the
catalog. The request names the version that it replaces, so of two who publish at once, one gets a conflict.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import time
import unicodedata
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace as replaced

from cluster.api import types as t
from cluster.api.tasks import cancel_and_wait, finish_even_if_cancelled
from cluster.client.errors import TrackerError
from peer.errors import is_unanswered, path_as_utf8, translate_tracker_error, translated_errors
from peer.home.pending_writes import PendingWrites
from peer.home.records import Copy, GroupKey, Selection
from peer.manifest import Manifest, ManifestError
from peer.paths import PathError, check_share_name
from peer.sharing.catalog import SharingContext, version_of
from peer.sharing.choices import Choices, Given, SavedChoices, changed
from peer.sharing.fetcher import Fetcher, FetchRequest
from peer.sharing.file_rights import FileRights
from peer.sharing.saved_place import take_place
from peer.storage.hasher import Hasher, manifest_of, with_folder_rows
from peer.storage.index import Row, is_file, link_target
from peer.storage.plan import conflict_copy_path, conflict_message
from peer.storage.scanner import Scan, ScanOptions, scan
from peer.storage.staging import sync_new_files
from state_machine.commands import PublishVersion
from trimaran.errors import ConflictError, NotFoundError, TrimaranError, UsageError
from trimaran.hints import command_line
from trimaran.reports import OnProgress, Progress, ShareResult, State

log = logging.getLogger("trimaran.peer.sharing")

PROGRESS_SECONDS: Final = 0.25
UNSYNCED_SECONDS: Final = 120.0  # systems write changed files to the disk within about half a minute
COMPARE_SECONDS_MAX: Final = 5.0  # for getting the manifest of the group's version


class Publisher:
    """Its methods raise TrimaranError, and OSError if the home is full."""

    def __init__(self, context: SharingContext) -> None:
        self._context = context
        self._catalog = context.catalog

    async def share(
        self,
        path: Path,
        group: str,
        name: str | None,
        *,
        replace: bool,
        force: bool = False,
        given: Given = Given(),  # noqa: B008 - it is frozen
        message: str = "",
        is_saved: bool = False,
        on_progress: OnProgress,
    ) -> ShareResult:
        """See `Client.share`. It reads all files, because some change without a trace.

        A file that `is_saved` only for this then moves to its place (`saved_place.py`).
        """
        key = await self._group(group)  # before hashing, which may take long
        choices, kept = await self.choose(path, key, name, given)
        name, saved = choices.name, SavedChoices(self._context.database, group)
        current = await self.file_in_group(group, name)
        source = await self.scan(path, choices)
        hasher = await self.hash(source, source.files, key, name, on_progress)
        if hasher.changed:
            raise ConflictError(
                f"{source.path.parent / hasher.changed[0]} changed while it was being read; nothing was shared.",
                code="source-changed",
                hint="Share it again while nothing writes to it, or skip it with --exclude.",
            )
        rows = with_folder_rows(
            hasher.rows, [*source.empty_folders, *([source.path.name] * (source.kind == "folder"))]
        )
        source.files.clear()  # its memory is needed for the manifest
        manifest = await self.make_manifest(source, rows, name)
        if current is not None:
            manifest = await self._same_in_group(key, current, manifest, replaces=replace) or manifest
        async with self.lock(group, name):
            copy = self._catalog.copy_at(key, name, source.path)
            if copy.kept is not None:
                raise ConflictError(
                    f"{copy.path} belongs to the replica of {group}. Nothing was shared.",
                    code="kept",
                    hint="To change it, work on a copy in another folder, and share that.",
                )
            if copy.update is not None:
                raise _being_downloaded(copy)
            if sides := [
                conflict_copy_path(path) for path in copy.conflicts if conflict_copy_path(path) in rows
            ]:
                raise ConflictError(
                    f"{copy.folder / sides[0]} is a conflict copy. Nothing was shared.",
                    code="conflict",
                    hint="Merge what you need from it, delete it, and share again.",
                )
            if replace and not force and current and self._would_undo(copy, current, manifest):
                raise other_version(copy, current, "Nothing was shared, because your copy would undo it.")
            if (
                replace
                and current
                and copy.is_watched
                and copy.version
                and copy.version.number > current.version
            ):
                current = await self.file_in_group(group, name)  # its own watch has published meanwhile
            file = await self.publish(copy, manifest, replaces=current if replace else None, message=message)
            if not is_saved:  # its path does not last
                await asyncio.to_thread(saved.save, choices)
            copy.is_watched = copy.is_watched and not copy.is_removed if given.watch is None else given.watch

            async def record() -> tuple[str, list[str]]:
                await self.record(copy, file, manifest, rows)
                return await take_place(self._context, copy) if is_saved else ("", [])

            saved_at, warnings = await finish_even_if_cancelled(record())
        await self._forget_missing(key, name)
        await self.flush_announcements()
        return ShareResult(
            group=group,
            name=name,
            manifest_id=manifest.id,
            size_bytes=manifest.size_bytes,
            pieces=manifest.pieces,
            files=len(manifest.files),
            left_out=source.left_out,
            kept=tuple(kept),
            version=file.version,
            warnings=(*source.warnings, *warnings, *self._other_watches(copy, saved_at)),
            saved_at=saved_at,
        )

    async def unshare(self, group: str, name: str) -> int:
        """Stop sharing all copies and versions of a file. The files stay on the disk. Return the trackers' revision."""
        if not self._catalog.find(group, name):  # a row can be removed also after its group was lost
            await self._group(group)
        async with self.lock(group, name):
            copies = [copy for copy in self._catalog.find(group, name) if not (copy.update or copy.kept)]
            if not copies:
                raise NotFoundError(
                    f"This device does not share {group}/{name}.",
                    code="not-shared",
                    hint=f"To list what it shares: {command_line('transfer list')}",
                )
            await asyncio.to_thread(SavedChoices(self._context.database, group).end, name)
            for copy in copies:
                await self._catalog.delete(copy)
        await self.flush_announcements()
        return self._context.agent.announcer.revision

    # --- the steps, which the watch takes, too --------------------------------------------------

    def lock(self, group: str, name: str) -> asyncio.Lock:
        """Return the lock under which a file is published or unshared. So the trackers and the catalog see two commands
        for one file in the same order."""
        return self._catalog.lock((group, name))

    async def file_in_group(self, group: str, name: str) -> t.FileView | None:
        try:
            return (await self._context.client.show_file(group, name)).file
        except TrackerError as error:
            if error.code != "not-found":
                raise translate_tracker_error(error) from error
        return None

    async def scan(self, path: Path, choices: Choices, known: Mapping[str, Row] | None = None) -> Scan:
        """The paths in `known` were shared with these choices before."""

        def run() -> Scan:
            options = ScanOptions(
                exclude=choices.exclude,
                allow_secrets=choices.allow_secrets,
                dereference=choices.dereference,
                received_links=self._context.store.index.received_links() if choices.dereference else (),
                known={path for path, row in (known or {}).items() if row.ctime_ns and is_file(row.content)},
            )
            return scan(path, options)

        return await asyncio.get_running_loop().run_in_executor(self._context.file_threads, run)

    async def hash(
        self, source: Scan, paths: Iterable[str], group: GroupKey, name: str, on_progress: OnProgress
    ) -> Hasher:
        context, loop = self._context, asyncio.get_running_loop()
        hasher, started_at = Hasher(source, paths, group, context.store.index), loop.time()
        hashing = asyncio.create_task(hasher.run(context.file_threads, context.cores))
        try:
            while not hashing.done():
                await asyncio.wait({hashing}, timeout=PROGRESS_SECONDS)
                done_bytes = min(hasher.done_bytes, hasher.size_bytes)
                rate = done_bytes / max(loop.time() - started_at, 1e-6)
                on_progress(
                    Progress(
                        group=group.name,
                        name=name,
                        state=State.HASHING,
                        done_bytes=done_bytes,
                        size_bytes=hasher.size_bytes,
                        rate_bytes_per_second=rate,
                        seconds_left=(hasher.size_bytes - done_bytes) / rate if rate else None,
                    )
                )
            hashing.result()
            return hasher
        finally:
            await cancel_and_wait(hashing)

    async def make_manifest(self, source: Scan, rows: Mapping[str, Row], name: str) -> Manifest:
        """Return the manifest for the share `name`. Raises UsageError if receivers would reject it."""
        try:
            manifest = await asyncio.to_thread(manifest_of, source.kind, rows)
            await asyncio.to_thread(manifest.expanded_bytes, name)
            return manifest
        except ManifestError as error:
            raise UsageError(
                f"{str(source.path / (error.path or ''))!r} cannot be shared: {error.reason}.",
                code="not-shareable",
                hint="Share it in parts, or skip some files with --exclude. Nothing was shared.",
            ) from error

    async def publish(
        self,
        copy: Copy,
        manifest: Manifest,
        *,
        replaces: t.FileView | None,
        message: str = "",
        is_watch: bool = False,
    ) -> t.FileView:
        """Add a version to the group on the trackers, in place of the one that it `replaces`."""
        context, group, name = self._context, copy.group.name, copy.name
        # If this content was withdrawn earlier, a check of the offers that is still running would withdraw it again.
        await context.authorizer.wait_while_held(group)
        await asyncio.to_thread(context.store.save_manifest, manifest)
        copy.publishing = manifest.id
        await self._catalog.save(copy)
        version = PublishVersion(
            group,
            name,
            kind=manifest.kind,
            size_bytes=manifest.size_bytes,
            pieces=manifest.pieces,
            piece_bytes=manifest.piece_bytes,
            manifest_id=manifest.id,
            replace=replaces is not None,
            parent_id=replaces.version_id if replaces is not None else None,
            message=message,
            is_watch=is_watch,
            machine=context.agent.announcer.machine,
        )
        try:
            answer = await PendingWrites(context.database).once(
                f"{context.records_owner}/publish/{group}/{name}",
                lambda key: context.client.publish_file(version, key=key),
                body=msgspec.msgpack.encode(version),
            )
        except TrackerError as error:
            if error.code == "conflict" and replaces is None:
                await self._reject_own(group, name)  # for a file of another member, the trackers advise
            raise translate_tracker_error(error) from error
        return answer.file

    async def record(self, copy: Copy, file: t.FileView, manifest: Manifest, rows: Mapping[str, Row]) -> None:
        """Save that a copy has a version with these rows, and offer it."""
        catalog, index = self._catalog, self._context.store.index

        def save() -> None:
            changes: dict[str, Row | None] = dict(rows)
            for path, old in index.iter_rows(copy):
                row = changes.setdefault(path, None)
                if row and not old.ctime_ns and link_target(old.content) and old.signature == row.signature:
                    row = changes[path] = replaced(row, ctime_ns=0)  # it stays a received link
                if row == old:
                    del changes[path]
            sync_new_files(copy.folder, (path for path, row in changes.items() if row and _is_fresh(row)))
            index.change(copy, changes, saves_copy=True)

        async with catalog.lock(copy.id):
            await catalog.take_over(copy, file.file_id)
            copy.version, copy.selection, copy.conflicts = version_of(file), Selection(), {}
            copy.is_pinned, copy.is_mixed = False, False
            copy.is_source, copy.state, copy.reason = True, State.COMPLETE, ""
            await asyncio.to_thread(save)
        catalog.notes.pop(copy.id, None)
        await catalog.offer(copy.group, copy.name, manifest, file.shared_at)
        self._context.run_in_background(catalog.refresh(copy.group, copy.name, but=manifest.id))

    async def flush_announcements(self) -> None:
        """Wait until the trackers know what this peer offers now. If no tracker answers, the announcer tries again later."""
        try:
            await self._context.agent.announcer.flush()
        except TrackerError as error:
            if not is_unanswered(error):
                raise translate_tracker_error(error) from error
            log.warning("not announced yet, because no tracker is reachable: %s", error.message)

    # --- for `share` alone ----------------------------------------------------------------------

    async def choose(
        self, path: Path, key: GroupKey, name: str | None, given: Given
    ) -> tuple[Choices, list[str]]:
        """Return the name and the choices for a path, and which of them were kept from before. Asks no tracker."""
        real = path_as_utf8(Path(await asyncio.to_thread(os.path.realpath, path.expanduser())))
        # Macs write letters with accents as two characters; the trackers store names in one form.
        own_name, name = (
            unicodedata.normalize("NFC", Path(real).name),
            name and unicodedata.normalize("NFC", name),
        )
        saved = SavedChoices(self._context.database, key.name)
        earlier = await asyncio.to_thread(
            saved.earlier, real, name or self._name_at(key, real, own_name), key.id
        )
        choices, kept = changed(earlier, given)
        if name is None and choices.name != own_name:
            kept.append(f"--name={choices.name}")
        _check_share_name(choices.name)
        return choices, kept

    async def _group(self, group: str) -> GroupKey:
        """Raises TrimaranError if the user is no member."""
        with translated_errors():
            await self._context.agent.ensure_token(group)
        return GroupKey(group, self._context.agent.credentials.require_group_id(group))

    def _name_at(self, group: GroupKey, path: str, own_name: str) -> str:
        """Return the name under which the group knows what is at a path; else its own name."""
        copies = (
            each for each in self._catalog.copies_within(path) if each.path == path and each.group == group
        )
        names = [copy.name for copy in copies if not copy.is_removed]
        return own_name if own_name in names or not names else names[-1]

    async def _same_in_group(
        self, group: GroupKey, current: t.FileView, manifest: Manifest, *, replaces: bool
    ) -> Manifest | None:
        """Return the manifest of the group's version if that differs only in times, so that this peer joins its swarm.

        Many disks cannot store the executable bit. Unless the user replaces the file, it makes no other single file.
        """
        if current.manifest_id == manifest.id or current.size_bytes != manifest.size_bytes:
            return None
        asked = FetchRequest(group, current.name, current.manifest_id, patience_seconds=0)
        try:
            async with asyncio.timeout(COMPARE_SECONDS_MAX):
                theirs = await Fetcher(self._context, asked).manifest()
        except ManifestError:
            return None
        except (TrimaranError, TimeoutError) as error:
            if replaces:
                return None
            way_out = "choose another name with --name"
            if (await self._rights(group.name)).may_replace(current):
                way_out = "publish yours as a new version with --replace"
            raise ConflictError(
                f"{group.name}/{current.name} has the same size as yours, but cannot be compared because no peer that has it is reachable. Nothing was shared.",
                code="conflict",
                hint=f"Try again when such a peer is online, or {way_out}.",
            ) from error
        if not replaces and theirs.kind == manifest.kind == "file":
            return theirs if theirs.files[0].file_hash == manifest.files[0].file_hash else None
        return theirs if await asyncio.to_thread(theirs.has_content_of, manifest) else None

    async def _reject_own(self, group: str, name: str) -> None:
        """Raise TrimaranError if this user shared what the group has under a name, and may replace it."""
        with contextlib.suppress(TrackerError):
            file = (await self._context.client.show_file(group, name)).file
            if file.shared_by == self._context.signed_in_as and (await self._rights(group)).may_replace(file):
                raise ConflictError(
                    f"You already share different content as {group}/{name}. Nothing was changed.",
                    code="conflict",
                    hint="To publish a new version, add --replace. Otherwise, choose another name with --name.",
                )

    async def _rights(self, group: str) -> FileRights:
        return await FileRights.ask(self._context.client, group, self._context.signed_in_as)

    async def _forget_missing(self, group: GroupKey, name: str) -> None:
        """Forget where a file was shared from before the user moved it."""
        for copy in self._catalog.find(group.name, name):
            is_left = copy.group == group and copy.is_source and copy.update is None and not copy.is_watched
            if is_left and not await asyncio.to_thread(os.path.lexists, copy.path):
                await self._catalog.delete(copy)

    def _would_undo(self, copy: Copy, current: t.FileView, manifest: Manifest) -> bool:
        """Whether a copy has only a part of its version, or is older than the current version of another member."""
        if copy.version is None or copy.is_removed or current.manifest_id in (manifest.id, copy.publishing):
            return False
        is_old = copy.version.manifest_id != current.manifest_id
        return not got_all_files(copy) or (is_old and current.shared_by != self._context.signed_in_as)

    def _other_watches(self, copy: Copy, moved_to: str) -> list[str]:
        return [
            f"This device also watches {other.path} as {copy.name}. Changes there are published only while it is up to date."
            for other in self._catalog.find(copy.group.name, copy.name)
            if other is not copy and other.path != moved_to and other.is_watched and not other.is_removed
        ]


def _is_fresh(row: Row) -> bool:
    """Whether a file may not be on the disk yet. A copy counts only when it would survive a power failure."""
    return is_file(row.content) and time.time_ns() - row.ctime_ns < UNSYNCED_SECONDS * 1e9


def got_all_files(copy: Copy) -> bool:
    """Whether each file of its version has reached a copy, at least beside the user's. Else it would publish their removal."""
    return copy.is_whole and all(why == conflict_message(path) for path, why in copy.conflicts.items())


def other_version(copy: Copy, current: t.FileView, outcome: str = "") -> TrimaranError:
    """Return the error for a copy with changes, which does not have all of the group's version."""
    is_part = copy.version is not None and copy.version.manifest_id == current.manifest_id
    why = "Your copy has only a part of version" if is_part else "The group now has version"
    theirs = command_line("get", f"{copy.group.name}/{copy.name}", output=copy.output, replace=True)
    mine = command_line("share", copy.path, group=copy.group.name, force=True)
    return ConflictError(
        f"{why} {current.version}, by {current.shared_by}. {outcome}".rstrip(),
        code="stale-copy",
        hint=f"To download it and move your changes to the trash: `{theirs}`. To overwrite it with yours, if you have permission: {mine}",
    )


def _being_downloaded(copy: Copy) -> TrimaranError:
    return ConflictError(
        f"A download into {copy.path} is unfinished. Nothing was shared.",
        code="downloading",
        hint=f"Wait for it, or cancel it: {command_line('transfer cancel', f'{copy.group.name}/{copy.name}')}",
    )


def _check_share_name(name: str) -> None:
    try:
        check_share_name(name)
    except PathError as error:
        raise UsageError(
            f"{name[:300]!r} cannot be the name of a share: {error.reason}.",
            code="bad-name",
            hint="Choose another name with --name.",
        ) from error
