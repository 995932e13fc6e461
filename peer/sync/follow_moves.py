"""Makes the local changes of a synced folder follow a concurrent move.

If the group has the move first, `follow_remote_moves` renames the local changes before the merge. If the group has
the changes first, the merge leaves them out (`awaiting_local_moves`), and the version that publishes the move
carries them along (`carry_along`). All functions block.
"""

from __future__ import annotations

import stat
from collections.abc import Callable, Container, Hashable, Mapping
from contextlib import suppress
from typing import Final

from peer.home.records import FolderConfig, PathIssue, WorkingCopy
from peer.paths import base_name, outermost_paths, parent_of, with_ancestors
from peer.storage import sqlite_files
from peer.storage.access_rules import AccessRules
from peer.storage.index import Index
from peer.storage.plan import FOLDER_ROW, Plan, has_same_content
from peer.storage.rows import Row, RowChanges, Signature
from peer.storage.updates.inspection import DiskInspector
from peer.sync.change_log import log_paths, subject_of
from peer.sync.planning import next_version
from peer.sync.planning.moves import Moves, destination_of, detect_moves
from peer.sync.privacy.scan_options import ignores_of
from peer.sync.state import transitions
from peer.sync.state.live_copy import LiveCopy
from peer.sync.state.local_state import Change
from trimaran.system.durable_files import sync_open_folder
from trimaran.system.entries import Tree, link_status, rename_new

_MOVED: Final = PathIssue("moved", "it was moved here, and the group's changes follow once that is shared")


def local_moves(index: Index, copy: WorkingCopy, changes: Mapping[str, Change]) -> Moves:
    """Return the moves among local changes. A rename preserves a file's signature, so nothing is hashed."""
    deleted = {path for path, change in changes.items() if change is None}
    if not deleted:
        return {}
    rows = index.rows_around(copy, outermost_paths(changes))
    removed = {path: _identity(rows[path]) for path in deleted & rows.keys()}
    added = {
        path: _identity(changes.get(path))
        for path in with_ancestors(changes.keys() - deleted)
        if path not in rows
    }
    return detect_moves(removed, added)


def _identity(entry: Change) -> Hashable | None:
    return None if entry is None or entry == FOLDER_ROW else entry.signature


def origins_of_puts(plan: Plan) -> dict[str, str]:
    """Return the old path of each entry that a plan moves, by its new path. Its content may change too."""
    removed = {step.path: step.old for step in plan.drops if step.old}
    added = {step.path: step.new for step in plan.puts if step.new and not step.old}
    by_content = detect_moves(
        {
            path: old.content if old.is_file and old.signature.size_bytes else None
            for path, old in removed.items()
        },
        {path: new.content if new.size_bytes else None for path, new in added.items()},
    )
    # The names reveal the rename of a directory whose files are all edited, empty or alike.
    by_name = detect_moves(
        {path: None if old.is_folder else base_name(path) for path, old in removed.items()},
        {path: None if new.is_folder else base_name(path) for path, new in added.items()},
    )
    moves = {old: new for old, new in by_name.items() if new and parent_of(old) == parent_of(new)}
    moves |= {old: new for old, new in by_content.items() if new}
    origins = {new: old for old in removed if (new := destination_of(old, moves, "")) in added}
    return {step.path: step.source for step in plan.puts if step.source} | origins


def awaiting_local_moves(
    moves: Moves, rows: Mapping[str, Row], wanted: next_version.Tree
) -> dict[str, PathIssue]:
    """Return the locally moved paths that a merge would bring back, because the version changes them."""
    changed = (path for path, entry in wanted.items() if not has_same_content(rows.get(path), entry))
    return dict.fromkeys(moves.keys() & with_ancestors(changed), _MOVED)


def changed_files(live: LiveCopy, folder: FolderConfig) -> dict[str, Signature]:
    """Return the edited and new regular files of a two-way or receive-only folder, except ignored ones."""
    if folder.publishes:
        return live.local.changed_files
    found, ignores, files = live.local.observation, ignores_of(live.copy, folder), {}
    for path in (*found.changes, *found.added):
        with suppress(OSError):
            status = link_status(live.copy.parent / path)
            if stat.S_ISREG(status.st_mode) and not ignores.covers(path):
                files[path] = Signature.from_stat(status)
    return files


