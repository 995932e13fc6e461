"""Finds the files that a folder would publish under some settings, for a confirmation. It saves nothing, and blocks.

The result errs towards naming a file. In particular, it includes a copy of a held file, which only `PrivacyGuard` recognizes.
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from cluster.api import types as t
from peer.home.holds import GIT_IGNORED, GIT_TREE
from peer.home.records import FolderConfig, Selection, WorkingCopy
from peer.manifest import FileEntry, Manifest
from peer.paths import PathsWhere, path_in_share, with_ancestors
from peer.storage.index import ContentScope, FileStatus, Row
from peer.storage.plan import FOLDER_ROW, Selector
from peer.storage.store import Store, open_in_copy
from peer.storage.threads import OnRead
from peer.storage.tree_walk import Scan, ScannedFile, ScanOptions, scan
from peer.sync.privacy.databases import is_shared
from peer.sync.privacy.ledger import Ledger
from peer.sync.privacy.scan_options import scan_options
from peer.sync.scan.differences import differences_from_rows
from peer.sync.state.local_state import Change
from peer.sync.status.questions import QUESTIONS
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
        held = self._held(found, options, changes, rows)
        files = []
        for path, change in changes.items():
            is_selected = path == copy.top or selector.selects(path)
            if isinstance(change, ScannedFile) and is_selected and path not in held:
                on_read(0)  # A cancelled scan stops here.
                if not self._is_in_group(path, change, rows.get(path), on_read):
                    files.append(path)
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

    def _held(
        self, found: Scan, options: ScanOptions, changes: dict[str, Change], rows: dict[str, Row]
    ) -> set[str]:
        """Return the changes that a saved hold covers, although the scan has passed them."""
        ledger = Ledger(self.copy, self.store.database.holds.of(self.copy), options)
        ledger.include(self.store.database.holds.around(self.copy))
        ledger.note_scan(found)
        ledger.release_earlier_changes(self.allowed_now if self.is_share else ())
        present = {path: change for path, change in changes.items() if change is not None}
        return set(ledger.held_changes(present | dict.fromkeys(found.folders[1:], FOLDER_ROW), rows))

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

    def _git_warnings(self, files: list[str]) -> tuple[str, ...]:
        """Name the Git working trees that two-way sync would take in."""
        parent = self.copy.parent
        return tuple(
            QUESTIONS[GIT_TREE][0].format((parent / directory).as_posix())
            for directory in sorted({self.copy.top, *with_ancestors(files)}.difference(files))
            if os.path.lexists(parent / directory / ".git")
        )
