"""The download manager: all unfinished downloads of this peer, and the commands get, pause, resume, cancel, verify and ps.

A `get` asks the trackers for the version and a peer for its manifest. Then it starts the download of the copy at its
target, or gives a running one the new aim, and waits until it is complete (`completion_wait.py`).
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
from collections.abc import Callable
from pathlib import Path
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from cluster.api import types as t
from cluster.api.durable_files import sync_open_folder
from cluster.api.tasks import finish_even_if_cancelled
from cluster.client.errors import TrackerError
from peer.download import errors
from peer.download.completion_wait import NewerVersionError, wait_for_completion
from peer.download.download import Download, DownloadContext
from peer.download.manifest_quota import ManifestQuota
from peer.download.runner import DownloadRunner
from peer.download.status import get_report, is_in_ps, row_of_copy, row_of_download, state_when_stopped
from peer.errors import banned_error, is_unanswered, path_as_utf8, translate_tracker_error
from peer.home.records import Copy, GroupKey, Mode, Selection, ShareKey, Update
from peer.manifest import Manifest, ManifestError
from peer.paths import PathError, check_name
from peer.sharing.catalog import EARLIER_GROUP, is_same_path, version_of
from peer.sharing.fetcher import Fetcher, FetchRequest, Responders, quick_client, share_again
from peer.sharing.inspection import ALL_PATHS
from peer.storage.atomic import Tree, rename_new
from peer.storage.plan import Selector
from peer.storage.unsafe_paths import reject_homes
from peer.storage.update import has_any_file, recover
from trimaran.errors import ConflictError, TrimaranError
from trimaran.reports import DownloadResult, OnProgress, Progress, State, Transfer

FOLLOWED_SECONDS_MAX: Final = (
    3.0  # in which the follower asks for a manifest, before other files get their turn
)


class Wish(Struct, frozen=True, kw_only=True):
    """What a command asks of a download; `Update` explains the fields. Without `version`, the current one."""

    version: int | None = None
    mode: Mode = Mode.ADD
    selection: Selection = Selection()
    umask: int | None = None
    quota_bytes: int = 0
    down_bytes_per_second: int = 0
    consent: str | None = None
    checksum: bool = False
    gives_up: bool = True  # after `Timings.give_up_seconds` without peers
    may_begin: Callable[[Copy], bool] = lambda _: True  # asked at the last moment; else `errors.in_use`


class DownloadManager:
    def __init__(self, context: DownloadContext) -> None:
        self._context = context
        self.unfinished: dict[int, Download] = {}  # by the id of the copy
        self.manifest_quota = ManifestQuota(context)
        self._runner = DownloadRunner(context, self.manifest_quota)
        # Called when a download that no follower has asked for begins or ends.
        self.on_get: Callable[[Copy], None] = lambda _: None

    def _add(self, copy: Copy, update: Update) -> Download:
        copy.update = update
        download = self.unfinished[copy.id] = Download(
            self._context, copy, update, self._runner.run, self._forget
        )
        return download

    def _forget(self, download: Download) -> None:
        del self.unfinished[download.copy.id]
        self._tell_of_get(download)

    def _tell_of_get(self, download: Download) -> None:
        if not download.update.mode.is_followed:
            self.on_get(download.copy)

    def find(self, group: str, name: str) -> list[Download]:
        return [
            self.unfinished[copy.id]
            for copy in self._context.catalog.find(group, name)
            if copy.id in self.unfinished
        ]

    def _find_or_raise(self, group: str, name: str) -> list[Download]:
        if not (downloads := self.find(group, name)):
            raise errors.no_download(group, name, is_complete=bool(self._context.catalog.find(group, name)))
        return downloads

    # --- start and stop of the peer -------------------------------------------------------------

    def restore(self) -> None:
        """Take the unfinished downloads from the catalog. `resume_all` starts them."""
        for copy in self._context.catalog.copies.values():
            if (update := copy.update) is not None:
                self._add(copy, update).set_state(state_when_stopped(update), update.reason)
                if update.staging and not copy.is_removed:
                    self._context.store.stagings[str(copy.folder / update.staging)] = copy.group

    async def resume_all(self) -> None:
        """Start all downloads that are not paused. A replica starts its own."""
        for download in list(self.unfinished.values()):
            if download.state is not State.PAUSED and download.copy.kept is None:
                await download.start()

    async def stop(self) -> None:
        """Running downloads get the state `WAITING`, so that the next start of the peer resumes them."""
        for download in list(self.unfinished.values()):
            if download.is_running:
                await download.stop(State.WAITING)
            else:
                await download.stop(download.state, download.update.reason)

    # --- get ------------------------------------------------------------------------------------

    async def get(
        self, group: str, name: str, folder: Path, wish: Wish, on_progress: OnProgress
    ) -> DownloadResult:
        """Bring the copy in a folder to a version; see `Client.get`. Raises TrimaranError, and OSError on a full home."""
        target, started_at = self.target(group, name, folder), asyncio.get_running_loop().time()
        Selector(wish.selection)  # raises TrimaranError for a bad pattern
        while True:
            with contextlib.suppress(NewerVersionError):
                download = await self._begin(group, name, target, wish, on_progress)
                if download is None:
                    continue
                download.waiting_commands += 1
                try:
                    patience_seconds = self._context.timings.give_up_seconds if wish.gives_up else None
                    await wait_for_completion(download, self._context, on_progress, patience_seconds)
                finally:
                    download.waiting_commands -= 1
                if download.copy.conflicts and not wish.mode.is_followed:
                    raise errors.not_all_written(download.copy)
                seconds = asyncio.get_running_loop().time() - started_at
                return await get_report(download, seconds, checksum=wish.checksum)

    def target(self, group: str, name: str, folder: Path) -> Path:
        """Return the path of a download into a folder. A copy that was shared under another name is named by its own path.
        Raises TrimaranError."""
        target = _target_path(folder, name)
        sources = (copy for copy in self._context.catalog.find(group, name) if copy.is_source)
        is_named = any(copy.path == str(target.parent) and copy.top != name for copy in sources)
        return target.parent if is_named else target

    async def _begin(
        self, group: str, name: str, target: Path, wish: Wish, on_progress: OnProgress
    ) -> Download | None:
        """Start the download for a wish. Return None if it must be tried again, because another one was in the way."""
        catalog = self._context.catalog
        begun = [each for each in self.find(group, name) if is_same_path(Path(each.copy.path), target)]
        file = await self.find_file(group, name, wish.version, may_be_unknown=bool(begun))
        if file is None:  # the download continues when a tracker answers
            await begun[0].start()
            return begun[0]
        key = GroupKey(group, self._context.agent.credentials.require_group_id(group))
        update = Update(
            version=version_of(file),
            mode=wish.mode,
            selection=wish.selection,
            is_pinned=wish.version is not None,
            umask=wish.umask,
            quota_bytes=wish.quota_bytes,
            consent=wish.consent,
        )
        manifest, answered = None, Responders()
        if not any(
            each.update.version.manifest_id == file.manifest_id and each.copy.group == key for each in begun
        ):
            patience_seconds = (
                FOLLOWED_SECONDS_MAX if wish.mode.is_followed else self._context.timings.give_up_seconds
            )
            is_taken = not wish.mode.is_automatic and await asyncio.to_thread(os.path.lexists, target)
            is_unknown = catalog.copy_at(key, name, target).version is None
            manifest = await self.fetch_manifest(
                file,
                patience_seconds if wish.gives_up else None,
                on_progress,
                answered,
                is_pinned=update.is_pinned,
                advice=share_again(str(target)) if is_taken and is_unknown else "",
                saves=not wish.mode.is_automatic,
            )
        if wish.selection.only and file.kind == "file" and not wish.selection.has_name:
            raise errors.nothing_selected(file)
        async with catalog.lock((group, name)):
            renamed = catalog.copy_in(key, name, target.parent)
            if renamed is not None and renamed.top != name == target.name:
                with contextlib.suppress(FileExistsError, ConflictError):
                    await self.rename(renamed)
            copy = catalog.copy_at(key, name, target)
            if copy.kept is not None:
                raise errors.is_kept(copy)
            if wish.mode.is_followed and (copy.id not in catalog.copies or copy.is_removed):
                await self._take_path(copy)
            download = self.unfinished.get(copy.id)
            if download is None and not wish.may_begin(copy):
                raise errors.in_use(copy)
            if download is not None and (copy.is_removed or copy.is_before(file.file_id)):
                await download.cancel()  # what it has is of a removed file
                return None
            if download is None or not _is_in_the_way(download, update):
                await catalog.take_over(copy, file.file_id)
                download = download or self._add(copy, update)
                download.down_bytes_per_second, download.answered = wish.down_bytes_per_second, answered
                download.waiting_commands += 1  # already, or an interrupted command could pause it
                try:
                    await download.start(None if _serves(download, update) else update, manifest)
                finally:
                    download.waiting_commands -= 1
                self._tell_of_get(download)
                return None if download.is_ended and download.update is not update else download
        on_progress(_waiting(file, "queued", "waiting for another download into this folder"))
        await download.wait(1.0)
        return None

    async def keep(
        self,
        copy: Copy,
        file: t.FileView,
        manifest: Manifest,
        mode: Mode,
        quota_bytes: int,
        on_progress: OnProgress,
    ) -> None:
        """Get a version for the copy of a replica. Raises as `wait_for_completion` does."""
        update = Update(
            version=version_of(file), mode=mode, is_pinned=mode is Mode.HISTORY, quota_bytes=quota_bytes
        )
        download = self.unfinished.get(copy.id) or self._add(copy, update)
        await download.start(None if _serves(download, update) else update, manifest)
        await wait_for_completion(download, self._context, on_progress, self._context.timings.give_up_seconds)

    async def _take_path(self, copy: Copy) -> None:
        """Make sure that a copy which arrives by itself is the only one at its path. Else a member could change or move,
        through one of them, what belongs to another. Raises TrimaranError, and OSError."""
        for other in self._context.catalog.others_at(copy):
            if (
                other.is_source
                or other.kept
                or other.update
                or await asyncio.to_thread(os.path.lexists, other.path)
            ):
                raise errors.target_exists(copy, [])
            await self._context.catalog.delete(other)

    async def rename(self, copy: Copy) -> None:
        """Give a copy the new name of its file. If something else is in its place by now, or nothing, forget the copy.

        Raises FileExistsError if the new name is taken, or another copy has the old one; also OSError and TrimaranError.
        """
        context, target = self._context, _target_path(copy.folder, copy.name)

        def rename() -> bool:
            reject_homes(context.home.folder, target)
            recover(copy, context.store)
            with Tree(copy.folder) as tree:
                if has_any_file(copy, context.store, tree, copy.top):
                    rename_new(tree.at(copy.top), tree.at(target.name))
                    sync_open_folder(tree.root)
                elif has_any_file(copy, context.store, tree, target.name):
                    pass  # a kill came between the rename and its record
                elif context.store.index.has_rows(copy) or os.path.lexists(target):
                    return False
            old_top, copy.path, copy.conflicts = copy.top, str(copy.folder / target.name), {}
            context.store.index.move(copy, old_top)
            return True

        if copy.top == target.name:
            return
        if context.catalog.others_at(copy):
            raise FileExistsError(errno.EEXIST, "another share has the same path")
        await self._take_path(replace(copy, path=str(target)))
        if (download := self.unfinished.get(copy.id)) is not None and download.is_running:
            await download.stop(State.WAITING)
        await context.catalog.inspect(copy)
        async with context.catalog.lock(copy.id):
            is_done = copy.top == target.name or copy.id not in context.catalog.copies  # by another caller
            try:
                if is_done or await finish_even_if_cancelled(asyncio.to_thread(rename)):
                    return
            finally:
                context.catalog.note_path(copy)
        if download is not None:
            await download.cancel()
        await context.catalog.delete(copy)

    async def find_file(
        self, group: str, name: str, version: int | None = None, *, may_be_unknown: bool = False
    ) -> t.FileView | None:
        """Return a version from the trackers; while none answers, from the cache. Raises TrimaranError if that has none,
        unless it `may_be_unknown`."""
        agent = self._context.agent
        try:
            await agent.ensure_token(group)
            file = (await quick_client(self._context).show_file(group, name, version=version)).file
        except TrackerError as error:
            has_token = agent.credentials.token(group) is not None
            if not is_unanswered(error):
                raise translate_tracker_error(error) from error
            if not has_token and not may_be_unknown:
                raise errors.no_token(group, group in agent.rights.tokens, error) from error
            cached = agent.cache.file(group, name) if has_token else None
            if cached is None or version not in (None, cached.version):
                if may_be_unknown:
                    return None
                raise errors.file_unknown() from error
            file = cached
        return file

    async def fetch_manifest(
        self,
        file: t.FileView,
        patience_seconds: float | None,
        on_progress: OnProgress = lambda _: None,
        answered: Responders | None = None,
        *,
        is_pinned: bool = True,
        slow_seconds_max: float = 0.0,
        advice: str = "",
        saves: bool = True,
    ) -> Manifest:
        """Raises TrimaranError; and NewerVersionError instead of waiting for a replaced version that is not pinned."""
        context = self._context

        def on_waiting(code: str, reason: str) -> None:
            current = context.agent.cache.file(file.group, file.name)
            if not is_pinned and current is not None and current.version > file.version:
                raise NewerVersionError
            on_progress(_waiting(file, code, reason))

        key = GroupKey(file.group, context.agent.credentials.require_group_id(file.group))
        asked = FetchRequest(
            key, file.name, file.manifest_id, on_waiting, patience_seconds, slow_seconds_max, advice
        )
        try:
            manifest = await Fetcher(context, asked, answered).manifest(saves=saves)
            if (manifest.kind, manifest.size_bytes, manifest.pieces) != (
                file.kind,
                file.size_bytes,
                file.pieces,
            ):
                raise ManifestError("its kind or size differs from the group's listing")
        except ManifestError as error:
            raise errors.bad_manifest(file, error) from error
        return manifest

    # --- the other commands ---------------------------------------------------------------------

    async def pause(self, group: str, name: str) -> None:
        downloads = self._find_or_raise(group, name)
        for download in downloads:
            await download.stop(State.PAUSED)
        if all(download.state is State.COMPLETE for download in downloads):  # before they could be paused
            raise errors.no_download(group, name, is_complete=True)

    async def resume(self, group: str, name: str) -> None:
        for download in self._find_or_raise(group, name):
            await download.start()

    async def interrupt(self, group: str, name: str, folder: Path) -> None:
        """Pause the download into a folder, unless another command waits for it."""
        for download in self.find(group, name):
            if is_same_path(Path(download.copy.path), self.target(group, name, folder)):
                await download.pause_if_unwanted()

    async def cancel(self, group: str, name: str) -> None:
        downloads = self._find_or_raise(group, name)
        for download in downloads:
            await download.cancel()
        if all(download.state is State.COMPLETE for download in downloads):
            raise errors.no_download(group, name, is_complete=True)

    async def verify(self, group: str, name: str) -> Transfer:
        """Hash all copies of a file. Return the row of one that has changed, or else of any.

        A download hashes what it has whenever it begins to run, so a running one begins again.
        """
        catalog = self._context.catalog
        copies = catalog.find(group, name) or [each.copy for each in self._find_or_raise(group, name)]
        for copy in copies:
            if copy.version is not None:
                await catalog.inspect(copy, ALL_PATHS)
            if (download := self.unfinished.get(copy.id)) is not None and download.is_running:
                await download.restart()
        rows = [self._row(copy) for copy in copies if copy.id in catalog.copies]
        if not rows:
            raise errors.share_ended(group, name)
        return next((row for row in rows if row.state in (State.CHANGED, State.MISSING)), rows[-1])

    # --- lost rights ----------------------------------------------------------------------------

    def stop_where(self, group: str, is_lost: Callable[[Download], bool], reason: str) -> None:
        """Let those downloads of a group fail that no peer will serve any more."""
        for download in list(self.unfinished.values()):
            if download.copy.group.name == group and download.state is not State.FAILED and is_lost(download):
                self._fail(download, errors.withdrawn(download.copy, reason), reason)

    def stop_earlier_group(self, group: str) -> None:
        """Stop the downloads that were begun in an earlier group of this name."""
        for download in list(self.unfinished.values()):
            copy = download.copy
            if copy.group.name == group and self._context.agent.credentials.is_former_group(*copy.group):
                self._fail(download, error := errors.of_earlier_group(copy), error.message)

    def stop_removed(self, group: str) -> None:
        """Stop the downloads of removed files. What they have fetched is not reused."""
        for download in self.unfinished.values():
            if download.copy.group.name == group and download.copy.is_removed:
                self._context.store.stagings.pop(str(download.copy.folder / download.update.staging), None)
        self.stop_where(group, lambda each: each.copy.is_removed, "it was deleted from the group")

    def permissions_changed(self) -> None:
        """Stop running downloads that no peer would serve: this peer is in ban, or its session has ended."""
        context, session_error = self._context, self._context.agent.credentials.session_error
        for download in list(self.unfinished.values()):
            group = download.copy.group.name
            if download.is_running and context.authorizer.is_banned(group, context.peer_id):
                self._fail(
                    download, banned_error(group, context.peer_id), "this device is banned in the group"
                )
            elif download.is_running and session_error and download.driver and download.driver.waiting:
                error = translate_tracker_error(session_error)
                context.run_in_background(
                    download.stop(State.WAITING, "the session has ended; log in again", error)
                )

    def _fail(self, download: Download, error: TrimaranError, reason: str) -> None:
        self._context.run_in_background(download.stop(State.FAILED, reason, error))

    # --- ps -------------------------------------------------------------------------------------

    def rows(self) -> list[Transfer]:
        reachability, lost = self._context.serving_report(), self._context.catalog.lost_groups
        is_earlier = self._context.agent.credentials.is_former_group
        rows = [
            replace(
                self._row(copy),
                reachability=reachability,
                is_group_lost=copy.group.name in lost or is_earlier(*copy.group),
            )
            for copy in self._context.catalog.copies.values()
            if is_in_ps(copy)
        ]
        return sorted(rows, key=lambda row: (row.group, row.name, row.path))

    def _row(self, copy: Copy) -> Transfer:
        context, group = self._context, copy.group.name
        if (download := self.unfinished.get(copy.id)) is not None:
            return row_of_download(download)
        manifest_id = copy.version.manifest_id if copy.version else ""
        row = row_of_copy(
            copy, context.swarms.get((copy.group, manifest_id)), *context.catalog.notes.get(copy.id, ())
        )
        rejection = context.catalog.why_rejected(copy.group, ShareKey(group, copy.name, manifest_id))
        if copy.is_removed:
            is_lost = group in context.catalog.lost_groups or rejection == EARLIER_GROUP
            return replace(row, state=State.WAITING, reason=rejection if is_lost else row.reason)
        current = context.agent.cache.file(group, copy.name)
        if (
            current is not None
            and current.manifest_id != manifest_id
            and (not copy.version or current.version >= copy.version.number)
        ):
            row = replace(row, has_new_version=not copy.is_pinned)
            if copy.is_watched and not row.reason and current.manifest_id != copy.publishing:
                row = replace(
                    row,
                    reason=f"publishing is paused until you download version {current.version}, by {current.shared_by}",
                )
            rejection = context.catalog.why_rejected(
                copy.group, ShareKey(group, copy.name, current.manifest_id)
            )
        if not rejection and row.state is State.COMPLETE:
            if context.agent.credentials.session_error is not None:
                rejection = "not seeding: the session has ended; log in again"
                row = replace(row, reason_code="session-ended")
            elif context.authorizer.is_banned(group, context.peer_id):
                error = banned_error(group, context.peer_id)
                rejection = f"not seeding: {error.message} {error.hint}"
                row = replace(row, reason_code=error.code)
        return replace(row, state=State.WAITING, reason=rejection) if rejection else row


def _serves(download: Download, update: Update) -> bool:
    """Whether a download does what another command wants as well."""
    own = download.update
    is_same = (own.version.manifest_id, own.selection) == (update.version.manifest_id, update.selection)
    if update.mode is Mode.ADD:
        return is_same and (download.is_running or own.mode is Mode.ADD)
    if update.consent == "" and own.mode is Mode.ADD and download.is_running:
        return is_same
    is_same = is_same and own.consent in (None, update.consent)
    return is_same and (own.mode, own.quota_bytes) == (update.mode, update.quota_bytes)


def _is_in_the_way(download: Download, update: Update) -> bool:
    """Whether an update must wait until the download has ended. The user takes a download from the follower."""
    own = download.update
    if (
        not download.is_running
        or not download.waiting_commands
        or own.mode.is_followed
        or _serves(download, update)
    ):
        return False
    is_pinned = (own.is_pinned or update.is_pinned) and own.version.manifest_id != update.version.manifest_id
    return is_pinned or own.selection != update.selection or update.mode.is_followed


def _waiting(file: t.FileView, code: str, reason: str) -> Progress:
    return Progress(
        group=file.group,
        name=file.name,
        state=State.WAITING,
        done_bytes=0,
        size_bytes=file.size_bytes,
        reason_code=code,
        message=reason,
    )


def _target_path(folder: Path, name: str) -> Path:
    """Raises TrimaranError for a name that leads out of the folder, and for a folder that is not UTF-8."""
    try:
        check_name(name)
    except PathError as error:
        raise errors.bad_name(name, error) from error
    target = Path(os.path.realpath(folder.expanduser()), name)
    path_as_utf8(target)
    return target