def follow_remote_moves(
    live: LiveCopy,
    rows: dict[str, Row],
    wanted: next_version.Tree,
    changed: Mapping[str, Signature],
    awaited: Mapping[str, bytes],
    *,
    is_protected: Callable[[str], bool],
    conflict_label: str,
    rules: AccessRules,
) -> list[str]:
    """Rename the `changed` files that the version `wanted` has moved, and return their new paths.

    `awaited` has the next hash of the files whose update has not arrived. They move too, so that the user keeps the
    old content until then.

    Only publishable files move, so private ones stay where their patterns apply. No file moves from or to a path that
    `is_protected`. An edited file gets its row at the new path, in the index and in `rows`. After a crash in between,
    the merge makes it a conflict copy. The caller must hold the working copy's lock.
    """
    copy, local = live.copy, live.local
    # Directories have no size. Neither have empty files, which are all alike.
    moves = detect_moves(
        {
            path: awaited.get(path, row.content) if row.signature.size_bytes else None
            for path, row in rows.items()
            if path not in wanted
        },
        {
            path: entry.content if entry.size_bytes else None
            for path, entry in wanted.items()
            if path not in rows
        },
    )
    outdated = {path: rows[path].signature for path in awaited if moves.get(path)}
    followed, renames, vacated, moved_rows = [], [], [], {}
    if outdated or changed:
        folders = {*moves, *with_ancestors(map(parent_of, (*outdated, *changed)))}
        rules.save(
            {
                destination: path
                for path in folders
                if path not in wanted and (path not in rows or rows[path].is_folder)
                if (destination := destination_of(path, moves, conflict_label)) != path
            }
        )
    with Tree(copy.parent) as sources, Tree(copy.parent) as targets:
        for path, signature in (outdated | dict(changed)).items():
            destination = destination_of(path, moves, conflict_label)
            if destination == path or is_protected(path) or is_protected(destination):
                continue
            with suppress(OSError):  # The file then stays, and is published at its old path.
                source = sources.at(path)
                is_open = sqlite_files.is_in_use((copy.parent / path).as_posix(), counts_idle=True)
                if is_open or Signature.at(source).inode != signature.inode:
                    continue
                target = rules.with_parents(targets, destination)
                rename_new(source, target)
                sync_open_folder(target.folder)  # Without the file, its new row would be a deletion.
                followed.append(destination)
                renames.append(f"{path} -> {destination}")
                if path in rows and destination in wanted:
                    moved_rows[destination] = rows[path]
                    vacated.append(path)
        # A new directory that is left empty would bring back its parent's old name.
        filled = set(with_ancestors(followed))
        for path in sorted(
            {*local.observation.changes, *local.observation.added} - rows.keys(), reverse=True
        ):
            if destination_of(path, moves, conflict_label) in filled:
                with suppress(OSError):
                    sources.at(path).remove_folder()
    log_paths(subject_of(copy), "moved the local content of {} to follow a move by the group", renames)
    _save_ahead_of_base(live, moved_rows | dict.fromkeys(vacated))
    rows |= moved_rows
    return followed


def drop_superseded_files(
    live: LiveCopy,
    rows: dict[str, Row],
    wanted: next_version.Tree,
    look: DiskInspector,
    unmoved: Container[str],
) -> list[str]:
    """Mark as deleted the relocated files whose originals the user has since replaced, and return their paths.

    A merge relocates files without having their content, which may no longer exist on any device. Each gets a
    row without a file, in the index and in `rows`. The caller must hold the working copy's lock.

    `unmoved` has the scanned local changes that do not await a move. A missing original loses its row, because a later
    scan may still find that it has moved. The group's change would follow it, and replace the content's last copy.
    """
    originals = {
        row.content: path for path, row in rows.items() if not has_same_content(row, wanted.get(path))
    }
    superseded, vacated = {}, set()
    for path in wanted.keys() - rows.keys():
        entry = wanted[path]
        original = originals.get(entry.content)
        if entry.source_stamp is not None and original and original not in live.local.disk.issues:
            found = look(original, entry)
            is_discarded = found.content != entry.content if found else original in unmoved
            if is_discarded and look(path, entry) is None:
                superseded[path] = rows[original]
                if found is None:
                    vacated.add(original)
    _save_ahead_of_base(live, superseded | dict.fromkeys(vacated))
    rows |= superseded
    for path in vacated:
        del rows[path]
    return list(superseded)


def _save_ahead_of_base(live: LiveCopy, changes: RowChanges) -> None:
    if changes:
        # If the update ends here and the move is undone, the next plan must see both paths, and no local deletion.
        live.commit(changes, transitions.add_outstanding, changes.keys())
