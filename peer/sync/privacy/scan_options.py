"""Turns a working copy's settings and holds into the options of a scan."""

from __future__ import annotations

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from cluster.api import types as t
from peer.home.holds import ALLOWED
from peer.home.records import FolderConfig, WorkingCopy
from peer.manifest import FolderEntry
from peer.paths import (
    PathsWhere,
    outermost_paths,
    parent_of,
    path_in_share,
)
from peer.storage.ignores import Ignores, is_rule_file
from peer.storage.store import Store
from peer.storage.tree_walk import ScanOptions, scan
from peer.sync.privacy.ledger import Ledger
from peer.sync.state import folder_settings
from peer.sync.state.live_copy import LiveCopy
from trimaran.errors import TrimaranError


def scan_options(
    store: Store,
    copy: WorkingCopy,
    own: FolderConfig,
    folder: FolderConfig | None,
    version: t.FileView | None,
) -> ScanOptions:
    """Combine a working copy's own settings with those of the group folder that it may be in. Blocks.

    `version` is the one that the files are about to change.
    """
    exclude, holds = own.exclude, store.database.holds.of(copy)
    if folder is not None and folder.is_group_folder:
        exclude += _exclusions_in_share(folder)

    def is_in_share(path: str) -> bool:
        manifest = store.manifest(version.manifest_id) if version is not None else None
        entries = manifest.subtree(path_in_share(path)) if manifest is not None else ()
        return any(not isinstance(entry, FolderEntry) for entry in entries)

    def is_synced(directory: str) -> bool:
        return any(row.is_file for row in store.index.rows_around(copy, [directory]).values())

    def is_allowed(path: str) -> bool:
        hold = holds.entries.get(path_in_share(path))
        return hold is not None and hold.code == ALLOWED

    return ScanOptions(
        exclude=exclude,
        allow_secrets=own.allow_secrets,
        dereference=own.dereference,
        received_links=store.index.received_links() if own.dereference else (),
        git=own.git,
        former_rules=tuple(filter(None, (*holds.former_rules, holds.rules))),
        allowed=PathsWhere(is_allowed),
        in_share=PathsWhere(is_in_share),
        synced=PathsWhere(is_synced) if folder is not None and folder.is_two_way else None,
    )


def saved_scan_options(store: Store, copy: WorkingCopy, folder: FolderConfig | None) -> ScanOptions:
    """Return the options with which a working copy is scanned. Blocks."""
    return scan_options(
        store, copy, folder_settings.for_copy(store.database, copy, folder), folder, copy.base
    )


def remember_rules(store: Store, live: LiveCopy, changed: Iterable[str]) -> None:
    """Record what is ignored, before the group's files or the web UI change these paths. Blocks. Raises `OSError`.

    A working copy that does not publish has no scan that would do so.
    """
    copy = live.copy
    directories = outermost_paths({parent_of(path) for path in changed if is_rule_file(path)} - {""})
    if not any(os.path.lexists(copy.parent / directory) for directory in directories):
        return
    options = replace(saved_scan_options(store, copy, live.synced_folder), defers_key_search=True)
    ledger = Ledger(copy, live.holds, options)
    with suppress(TrimaranError):  # Nothing in such a folder can be published.
        found = scan(Path(copy.path), options, directories)
        found.kept = {path: hold for path, hold in found.kept.items() if path not in found.issues}
        ledger.note_scan(found)
    live.save_holds(ledger.result())


def _exclusions_in_share(folder: FolderConfig) -> tuple[str, ...]:
    # A group folder's patterns with a slash do not start at the share. The selector applies them.
    return tuple(
        pattern for pattern in folder.exclude if folder.is_single_share or "/" not in pattern.rstrip("/")
    )


def ignores_of(copy: WorkingCopy, folder: FolderConfig | None) -> Ignores:
    exclude = _exclusions_in_share(folder) if folder else ()
    return Ignores(Path(copy.path), exclude=exclude)
