"""The question about the files that a synced folder has not downloaded, because they would leave little free space."""

from __future__ import annotations

import hashlib
import heapq
from pathlib import Path

from peer.download.space import DiskSpace
from peer.home.records import FolderConfig
from peer.paths import covering_path
from peer.storage.plan import Selector
from peer.sync.planning.situation import Update
from peer.sync.state.copies import WorkingCopies
from peer.sync.state.live_copy import LiveCopy
from peer.sync.status.questions import PATHS_MAX
from trimaran.formatting import format_size
from trimaran.reports import Answer, Question

type WaitingPaths = dict[LiveCopy, dict[str, int]]  # The size of each file or directory, by its index path.


def waiting_for_space(copies: WorkingCopies, folder: FolderConfig) -> WaitingPaths:
    """Return the paths that wait, apart from those that an answer has settled. A mirror never asks."""
    waiting = {}
    selector = Selector(folder.selection)
    for live in copies.in_folder(folder) if folder.receives else ():
        if (copies.effective_folder(live) or folder).undoes_local_changes:
            continue
        copy, failure = live.copy, live.failures.get(Update)
        sizes = {path: issue.size_bytes for path, issue in copy.issues.items() if issue.code == "no-space"}
        has_failed = failure is not None and failure.status is not None and failure.status.code == "no-space"
        if has_failed and copy.base is None and live.unfit_bytes:
            sizes = {copy.top: live.unfit_bytes}
        if selector.has_patterns and copy.selection != folder.selection:
            sizes = {path: size for path, size in sizes.items() if not selector.excludes(path)}
        if not has_failed and copy.kept_paths:
            sizes = {path: size for path, size in sizes.items() if not covering_path(path, copy.kept_paths)}
        if sizes:
            waiting[live] = sizes
    return waiting


def space_question(waiting: WaitingPaths, folder: FolderConfig, space: DiskSpace) -> Question:
    """Blocks."""
    sizes = {
        live.copy.path.removesuffix(live.copy.top) + path: size_bytes
        for live, paths in waiting.items()
        for path, size_bytes in paths.items()
    }
    total_bytes, room = sum(sizes.values()), space.room(Path(folder.path))
    answers: dict[Answer, str] = {} if folder.path in sizes else {"free": "Do not store them on this device"}
    effect = "do not fit"
    if total_bytes <= space.consented_bytes(Path(folder.path)):
        answers["keep"], effect = "Download them anyway", "would leave little space"
    largest = heapq.nlargest(PATHS_MAX, sorted(sizes), key=sizes.__getitem__)
    return Question(
        id=hashlib.sha256(repr(sorted(sizes)).encode()).hexdigest()[:16],
        kind="no-space",
        message=f"The group has {format_size(total_bytes)} of files that {effect} on this device, which has "
        f"{format_size(room.free_bytes)} free.",
        paths=largest,
        count=len(sizes),
        answers=answers,
        sizes={path: sizes[path] for path in largest},
    )
