"""The preparation of a download: from a name in a group to a `Download` with its unfinished file on the disk.

The manager first calls `find_file` for the file's entry in the group, then `prepare`. `prepare` looks for a complete
copy on this peer, gets the manifest, checks the target path, and reserves room on the disk. Afterwards `Download.start`
fetches the pieces.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Final
from weakref import WeakValueDictionary

import msgspec
from msgspec import Struct

from cluster.api import types as t
from cluster.client.errors import TrackerError
from peer.bitfield import PieceSet, full_mask
from peer.download import errors
from peer.download.download import Download, DownloadContext
from peer.download.driver import finish_even_if_cancelled
from peer.download.manifest_fetcher import ManifestFetcher, ManifestResult
from peer.download.selected_pieces import selected_pieces
from peer.download.status import reading_target, waiting_for_manifest
from peer.errors import in_quarantine, is_unanswered, path_as_utf8, translate_tracker_error
from peer.home.home import Home
from peer.home.state_db import ShareKey, ShareRecord
from peer.manifest import Layout, Manifest, ManifestError
from peer.paths import PathError, check_name
from peer.storage.completion import conflict, not_replaced, set_executable
from peer.storage.obeyed_names import first_obeyed, refuse_homes
from peer.storage.selected_files import lacks_only_files
from peer.storage.verification import same_content
from peer.tracker.trackers import Trackers
from trimaran.errors import TrimaranError
from trimaran.reports import OnProgress, State

UNREACHABLE_SECONDS_MAX: Final = 1.0  # for a request to the trackers while they count as unreachable
# How long the follower asks for a manifest, before other files get their turn.
FOLLOWED_SECONDS_MAX: Final = 3.0


class GetRequest(Struct, frozen=True, kw_only=True):
    """The options of one `get` command. It gives up after `patience_seconds` without peers; None: never."""

    target: Path
    checksum: bool
    replace: bool
    patience_seconds: float | None
    on_progress: OnProgress
    umask: int | None = None
    versions_folder: str = ""  # see `ShareRecord`

    @property
    def is_followed(self) -> bool:
        """Whether the follower asks, and not the user."""
        return bool(self.versions_folder)


class DownloadPreparation:
    """`unfinished` is the manager's table of downloads, to which a prepared download is added. `new_download` makes a
    `Download` from its record and manifest. `complete_folder` downloads the files that a folder on the disk lacks."""

    def __init__(
        self,
        context: DownloadContext,
        unfinished: dict[ShareKey, Download],
        new_download: Callable[[ShareRecord, Manifest], Download],
        complete_folder: Callable[[t.FileView, ManifestResult, GetRequest], Awaitable[None]],
    ) -> None:
        self._context = context
        self._unfinished = unfinished
        self._new_download = new_download
        self._complete_folder = complete_folder
        # By group and name. Weak: a lock exists only while a `get` holds it or waits for it.
        self.locks: WeakValueDictionary[tuple[str, str], asyncio.Lock] = WeakValueDictionary()
        self._manifests = ManifestFetcher(
            context.peer_client,
            self._tracker_client,
            context.home,
            context.peer_id,
            lambda group, manifest_id: context.agent.cache.peers(group, manifest_id),
            lambda: context.agent.clock.error,
        )

    def _tracker_client(self) -> Trackers:
        """Return the client for the trackers; with a short deadline while they count as unreachable."""
        client = self._context.client
        is_unreachable = self._context.agent.trackers_unreachable
        return client.within(UNREACHABLE_SECONDS_MAX) if is_unreachable else client

    async def find_file(self, group: str, name: str, *, has_download: bool) -> t.FileView | None:
        """Return the file's entry in the group. While no tracker answers, return the entry that the cache has, or None.

        Raises TrimaranError if the trackers refuse; and while no tracker answers, if this peer has neither a token for
        the group nor a download to continue.
        """
        agent = self._context.agent
        try:
            await agent.ensure_token(group)
            return (await self._tracker_client().show_file(group, name)).file
        except TrackerError as error:
            if is_unanswered(error) and agent.credentials.token(group) is not None:
                return agent.cache.file(group, name)
            if is_unanswered(error) and has_download:
                return None  # the download continues when this peer has a token again
            raise translate_tracker_error(error) from error

    async def prepare(self, file: t.FileView, request: GetRequest) -> Download | ShareRecord:
        """Return the record of a complete copy at the target, or else the download of this version, which may exist
        already. If the file gets a new version meanwhile, continue with the new version. Raises TrimaranError."""
        while True:
            if (existing := self._existing(file)) is not None and existing.record.is_before(file.file_id):
                await existing.cancel()
            try:
                return self._existing(file) or await self._prepare_version(file, request)
            except TrimaranError as error:
                if error.code != "not-found":
                    raise
                newer = await self.find_file(file.group, file.name, has_download=False)
                if newer is None or newer.manifest_id == file.manifest_id:
                    raise
                file = newer

    def _existing(self, file: t.FileView) -> Download | None:
        return self._unfinished.get(ShareKey(file.group, file.name, file.manifest_id))

    async def _prepare_version(self, file: t.FileView, request: GetRequest) -> Download | ShareRecord:
        result = await self.fetch_manifest(file, request)
        await asyncio.to_thread(check_target, self._context.home, file, result.manifest.layout, request)
        async with self.locks.setdefault((file.group, file.name), asyncio.Lock()):
            if (existing := self._existing(file)) is not None:
                return existing  # another `get` has made it meanwhile
            # No member adds files to a folder of the user, unless the user began to get it.
            may_complete = not request.is_followed or await self._pieces_from_group(file)
            if (
                may_complete
                and not request.replace
                and await asyncio.to_thread(lacks_only_files, request.target, result.manifest)
            ):
                await self._complete_folder(file, result, request)
            if (complete := await self._adopt_target(file, result.manifest, request)) is not None:
                return complete
            # Even if the command is cancelled. Otherwise a part without a download could stay on the disk.
            return await finish_even_if_cancelled(self._create(file, result, request))

    async def _pieces_from_group(self, file: t.FileView) -> PieceSet:
        """Return the pieces of a version that the user has shared in its group, or that have come from there."""
        context = self._context
        key = file.group, context.agent.credentials.group_id(file.group), file.manifest_id
        if context.catalog.has_version(key):
            return full_mask(file.pieces)
        return await asyncio.to_thread(selected_pieces, context.database, key)

    async def fetch_manifest(self, file: t.FileView, request: GetRequest) -> ManifestResult:
        """Get the manifest from the home or from a peer. Raises TrimaranError; see `ManifestFetcher.fetch`."""
        context = self._context

        def on_waiting(reason: str) -> None:
            if context.authorizer.is_quarantined(file.group, context.peer_id):
                raise in_quarantine(file.group, context.peer_id)
            request.on_progress(waiting_for_manifest(file, reason))

        key = file.group, context.agent.credentials.group_id(file.group), file.manifest_id
        is_known = (
            context.catalog.has_version(key)
            or any(each.record.swarm_key == key for each in self._unfinished.values())
            or await asyncio.to_thread(selected_pieces, context.database, key) != 0
        )
        try:
            return await self._manifests.fetch(
                file,
                context.agent.credentials.token,
                on_waiting,
                patience_seconds=FOLLOWED_SECONDS_MAX if request.is_followed else request.patience_seconds,
                is_known_in_group=is_known,
            )
        except ManifestError as error:
            raise errors.bad_manifest(file, error) from error

    async def _adopt_target(
        self, file: t.FileView, manifest: Manifest, request: GetRequest
    ) -> ShareRecord | None:
        """Return a record if the target has the file's content already, which is found out by hashing all of it. It is
        saved and offered only if that content is known to be the group's. If not, its state is `WAITING`; but `replace`
        and the follower need a saved record, so they download the file all the same.

        Return None if a download may begin: the target does not exist, it is an empty folder, or `replace` is set.
        Raises TrimaranError if it may not.
        """
        target, context = request.target, self._context
        if not os.path.lexists(target):
            return None
        request.on_progress(reading_target(file))
        signatures = await asyncio.get_running_loop().run_in_executor(
            context.file_threads, same_content, target, manifest
        )
        if signatures is None:
            await asyncio.to_thread(_check_replaceable, target, manifest, replace=request.replace)
            return None
        if request.replace:  # the file there may be a version that differs only in its executable bits
            await asyncio.to_thread(set_executable, target, manifest.layout)
        if await self._pieces_from_group(file) != full_mask(manifest.pieces):
            return (
                None if request.replace or request.is_followed else self._record(file, target, State.WAITING)
            )
        return await context.catalog.add_verified(
            self._record(file, target, State.COMPLETE), manifest, signatures
        )

    async def _create(self, file: t.FileView, result: ManifestResult, request: GetRequest) -> Download:
        """Make a download, and reserve its room on the disk. Raises TrimaranError, and then leaves nothing behind."""
        record = msgspec.structs.replace(
            self._record(file, request.target, State.DOWNLOADING),
            checksum=request.checksum,
            replace=request.replace,
            versions_folder=request.versions_folder,
            umask=request.umask,
        )
        download = self._new_download(record, result.manifest)
        try:
            await download.create_part()
        except TrimaranError:
            with contextlib.suppress(OSError):  # the disk may be too full to delete the record
                await asyncio.to_thread(self._context.database.delete, download.record)
            raise
        download.manifest_result = result
        self._unfinished[download.key] = download
        return download

    def _record(self, file: t.FileView, target: Path, state: State) -> ShareRecord:
        return ShareRecord(
            group=file.group,
            name=file.name,
            manifest_id=file.manifest_id,
            user=self._context.user,
            origin="get",
            kind=file.kind,
            path=str(target),
            size_bytes=file.size_bytes,
            state=state,
            group_id=self._context.agent.credentials.require_group_id(file.group),
            file_id=file.file_id,
            shared_by=file.shared_by,
        )


def check_target(home: Home, file: t.FileView, layout: Layout, request: GetRequest) -> None:
    """Raise TrimaranError if the files would be settings: of Trimaran, or of another program without the user having
    asked for them. Blocks."""
    paths = [*(entry.path for entry in layout.files), *layout.empty_folders]
    refuse_homes(home.folder, request.target, paths)
    if request.is_followed and (path := first_obeyed(file.name, paths)) is not None:
        raise errors.obeyed(file, path, request.target.parent)


def _check_replaceable(target: Path, manifest: Manifest, *, replace: bool) -> None:
    """Raise TrimaranError if a download may not take the place of the target. Blocks."""
    if target.is_mount():
        raise not_replaced(target, "it is a mount point")
    is_folder = manifest.layout.kind == "folder" and target.is_dir() and not target.is_symlink()
    if not replace and not (is_folder and not any(target.iterdir())):
        raise conflict(target)


def target_path(folder: Path, name: str) -> Path:
    """Return the path for a shared name in a folder. Raises TrimaranError for a name that leads out of the folder, and
    for a folder that is not UTF-8."""
    try:
        check_name(name)
    except PathError as error:
        raise errors.bad_name(name, error) from error
    target = folder.expanduser().absolute() / name
    path_as_utf8(target)
    return target
