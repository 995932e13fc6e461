"""Compares a walk of a working copy with its rows, by metadata alone. All functions block."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Set
from pathlib import Path

from msgspec.structs import replace

from peer.home.records import WorkingCopy
from peer.paths import covering_path, path_in_share
from peer.patterns import Patterns
from peer.storage.plan import FOLDER_ROW, Selector
from peer.storage.rows import Row
from peer.storage.store import Store
from peer.storage.tree_walk import Scan, ScannedFile, ScanOptions, scan
from peer.storage.updates.file_modes import stores_executable_bit
from peer.sync.state.local_state import Change
from trimaran.values import exact_pattern


def differences_from_rows(scanned: Scan, rows: Mapping[str, Row]) -> dict[str, Change]:
    """Return the paths at which a scan differs from the rows, by metadata alone.

    Deleted paths map to None.
    """
    _ignore_unstored_modes(scanned, rows)
    changes: dict[str, Change] = dict.fromkeys(rows.keys() - scanned.files.keys() - set(scanned.folders))
    for path in scanned.folders:
        if path not in rows or not rows[path].is_folder:
            changes[path] = FOLDER_ROW
    for path, file in scanned.files.items():
        row = rows.get(path)
        if (
            row is None
            or (row.signature, row.executable) != (file.signature, file.executable)
            or (row.is_dereferenced != file.is_dereferenced and file.target is None)
            or not row.matches_ctime(file.ctime_ns)
        ):
            changes[path] = file
    return changes


def _ignore_unstored_modes(scanned: Scan, rows: Mapping[str, Row]) -> None:
    """Give the scanned files the executable bits of their rows, if the file system cannot store that bit."""
    directory = scanned.path if scanned.kind == "folder" else scanned.path.parent
    for path, file in scanned.files.items():
        executable = path in rows and rows[path].executable
        if file.executable != executable and file.target is None and not stores_executable_bit(directory):
            scanned.files[path] = replace(file, executable=executable)


def deselected_paths(store: Store, copy: WorkingCopy, selector: Selector, scanned: Scan) -> set[str]:
    """Return the excluded paths of a walk that the group's version has. The others are none of the group's business."""
    excluded = [path for path in scanned.ignored if selector.excludes(path, is_folder=True)]
    if not excluded or copy.base is None or (manifest := store.manifest(copy.base.manifest_id)) is None:
        return set()
    return {path for path in excluded if manifest.has_path(path_in_share(path))}


def changed_files_in(
    deselected: Set[str],
    root: Path,
    options: ScanOptions,
    rows: Mapping[str, Row],
    only: Set[str] | None,
) -> Iterator[str]:
    """Walk the `deselected` paths, within the subtrees `only`, and yield their new and edited files."""
    if not deselected:
        return
    subtrees = {path for path in deselected if only is None or covering_path(path, only)}
    subtrees.update(path for path in only or () if covering_path(path, deselected))

    def deselects(pattern: str) -> bool:
        patterns = Patterns([pattern])
        return any(patterns.match(path_in_share(path), is_folder=True) for path in deselected)

    exact = {exact_pattern(path_in_share(path)) for path in deselected}  # Thousands of them are not matched.
    others = [pattern for pattern in options.exclude if pattern not in exact and not deselects(pattern)]
    inside = scan(root, replace(options, exclude=others, defers_key_search=True), subtrees)
    own_rows = {path: rows[path] for path in inside.files if path in rows}
    for path, change in differences_from_rows(inside, own_rows).items():
        if isinstance(change, ScannedFile):
            yield path
