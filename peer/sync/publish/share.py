"""Executes `share`: publishes everything in a working copy as it is on disk, or nothing.

Unlike an automatic publish, it reads every file, because some change without a trace in their timestamps. It
does not merge, so without `--force` it rejects a working copy that lacks a part of the head.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from msgspec.structs import replace

from cluster.api import types as t
from peer.download.downloads import Downloads
from peer.errors import is_transient, translated_errors
from peer.home.holds import GIT_IGNORED, QUESTION_CODES, Holds
from peer.home.records import FolderConfig, PendingPublish, Selection, ShareRequest, WorkingCopy
from peer.manifest import Manifest
from peer.paths import conflict_original_path, outermost_paths, path_in_share
from peer.sharing.offers import Offers
from peer.storage.plan import FOLDER_ROW, Selector
from peer.storage.rows import RowChanges
from peer.storage.store import Store
from peer.storage.threads import FileThreads, OnRead
from peer.storage.tree_walk import Scan, ScanOptions, raise_for_issues, scan
from peer.sync.planning.next_version import Tree
from peer.sync.planning.situation import Share, Situation
from peer.sync.privacy.ledger import Ledger
from peer.sync.privacy.scan_options import scan_options
from peer.sync.publish.capture import Capturer
from peer.sync.publish.hashing import Hashing, build_manifest
from peer.sync.publish.private_marks import mark_private_files
from peer.sync.publish.replace_guard import ReplaceGuard, overwrite_warning
from peer.sync.publish.sender import VersionSender
from peer.sync.publish.spooled import SpooledFiles
from peer.sync.scan.scanner import Scanner
from peer.sync.state import folder_settings, transitions
from peer.sync.state.copies import WorkingCopies
from peer.sync.state.live_copy import LiveCopy
from peer.sync.state.local_state import Change
from peer.tracker.agent import TrackerAgent
from state_machine.schema.lineage import Lineage, next_lineage
from trimaran.errors import ConflictError, ErrorDocument, TrimaranError, UnavailableError
from trimaran.reports import ShareResult
from trimaran.tasks import finish_even_if_cancelled, finish_in_thread

IGNORED_NAMED_MAX: Final = 100


class _Source(NamedTuple):
    """What a request would publish."""

    found: Scan
    options: ScanOptions
    settings: FolderConfig  # The settings to save.
    result: ShareResult  # The part that is known before the files are hashed.


@dataclass(frozen=True)
class _PreparedVersion:
    """A version that is ready to be sent, and what must be saved once the trackers have accepted it."""

    request: ShareRequest
    copy: WorkingCopy  # The record before the scan.
    head: t.FileView | None
    manifest: Manifest
    pending: PendingPublish
    settings: FolderConfig
    rows: RowChanges  # The rows of all paths in the manifest.
    result: ShareResult  # The part of the result that is known before the version is sent.


@dataclass(eq=False)
class SharePublisher:
    """Runs the `Share` step in three parts: `_prepare`, `_send` and `_record`."""

    _agent: TrackerAgent
    _store: Store
    _offers: Offers
    _downloads: Downloads
    _copies: WorkingCopies
    _scanner: Scanner
    _capturer: Capturer
    _hashing: Hashing
    _sender: VersionSender
    _replace_guard: ReplaceGuard
    _spool: SpooledFiles
    _file_threads: FileThreads

    async def share(self, live: LiveCopy, situation: Situation, step: Share) -> None:
        """Run a `ShareRequest`, and hand its result or its error to the commands that wait for it.

        No other request can replace it meanwhile, because a command suspends the working copy before it sets one.

        If the trackers' response is lost, the version stays pending, and `VersionSender` later records it. The settings
        are saved at once in that case. A queued request stays and runs again, which finds the version published, and
        moves a spooled file into place. Any other request ends with its command.
        """
        request = step.request
        try:
            result = await self._share(live, request)
            if live.synced_folder is not None or live.local.observation.modified:
                await self._scanner.scan(live)
            await self._forget_moved_sources(live)
            await self._offers.flush()
        except TrimaranError as error:
            if not request.is_queued:
                raise
            if is_transient(error):
                raise UnavailableError(error.message, code=error.code) from error
            live.apply(transitions.set_request, replace(request, error=ErrorDocument.from_error(error)))
            await self._copies.save_if_possible(live)
            raise
        live.finish_request(result)

    async def scan_source(
        self,
        live: LiveCopy,
        request: ShareRequest,
        head: t.FileView | None,
        *,
        defers_key_search: bool = False,
    ) -> _Source:
        """Scan what a request would publish in place of `head`. Raises `TrimaranError` if any of it cannot be shared.

        `ScanOptions` explains `defers_key_search`.
        """
        copy, folder = live.copy, live.synced_folder
        given = {option: getattr(request, option) for option in folder_settings.SHARE_OPTIONS}

        def run(_: OnRead) -> tuple[_Source, Holds]:
            saved = folder_settings.for_copy(self._store.database, copy, folder)
            settings = folder_settings.with_options(saved, given, request.reset)
            # The result names the saved options that apply although this command has not repeated them.
            given_flags = folder_settings.with_options(saved, given, folder_settings.SHARE_SETTINGS).flags()
            options = scan_options(self._store, copy, settings, None, head)
            options = replace(options, defers_key_search=defers_key_search)
            found = scan(Path(copy.path), options)
            selection = Selection(settings.include)
            if selection.has_patterns and found.kind == "folder":
                selector = Selector(selection)
                found.files = {path: seen for path, seen in found.files.items() if selector.selects(path)}
                found.folders = [
                    path
                    for path in found.folders
                    if path == copy.top or selector.selects(path, is_folder=True)
                ]
            holds = _hold_private(self._store, live, request, found, options)
            result = ShareResult(
                group=copy.group.name,
                name=copy.name,
                manifest_id="",
                size_bytes=sum(seen.signature.size_bytes for seen in found.files.values()),
                pieces=0,
                files=len(found.files),
                left_out=len(found.ignored),
                inherited_options=tuple(flag for flag in settings.flags() if flag not in given_flags),
                changes=folder_settings.describe_changes(saved, settings),
                ignored=tuple(sorted(map(path_in_share, found.ignored))[:IGNORED_NAMED_MAX]),
            )
            return _Source(found, options, settings, result), holds

        while True:
            async with live.lock:
                source, holds = await self._file_threads.run(run, author=None)
                is_private = any(issue.code in QUESTION_CODES for issue in source.found.issues.values())
                # The paths that the share already has may raise no question. A new device must fetch their list.
                lacks_list = (
                    is_private
                    and head
                    and not await asyncio.to_thread(self._store.manifest, head.manifest_id)
                )
                if not (lacks_list and await self._head_manifest(copy, head)):
                    await finish_in_thread(live.save_holds, holds)
                    break
        if request.is_for_folder:
            issues = source.found.issues
            source.found.issues = {path: issue for path, issue in issues.items() if issue.code != GIT_IGNORED}
        raise_for_issues(source.found)
        return source

    async def _head_manifest(self, copy: WorkingCopy, head: t.FileView | None) -> Manifest | None:
        """Return the head's manifest, which is then saved in the home, or None if no device sends it."""
        if head is None or self._agent.trackers_unreachable:
            return None
        manifest = await asyncio.to_thread(self._store.manifest, head.manifest_id)
        if manifest is None and (
            manifest := await self._replace_guard.fetch_manifest(copy, head, is_required=False)
        ):
            await asyncio.to_thread(self._store.save_manifest, manifest)
        return manifest

    async def _share(self, live: LiveCopy, request: ShareRequest) -> ShareResult:
        """Scan, hash and publish a working copy, and record the new version as its base."""
        while True:
            prepared = await self._prepare(live, request)
            try:
                version = await self._send(live, prepared)
            except TrimaranError as error:
                if error.code != "conflict":
                    raise
                if not self._sender.is_of_earlier_timeline(live, prepared.pending):
                    await self._reject_own_name(prepared, error)
                    raise
                # A tracker has restarted meanwhile, so the version needs a stamp of the new timeline.
                request = prepared.request
            else:
                return await finish_even_if_cancelled(self._record(live, prepared, version))

    async def _prepare(self, live: LiveCopy, request: ShareRequest) -> _PreparedVersion:
        """Scan and hash a working copy, and check the resulting version against the head. This saves only holds."""
        copy = live.copy
        head = await self._current_head(copy)
        if request.is_queued and head is not None and head.version_id != request.seen_version_id:
            request = replace(request, replace=False, force=False)  # The user has not seen this version.

        try:
            found, options, settings, result = await self.scan_source(
                live, request, head, defers_key_search=True
            )
            published = partial(self._head_manifest, copy, head)
            tree, rows, readmitted = await self._hashing.hash_whole_copy(live, found, options, published)
        except TrimaranError as error:
            if error.code == "secrets":
                # The error of a complete scan lists all secrets, so that the user decides only once.
                await self.scan_source(live, request, head)
            raise
        manifest = await asyncio.to_thread(build_manifest, copy, tree)
        # The user has not chosen the mode of a spooled file, and no folder syncs a send link, which has no group.
        if copy.group.name and not request.is_spooled:
            parent = await self._downloads.saved_manifest(head) if head else None
            manifest = await asyncio.to_thread(mark_private_files, manifest, parent, copy, rows)
        # Parent 0 asks to create the share, so the trackers report a conflict if the name has other content.
        parent_id, lineage = 0, None
        if head is not None:
            lineage = await self._next_lineage(live, request, head)
            manifest, warnings = await self._successor_of(head, live, request, manifest, lineage)
            result = replace(result, warnings=warnings)
            if request.replace or manifest.id == head.manifest_id:
                parent_id = head.version_id
        await self._reject_conflict_copies(copy, tree)
        if head is None or parent_id:  # A readmission cannot be undone, so it follows every check.
            await self._hashing.guard.readmit(live, readmitted)
        pending = PendingPublish(
            parent_id=parent_id,
            manifest_id=manifest.id,
            message=request.message,
            lineage=lineage,
        )
        return _PreparedVersion(request, copy, head, manifest, pending, settings, rows, result)

    async def _send(self, live: LiveCopy, prepared: _PreparedVersion) -> t.FileView:
        """Send a version to the trackers, and return it as they list it."""
        # Set the flag first, so that it is saved with the pending version. It is undone if the version is rejected.
        live.apply(transitions.mark_source)
        try:
            return await self._sender.send_version(live, prepared.manifest, prepared.pending)
        except BaseException as error:
            # If the version may have been published without a response, a later `share` must leave out the same files.
            if live.copy.pending is not None and not prepared.request.is_spooled:
                with suppress(OSError):
                    await finish_even_if_cancelled(self._save_settings(live, prepared.settings))
            if isinstance(error, TrimaranError | OSError):
                is_source = prepared.copy.is_source or live.copy.pending is not None
                live.apply(transitions.mark_source, is_source=is_source)
            raise

    async def _record(self, live: LiveCopy, prepared: _PreparedVersion, version: t.FileView) -> ShareResult:
        """Make a published version the base, save its settings, and end the request."""
        request, manifest = prepared.request, prepared.manifest
        if not request.is_spooled:  # The path of a spooled file does not last.
            await self._save_settings(live, prepared.settings)
        changed = await asyncio.to_thread(self._changed_rows, prepared.copy, prepared.rows)
        live.apply(transitions.share_as, version.name)
        # A queued request stays until its file is in place, so that a restart repeats what is left.
        if not request.is_queued:
            live.apply(transitions.end_request)
        await self._sender.record_version(live, version, manifest, changed, is_whole=True)
        saved_at, warnings = await self._spool.move_into_place(live) if request.is_spooled else ("", [])
        if request.is_queued:  # Otherwise the command takes the snapshots.
            self._capturer.capture_later(live.copy)
            live.apply(transitions.end_request)
            await self._copies.save(live)
        return replace(
            prepared.result,
            manifest_id=manifest.id,
            size_bytes=manifest.size_bytes,
            pieces=manifest.pieces,
            files=len(manifest.files),
            version=version.version,
            warnings=(*prepared.result.warnings, *warnings),
            saved_at=saved_at,
        )

    async def _current_head(self, copy: WorkingCopy) -> t.FileView | None:
        """Ask the trackers for the head of the share that has the working copy's name. Raises `TrimaranError`."""
        with translated_errors():
            await self._agent.ensure_token(copy.group.name)
            if self._agent.credentials.is_former_group(*copy.group):
                message = f"{copy.group.name} was deleted, and another group has its name."
                raise ConflictError(message, code="group-replaced")
            return await self._agent.views.refresh(copy.group, copy.name)

    async def _reject_own_name(self, prepared: _PreparedVersion, conflict: TrimaranError) -> None:
        """Raise an error that suggests `--replace`, if the conflict is with a share that the user has published."""
        head = prepared.head
        if prepared.pending.parent_id or head is None or head.shared_by != self._agent.user:
            return
        if await self._replace_guard.may_replace(head):
            raise ConflictError(
                f"You already share different content as {prepared.copy.label}. Nothing was changed.",
                code="conflict",
                hint="To publish a new version, add --replace. Otherwise, choose another name with --name.",
            ) from conflict

    async def _next_lineage(self, live: LiveCopy, request: ShareRequest, head: t.FileView) -> Lineage:
        """Return the lineage of the head's successor. It includes the base too, which the trackers may have lost."""
        copy = live.copy
        await self._offers.wait_for_withdrawals(copy.group)  # This loads the group view, and so the timeline.
        sources = [head.lineage]
        if request.replace and copy.base is not None and copy.share_id == head.share_id:
            sources.append(copy.base.lineage)
        return next_lineage(self._sender.timeline(live), head.lineage, sources)

    async def _successor_of(
        self, head: t.FileView, live: LiveCopy, request: ShareRequest, manifest: Manifest, lineage: Lineage
    ) -> tuple[Manifest, tuple[str, ...]]:
        """Return the stamped manifest, or the head's if the content is the same, and warnings. Raises `TrimaranError`."""
        unseen = await self._replace_guard.unseen_versions(live.copy, head) if request.replace else []
        manifest = await self._replace_guard.check_against_head(live, request, head, unseen, manifest)
        if manifest.id != head.manifest_id:
            parent = await self._downloads.saved_manifest(head)
            manifest = await asyncio.to_thread(manifest.stamped, parent, lineage.stamp)
        is_overwriting = bool(unseen) and manifest.id != head.manifest_id
        return manifest, (overwrite_warning(head, unseen),) if is_overwriting else ()

    async def _reject_conflict_copies(self, copy: WorkingCopy, tree: Tree) -> None:
        """Reject a conflict copy that the group does not have. The user has yet to resolve it."""
        if copy.base is None:
            return
        for path in [path for path in tree if path != copy.top and conflict_original_path(path) in tree]:
            if await asyncio.to_thread(self._store.index.content_at, copy, path) is None:
                raise ConflictError(
                    f"{copy.parent / path} is a conflict copy. Nothing was shared.",
                    code="conflict",
                    hint="Merge what you need from it, delete it, and share again.",
                )

    def _changed_rows(self, copy: WorkingCopy, rows: RowChanges) -> RowChanges:
        """Reduce `rows`, in place, to the updates that turn the saved rows into it, and return it. Blocks."""
        for path, old in self._store.index.iter_rows(copy):
            row = rows.setdefault(path, None)
            # A received link stays marked as such, so that `--dereference` never follows it.
            if row and not old.is_published and old.link_target and old.signature == row.signature:
                row = rows[path] = replace(row, is_published=False)
            if row == old:
                del rows[path]
        return rows

    async def _forget_moved_sources(self, live: LiveCopy) -> None:
        """Forget the paths from which the share was published before the user moved it."""
        for other in self._copies.by_name(live.copy.group.name, live.copy.name):
            copy = other.copy
            is_idle = not (other.task or copy.request or copy.pending or other.synced_folder)
            is_source = copy.group == live.copy.group and copy.is_source
            if is_source and is_idle and not await asyncio.to_thread(copy.exists):
                await self._copies.forget(other)

    async def _save_settings(self, live: LiveCopy, settings: FolderConfig) -> None:
        """Save the settings with which `share` has published a working copy. They may be those of its folder."""
        copy, folder = live.copy, live.own_folder
        if folder is None:
            # The folder may have been removed while the files were hashed.
            settings = replace(settings, state="stopped") if settings.state == "synced" else settings
            await asyncio.to_thread(folder_settings.save_for_copy, self._store.database, copy, settings)
            return
        # Do not go through `Folders` here. A holder of its lock may be waiting for this step, which would be a deadlock.
        options = {option: getattr(settings, option) for option in folder_settings.SHARE_SETTINGS}
        if (changed := replace(folder, **options)) != folder:
            self._copies.put_folder(changed)
            await asyncio.to_thread(self._store.database.put_folder, copy.user, changed)


def _hold_private(
    store: Store, live: LiveCopy, request: ShareRequest, found: Scan, options: ScanOptions
) -> Holds:
    """Add the held entries to the issues of a scan, and return the holds to save. Blocks."""
    ledger = Ledger(live.copy, live.holds, options)
    if found.kind == "file":  # Naming one file is consent to share it.
        ledger.entries.clear()
        return ledger.result()
    ledger.include(store.database.holds.around(live.copy))
    ledger.note_scan(found)
    if ledger.entries:
        ledger.release_earlier_changes(request.given_secrets)
        entries: dict[str, Change] = {**found.files, **dict.fromkeys(found.folders[1:], FOLDER_ROW)}
        held = ledger.held_changes(entries, {})
        ledger.expire_unconfirmed(None, entries, {*found.ignored, *found.issues}, sees_deletions=False)
        found.issues |= {path: held[path].issue for path in sorted(outermost_paths(held))}
    return ledger.result()
