"""Finds the files that a folder would publish under some settings, for a confirmation. It saves nothing, and blocks.

The result errs towards naming a file, because it reads only the files that have the size of a known one.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from cluster.api import types as t
from peer.home.holds import GIT_IGNORED, GIT_TREE
from peer.home.records import FolderConfig, Selection, WorkingCopy
from peer.manifest import FileEntry, Manifest
from peer.paths import PathsWhere, path_in_share, with_ancestors
from peer.storage.plan import FOLDER_ROW, Selector
from peer.storage.rows import ContentScope, FileStatus, Row
from peer.storage.store import Store, open_in_copy
from peer.storage.threads import OnRead
from peer.storage.tree_walk import Scan, ScannedFile, ScanOptions, scan
from peer.sync.privacy.copies import find_copies
from peer.sync.privacy.databases import is_shared
from peer.sync.privacy.ledger import Ledger
from peer.sync.privacy.scan_options import scan_options
from peer.sync.scan.differences import differences_from_rows
from peer.sync.status.questions import QUESTIONS
from trimaran.chunks import chunk_file
from trimaran.reports import PublishPreview


@dataclass(frozen=True, kw_only=True)
class Previewer:
    """Compares one directory with what the group has. Paths are those of the index, except in the result."""

    store: Store
    copy: WorkingCopy  # It has no base if the directory is not a working copy yet.
    head: t.FileView | None
    manifest: Manifest | None  # That of the head, unless no device has sent it.
    is_share: bool  # Whether `share` publishes the files, and not a synced folder.
    allowed_now: tuple[str, ...]  # The patterns of `allow_secrets` that the command itself gives.

    def preview(self, settings: FolderConfig, on_read: OnRead) -> PublishPreview:
        """Scan the directory as these settings would. Raises `TrimaranError` and `OSError`."""
        copy = self.copy
        has_rows = copy.base is not None and not copy.is_removed
        rows = dict(self.store.index.iter_rows(copy)) if has_rows else {}
        options = self._options(settings, rows)
        found = scan(Path(copy.path), options)
        if found.kind == "file" and self.is_share:  # Naming one file is consent to share it.
            return PublishPreview(path=copy.path)

        selector = Selector(settings.selection if self._merges(settings) else Selection(settings.include))
        rows = {path: row for path, row in rows.items() if row.scope is ContentScope.GROUP}
        changes = differences_from_rows(found, rows)
        changes |= {
            path: file
            for path, file in found.files.items()
            if path in rows and rows[path].status is not FileStatus.UNCHANGED
        }
        ledger = self._ledger(found, options)
        present = {path: change for path, change in changes.items() if change is not None}
        held = ledger.held_changes(present | dict.fromkeys(found.folders[1:], FOLDER_ROW), rows)
        visible, skipped = {*found.files, *found.folders}, {*found.ignored, *found.issues}
        ledger.expire_unconfirmed(None, visible, skipped, sees_deletions=False)
        files: dict[str, ScannedFile] = {}
        for path, change in changes.items():
            is_selected = path == copy.top or selector.selects(path)
            if isinstance(change, ScannedFile) and is_selected and path not in held:
                on_read(0)  # A cancelled scan stops here.
                if not self._is_in_group(path, change, rows.get(path), on_read):
                    files[path] = change
        for path in self._copies_of_held_files(ledger, files, on_read):
            del files[path]
        return PublishPreview(
            path=copy.path,
            files=sorted(path_in_share(path) or path for path in files),
            git_ignored={
                path_in_share(path): issue.message
                for path, issue in sorted(found.issues.items())
                if issue.code == GIT_IGNORED
            },
            warnings=self._git_warnings(files) if settings.is_two_way else (),
        )

    def _merges(self, settings: FolderConfig) -> bool:
        """Whether two-way sync publishes the files. A send-only folder begins as `share` does."""
        return settings.is_two_way and not self.is_share

    def _options(self, settings: FolderConfig, rows: dict[str, Row]) -> ScanOptions:
        folder = settings if self._merges(settings) else None
        options = scan_options(self.store, self.copy, settings, folder, self.head)
        in_share, synced = options.in_share, options.synced
        if self.head is not None and self.manifest is None:
            # Any path may turn out to be in the share, and would then raise no question.
            in_share = PathsWhere(lambda path: True)
        return replace(
            options,
            in_share=in_share,
            shared=PathsWhere(lambda path: is_shared(rows.get(path))),
            # The share's files are about to be downloaded, so their directories count as synced.
            synced=None if synced is None else PathsWhere(lambda path: path in synced or path in in_share),
            skips_mounts=folder is not None,
        )

    def _ledger(self, found: Scan, options: ScanOptions) -> Ledger:
        ledger = Ledger(self.copy, self.store.database.holds.of(self.copy), options)
        ledger.include(self.store.database.holds.around(self.copy))
        ledger.note_scan(found)
        ledger.release_earlier_changes(self.allowed_now if self.is_share else ())
        return ledger

    def _copies_of_held_files(
        self, ledger: Ledger, files: dict[str, ScannedFile], on_read: OnRead
    ) -> list[str]:
        sizes = {hold.size_bytes for hold in ledger.entries.values()}
        rows = {}
        for path, file in files.items():
            if file.target is None and (size_bytes := file.signature.size_bytes) in sizes:
                with (
                    suppress(OSError),
                    open_in_copy(self.copy, path, is_dereferenced=file.is_dereferenced) as descriptor,
                    open(descriptor, "rb", closefd=False) as opened,
                ):
                    rows[path] = Row(chunk_file(opened, size_bytes, on_read).file_hash, file.signature)
        # Content that the share publishes anyway holds no file. Without the manifest, that may be any content.
        if not rows or (self.head is not None and self.manifest is None):
            return []
        published = {file.file_hash for file in self.manifest.files} if self.manifest else set()
        return [path for path in find_copies(self.copy, ledger, rows) if rows[path].content not in published]

    def _is_in_group(self, path: str, file: ScannedFile, row: Row | None, on_read: OnRead) -> bool:
        """Whether a file has the content of its row, or else that of the head. Only a file of that size is read."""
        if file.target is not None:
            return row is not None and row.link_target == file.target
        entry = self.manifest.entry_at(path_in_share(path))[0] if self.manifest else None
        if row is not None and row.is_file:
            content, size_bytes = row.content, row.signature.size_bytes
        elif isinstance(entry, FileEntry):
            content, size_bytes = entry.file_hash, entry.size_bytes
        else:
            return False
        with suppress(OSError), open_in_copy(self.copy, path, is_dereferenced=file.is_dereferenced) as opened:
            return self.store.has_content(self.copy.group, opened, content, size_bytes, on_read)
        return False

    def _git_warnings(self, files: Collection[str]) -> tuple[str, ...]:
        """Name the Git working trees that two-way sync would take in."""
        parent = self.copy.parent
        return tuple(
            QUESTIONS[GIT_TREE][0].format((parent / directory).as_posix())
            for directory in sorted({self.copy.top, *with_ancestors(files)}.difference(files))
            if os.path.lexists(parent / directory / ".git")
        )
