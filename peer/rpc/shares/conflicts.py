from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import Literal

from msgspec import Struct

from peer.home.holds import GIT_IGNORED, SECRET
from peer.paths import conflict_original_path, path_in_share, permanent_copy_paths
from peer.rpc.host import Host
from peer.rpc.shares.new_paths import check_new_path
from peer.storage.rows import Signature
from peer.storage.trash import Trash
from peer.sync.change_log import subject_of
from peer.sync.privacy.databases import allow_database_copies, is_shared
from peer.sync.privacy.scan_options import remember_rules
from peer.sync.state.live_copy import LiveCopy
from state_machine.schema.timestamps import rfc3339
from trimaran.errors import DeniedError, NotFoundError
from trimaran.reports import SyncFolder
from trimaran.system.entries import Tree, is_link, link_status, rename_new

log = logging.getLogger("trimaran.peer.sync")

Keep = Literal["copy", "original", "both"]


async def group_folder(host: Host, group: str) -> SyncFolder | None:
    """Return the status of the folder that syncs a whole group, or None if there is none."""
    reports = await (await host.session()).synced_folders()
    return next((report for report in reports if report.group == group and report.is_group_folder), None)


async def find_conflict(host: Host, group: str, path: str) -> LiveCopy:
    """Return the working copy to which the conflict copy at an absolute path belongs. Raises `NotFoundError`."""
    engine = await host.engine()
    for report in await (await host.session()).synced_folders():
        paths = [conflict.path for conflict in report.conflicts if conflict.code == "conflict"]
        if report.group == group and not report.undoes_local_changes and path in paths:
            top = Path(path).relative_to(report.folder).parts[0] if report.is_group_folder else ""
            for live in engine.sync.copies.at(f"{report.folder}/{conflict_original_path(top) or top}"):
                return live
    raise NotFoundError("This conflict is already resolved. Nothing was changed.", code="no-conflict")


class ConflictSide(Struct):
    """One of the two files of a conflict, as it is on this device."""

    size_bytes: int
    modified_at: str  # RFC 3339.
    shared: str  # GROUP/NAME@N/PATH if the group has exactly this content, and otherwise "".


async def conflict_sides(host: Host, group: str, path: str) -> list[ConflictSide | None]:
    """Describe the original and the conflict copy at an absolute path. A side that is no file is None."""
    copy, store = (await find_conflict(host, group, path)).copy, (await host.engine()).store
    conflict_copy = Path(path).relative_to(copy.parent).as_posix()

    def describe(side: str) -> ConflictSide | None:
        file = copy.parent / side
        if not file.is_file() or is_link(file):
            return None
        signature, shared = Signature.from_stat(link_status(file)), ""
        row = store.index.rows_around(copy, [side]).get(side)
        if row is not None and row.signature == signature and copy.base is not None:
            manifest = store.manifest(copy.base.manifest_id)
            entry = manifest.find(path_in_share(side)) if manifest else None
            if entry is not None and entry.file_hash == row.content:
                shared = f"{copy.label}@{copy.base.version}/{entry.path}"
        return ConflictSide(signature.size_bytes, rfc3339(signature.mtime_ns // 1_000_000), shared)

    sides = conflict_original_path(conflict_copy) or conflict_copy, conflict_copy
    return [await asyncio.to_thread(describe, side) for side in sides]


async def resolve_conflict(host: Host, live: LiveCopy, path: str, keep: Keep) -> None:
    """Resolve a conflict that `find_conflict` has found, and move the losing file to the trash.

    Raises `OSError`, and `DeniedError` if the conflict copy must not get its new path.
    """
    copy, folder, store = live.copy, live.synced_folder, (await host.engine()).store
    conflict_copy = Path(path).relative_to(copy.parent).as_posix()
    original = conflict_original_path(conflict_copy)
    assert original is not None

    def resolve(trash: Trash) -> None:
        remember_rules(store, live, [original, conflict_copy])
        with Tree(copy.parent) as tree:
            if keep == "original":
                trash.put(copy, tree, conflict_copy)
                return
            _reject_private(live, conflict_copy)
            target = original
            if keep == "both":
                candidates = permanent_copy_paths(conflict_copy)
                target = next(free for free in candidates if not os.path.lexists(copy.parent / free))
            # The group could put anything at the paths that the folder accepts, without a conflict.
            allowed = folder.allow_unsafe if folder else ()
            check_new_path(store, live, target, copy.parent / conflict_copy, allowed=allowed)
            if keep == "copy" and os.path.lexists(copy.parent / original):
                trash.put(copy, tree, original)
            # A password database that the group has must not become private under its new name.
            shared = (path for path, row in store.index.rows_at(copy, [conflict_copy]) if is_shared(row))
            allow_database_copies(live, shared)
            rename_new(tree.at(conflict_copy), tree.at(target))

    await change_files(host, live, resolve, f"resolved the conflict {conflict_copy!r} by keeping {keep!r}")


def _reject_private(live: LiveCopy, conflict_copy: str) -> None:
    """Raise `DeniedError` if a conflict copy is secret or ignored, because another name could publish it."""
    observation = live.local.observation
    issue = observation.issues.get(conflict_copy)
    is_private = conflict_copy in observation.ignored or (
        issue is not None and issue.code in (SECRET, GIT_IGNORED)
    )
    if is_private and live.synced_folder is not None and live.synced_folder.publishes:
        raise DeniedError(
            f"{conflict_copy!r} is private, and renaming it could share it. Nothing was changed.",
            code="private-path",
            hint="If the group may have it, rename it yourself.",
        )


async def change_files(
    host: Host, live: LiveCopy, change: Callable[[Trash], None], action: str, paths: list[str] | None = None
) -> None:
    """Run `change` in a thread while no sync step writes to the working copy, and then scan the working copy.

    `action` tells the log what the user has done. If the changed `paths` are given, only they are scanned.
    """
    engine = await host.engine()
    await live.in_thread(change, engine.trash)
    log.info("%s: the user has %s", subject_of(live.copy), action)
    await engine.sync.scanner.scan(live, paths)


async def retry_share(host: Host, group: str, name: str) -> None:
    """Retry the failed steps of a share now, because the user has removed what blocked them."""
    copies = (await host.engine()).sync.copies
    for live in copies.by_name(group, name):
        copies.retry_soon(live, *live.failures)
