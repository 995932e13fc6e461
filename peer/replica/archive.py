"""A replica's folder on the disk. All functions block, and raise OSError.

The current version of each file is a copy like any other. The files that only earlier versions have are in the folder's
trash, where they never expire (`Reason.KEPT`). Each kept copy has its own, so deleting one costs no other a byte.
"""

from __future__ import annotations

import errno
import os
import shutil
from collections.abc import Callable, Iterator, Set
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from cluster.api.durable_files import drop_cache, sync_open_folder, write_durably
from peer.download.download import DownloadContext
from peer.download.room import free_disk_bytes
from peer.home.records import Copy, GroupKey
from peer.paths import METADATA_FOLDER
from peer.storage.atomic import Tree, rename_new
from peer.storage.index import FOLDER, Listing, Reason, Signature, Status, TrashRow, is_file
from peer.storage.store import NO_RESOURCES, opened
from peer.storage.trash import location, make_trash
from peer.storage.update import recover
from trimaran.reports import State

_OWNER = f"{METADATA_FOLDER}/replica"  # names the group and the peer, so that no two replicas use one folder


def owner_of(folder: Path) -> tuple[str, str] | None:
    """Return the group's key and the peer's id; None if this is no replica's folder, or its disk is away."""
    try:
        group, _, peer_id = (folder / _OWNER).read_text(errors="replace").strip().rpartition(" ")
    except OSError:
        return None
    return group, peer_id


def is_empty(folder: Path) -> bool:
    return not folder.exists() or all(each.name == "lost+found" for each in folder.iterdir())


def take_folder(folder: Path, group: GroupKey, peer_id: str) -> None:
    """Also raises TrimaranError if another user has made its trash."""
    folder.mkdir(parents=True, exist_ok=True)
    make_trash(folder)
    write_durably(folder / _OWNER, f"{group} {peer_id}\n".encode())


def used_bytes(context: DownloadContext, group: GroupKey, folder: Path) -> int:
    """Return what the group costs in a folder, without what may leave the trash early."""
    index = context.store.index
    return index.used_bytes(group, str(folder)) + index.unevictable_trash_bytes(group, str(folder))


def free_bytes(context: DownloadContext, group: GroupKey, folder: Path, quota_bytes: int) -> int:
    free = free_disk_bytes(shutil.disk_usage(folder), keeps_reserve=True)
    return min(free, quota_bytes - used_bytes(context, group, folder)) if quota_bytes else free


def move(context: DownloadContext, copy: Copy, top: str) -> None:
    """Give a copy another name in its folder. Raises FileExistsError if something else has that name."""
    recover(copy, context.store)
    # If it is not there, a kill may have come between the rename and its record.
    if context.store.index.has_rows(copy) and os.path.lexists(copy.path):
        with Tree(copy.folder) as tree:
            rename_new(tree.at(copy.top), tree.at(top))
            sync_open_folder(tree.root)
    old_top, copy.path, copy.conflicts = copy.top, str(copy.folder / top), {}
    context.store.index.move(copy, old_top)


def delete(context: DownloadContext, copy: Copy) -> None:
    """Delete a copy and its history. What a person has changed or added there stays."""
    with Tree(copy.folder) as tree:
        for path, row in reversed(context.store.index.rows(copy).items()):
            with suppress(OSError):
                at = tree.at(path)
                if row.content == FOLDER:
                    os.rmdir(at.name, dir_fd=at.folder)
                elif Signature.of(at.status()) == row.signature:
                    os.unlink(at.name, dir_fd=at.folder)
    context.trash.delete(context.store.index.history_rows(copy))


def _contents(context: DownloadContext, manifest_id: str) -> set[bytes]:
    if (manifest := context.store.manifest(manifest_id)) is None:
        raise OSError(errno.EIO, "a manifest in the home is missing or corrupt", manifest_id)
    return {entry.file_hash for entry in manifest.files if entry.size_bytes}


def has_all_files(context: DownloadContext, copy: Copy, manifest_id: str) -> bool:
    """Whether a copy and its history have a version, even one that the group does not list."""
    return _contents(context, manifest_id) <= set(_held(context, copy))


