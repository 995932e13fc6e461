"""Describes a finished download to the user, with its checksums and the files that are not part of it."""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import Generator, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from peer.home.records import Selection, WorkingCopy
from peer.manifest import FileEntry, Manifest
from peer.paths import covering_path
from peer.storage.plan import Selector, target_entries
from peer.storage.rows import TrashReason
from peer.storage.trash import location
from peer.storage.tree_check import TreeCheck
from peer.sync.receive.job import UpdateResult
from trimaran.reports import DownloadOptions, DownloadResult, OnProgress, Progress, State
from trimaran.tasks import finish_in_thread

PROGRESS_SECONDS: Final = 0.5
_BLOCK_BYTES: Final = 1 << 20


async def describe_download(
    copy: WorkingCopy,
    result: UpdateResult,
    options: DownloadOptions,
    on_progress: OnProgress,
    *,
    seconds: float,
    is_new_path: bool,
) -> DownloadResult:
    """Return the result of `get`. If it selected one file of a folder, the path is that file's. Raises `OSError`."""
    download, manifest, progress = result.download, result.download.manifest, result.download.progress()
    assert manifest is not None
    root, files = Path(copy.path), []
    if options.only or options.checksum:
        shown = await asyncio.to_thread(download.withdrawn.without_blocked, manifest)
        files = await asyncio.to_thread(_selected_files, copy, shown, options.only)
    is_file = manifest.kind == "file" or (bool(options.only) and len(files) == 1)
    checksums = await _checksums(root, files, progress, on_progress) if options.checksum else {}
    has_extras = manifest.kind == "folder" and not (is_new_path or options.only)
    extra_paths = await asyncio.to_thread(_extra_paths, copy, manifest) if has_extras else []
    on_progress(
        replace(progress, state=State.COMPLETE, done_bytes=progress.size_bytes, reason_code="", message="")
    )
    received_bytes = sum(source.bytes for source in download.sources.values())
    changes = [row for row in result.trashed if row.reason is TrashReason.CHANGED]
    return DownloadResult(
        group=copy.group.name,
        name=copy.name,
        path=(root / files[0].path if is_file and files else root).as_posix(),
        size_bytes=download.size_bytes,
        manifest_id=manifest.id,
        version=download.version.version,
        verified=True,
        seconds=round(seconds, 6),
        received_bytes=received_bytes,
        reused_bytes=max(0, download.size_bytes - received_bytes),
        sources=progress.sources,
        sha256=next(iter(checksums.values()), None) if is_file else None,
        checksums={} if is_file else checksums,
        trash_path=location(changes[0]).as_posix() if changes else None,
        is_own_copy=result.is_own_copy,
        trashed=len(result.trashed),
        trashed_changes=[(copy.parent / row.path).as_posix() for row in changes],
        unsafe_paths=result.unsafe_paths,
        outdated_files=result.outdated_files,
        extra_paths=extra_paths,
        withdrawn_files=result.withdrawn_files,
    )


def _selected_files(copy: WorkingCopy, manifest: Manifest, only: Sequence[str]) -> list[FileEntry]:
    """Return the files that the command has asked for, and that were not skipped."""
    if manifest.kind == "file":
        return list(manifest.files)
    selected = target_entries(manifest, copy.top, Selector(Selection(tuple(only))))
    numbers = (
        item.number
        for path, item in selected.items()
        if item.is_file and not covering_path(path, copy.issues)
    )
    return list(manifest.files.pick(sorted(numbers)))


def _extra_paths(copy: WorkingCopy, manifest: Manifest) -> list[str]:
    with suppress(OSError):  # The download has succeeded, even if a directory cannot be listed.
        added = TreeCheck(Path(copy.path), target_entries(manifest, copy.top)).added_paths()
        return [(copy.parent / path).as_posix().encode(errors="backslashreplace").decode() for path in added]
    return []


async def _checksums(
    root: Path, files: Sequence[FileEntry], progress: Progress, on_progress: OnProgress
) -> dict[str, str]:
    """Return the SHA-256 of each file, by its path in the share. The work proceeds in slices, so it can be cancelled."""
    checksums: dict[str, str] = {}
    done_bytes, size_bytes = 0, sum(file.size_bytes for file in files)

    def hash_files() -> Generator[int]:
        for file in files:
            digest = hashlib.sha256()
            with (root / file.path).open("rb") as opened:
                while block := opened.read(_BLOCK_BYTES):
                    digest.update(block)
                    yield len(block)
            checksums[file.path] = digest.hexdigest()
            yield 0

    def advance() -> bool:
        """Hash for a moment, and return whether more remains."""
        nonlocal done_bytes
        until = time.monotonic() + PROGRESS_SECONDS
        for count in steps:
            done_bytes += count
            if time.monotonic() > until:
                return True
        return False

    with closing(hash_files()) as steps:
        while await finish_in_thread(advance):
            on_progress(
                replace(progress, state=State.VERIFYING, done_bytes=done_bytes, size_bytes=size_bytes)
            )
    return checksums