def has_any_file(context: DownloadContext, copy: Copy) -> bool:
    return next(_held(context, copy), None) is not None


def _held(context: DownloadContext, copy: Copy) -> Iterator[bytes]:
    index = context.store.index
    if copy.state is not State.MISSING:  # then its rows stay as they were
        yield from (row.content for _, row in index.iter_rows(copy) if row.status is Status.HELD)
    yield from (row.content for row in index.history_rows(copy) if row.reason is Reason.KEPT)


def end_versions(context: DownloadContext, copy: Copy, ended: Set[str], now: float) -> set[bytes]:
    """Let the files that only the `ended` versions have become common trash, which expires in 30 days.

    A file may go early for room only if all versions that had it were passing. Versions can be withdrawn in any order, so
    this returns the next `ReplicaRecord.lasting`: the files that must not go early, although no other version may show that.
    """
    assert copy.kept is not None
    versions, lasting = copy.kept.versions, set(copy.kept.lasting)
    leaving: set[bytes] = set()
    for manifest_id in ended:
        if context.store.manifest(manifest_id) is not None:
            leaving |= (contents := _contents(context, manifest_id))
            if not versions[manifest_id].is_passing:
                lasting |= contents
    for manifest_id, version in reversed(list(versions.items())):
        if leaving and manifest_id not in ended:
            leaving -= (contents := _contents(context, manifest_id))
            if version.is_passing is False:
                lasting -= contents
    context.store.index.put_trash(
        replace(
            row,
            name=copy.name,
            reason=Reason.DROPPED if row.content in lasting else Reason.REPLACED,
            trashed_at=now,
            listing=Listing.OWN if row.listing is Listing.OWN else Listing.UNLISTED,
        )
        for row in context.store.index.history_rows(copy)
        if row.content in leaving
    )
    return lasting - leaving


def delete_duplicates(context: DownloadContext, copy: Copy) -> None:
    """Delete from the history what the replica has twice, as after a revert or a repair. The file that stays is read first."""
    by_content: dict[bytes, list[TrashRow]] = {}
    for row in context.store.index.history_rows(copy):
        by_content.setdefault(row.content, []).append(row)
    if not by_content:
        return
    placed = {
        row.content: copy.folder / path
        for path, row in context.store.index.iter_rows(copy)
        if row.content in by_content and row.status is Status.HELD
    }
    for content, rows in by_content.items():
        rows.sort(key=lambda row: (row.reason is Reason.KEPT, row.trashed_at))
        staying = placed.get(content) or location(rows.pop())
        if rows and _is_sound(context, copy, staying, content, rows[0].size_bytes, lambda _: None):
            context.trash.delete(rows)


def read_again(
    context: DownloadContext, copy: Copy, after: str, on_read: Callable[[int], object]
) -> Iterator[tuple[str, bool]]:
    """Hash the files of a copy and of its history, in the order of their paths, from the one `after` on.

    Yield each path, below the replica's folder, and whether the file is sound. Damage in the history is noted in the index.
    """
    index = context.store.index
    history = {str(location(row).relative_to(copy.folder)): row for row in index.history_rows(copy)}
    files = {path: (row.content, row.size_bytes) for path, row in history.items()}
    files |= {
        path: (row.content, row.signature.size_bytes)
        for path, row in index.iter_rows(copy)
        if is_file(row.content)
    }
    for path in sorted(path for path in files if path > after):
        is_sound = _is_sound(context, copy, copy.folder / path, *files[path], on_read)
        if (row := history.get(path)) is not None and is_sound != (row.reason is Reason.KEPT):
            index.note_damage(row, is_damaged=not is_sound)
        yield path, is_sound


def _is_sound(
    context: DownloadContext,
    copy: Copy,
    path: Path,
    content: bytes,
    size_bytes: int,
    on_read: Callable[[int], object],
) -> bool:
    try:
        with opened(str(path), flags=os.O_NOFOLLOW) as file:
            drop_cache(file)  # else the memory is checked, and not the disk
            return context.store.has_content(copy.group, file, content, size_bytes, on_read)
    except OSError as error:
        if error.errno in NO_RESOURCES:
            raise
        return False
