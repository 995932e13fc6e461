"""Uploads, creates, moves and deletes entries of a synced folder for the web UI. The folder publishes them like any edit."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from itertools import chain
from pathlib import Path

from peer.errors import require_valid_name
from peer.paths import check_name, covering_path, parent_of, path_in_share
from peer.rpc.errors import user_error
from peer.rpc.host import Host
from peer.rpc.shares.conflicts import change_files
from peer.rpc.shares.new_paths import check_new_path
from peer.rpc.shares.spooling import spool_upload
from peer.storage import sqlite_files
from peer.storage.access_rules import AccessRules, set_file_access
from peer.storage.store import Store
from peer.storage.trash import Trash, make_trash
from peer.storage.unsafe_paths import reject_homes
from peer.sync.privacy.scan_options import remember_rules
from peer.sync.private_paths import private_paths_of
from peer.sync.state import metadata
from peer.sync.state.live_copy import LiveCopy
from trimaran.errors import (
    ConflictError,
    DeniedError,
    NotFoundError,
    TrimaranError,
    usage_error,
)
from trimaran.formatting import format_names
from trimaran.system.entries import Tree, entries_below, is_link, rename_new


async def publishing_copy(host: Host, group: str, name: str) -> LiveCopy:
    """Return the working copy whose synced folder publishes a shared folder. Raises `ConflictError` if there is none."""
    copies = (await host.engine()).sync.copies
    for live in copies.by_name(group, name):
        folder, base = live.synced_folder, live.copy.base
        if folder is not None and folder.publishes and base is not None and base.kind == "folder":
            return live
    raise ConflictError(
        f"{name} is not in two-way sync on this device, so its files cannot be changed here.",
        code="not-synced",
        hint="Choose Sync first, or add the file at the top of the group.",
    )


async def save_into(
    host: Host, live: LiveCopy, path: str, size_bytes: int | None, content: AsyncIterator[bytes]
) -> Path:
    """Save an uploaded file at `path` inside a working copy, and return its absolute path.

    Missing directories are created. An existing file goes to the trash. No symbolic link is followed.
    Raises `TrimaranError` and `OSError`.
    """
    _check_names(path)
    store, target = (await host.engine()).store, f"{live.copy.top}/{path}"
    await asyncio.to_thread(check_new_path, store, live, target)  # This spares the user a useless upload.
    # The spool is in the metadata directory, so that a partial upload is never published.
    folder = live.synced_folder
    await live.in_thread(metadata.prepare, live, folder)
    copy = live.copy
    await asyncio.to_thread(make_trash, copy.storage_root)
    spooled = await spool_upload(
        copy.parent / copy.metadata, copy.group.name, Path(path).name, size_bytes, content, 0o666
    )

    def place(trash: Trash) -> None:
        check_new_path(store, live, target)
        remember_rules(store, live, [target])
        with Tree(copy.parent) as tree, Tree(spooled.parent) as source:
            if (copy.parent / target).is_file():
                trash.put(copy, tree, target)
            rules = AccessRules(store.database, copy.parent)
            set_file_access(source.at(spooled.name), rules.of_new_file(target))
            rename_new(source.at(spooled.name), rules.with_parents(tree, target))

    try:
        await change_files(host, live, place, f"uploaded {target!r} in the web UI")
    finally:
        await asyncio.to_thread(spooled.unlink, missing_ok=True)
    return copy.parent / target


async def create_directory(host: Host, live: LiveCopy, path: str, *, exist_ok: bool) -> None:
    """Create a directory and its parents inside a working copy. Raises `TrimaranError` and `OSError`."""
    copy, store = live.copy, (await host.engine()).store
    _check_names(path)

    def create(_: Trash) -> None:
        check_new_path(store, live, f"{copy.top}/{path}")
        if not exist_ok and Path(copy.path, path).exists():
            raise _exists_error(path)
        with Tree(Path(copy.path)) as tree:
            tree.at(f"{path}/.", folder_mode=0o777)

    await change_files(host, live, create, f"created the directory {path!r} in the web UI")


async def delete_file(host: Host, live: LiveCopy, path: str) -> None:
    """Move a synced file to the trash. Raises `TrimaranError` and `OSError`."""
    copy, store = live.copy, (await host.engine()).store
    source = f"{copy.top}/{path}"

    def delete(trash: Trash) -> None:
        row = store.index.rows_around(copy, [source]).get(source)
        if row is None or not row.is_file:
            raise _not_synced_error(path)
        remember_rules(store, live, [source])
        with Tree(copy.parent) as tree:
            trash.put(copy, tree, source, row)

    await change_files(host, live, delete, f"deleted {source!r} in the web UI", [source])


async def move_paths(host: Host, live: LiveCopy, new_paths: Mapping[str, str]) -> dict[str, TrimaranError]:
    """Move synced files or directories within their working copy, replacing nothing. Return the errors by old path.

    One scan follows all moves, so that they are published together, and none looks like a deletion.
    """
    store, errors = (await host.engine()).store, {}

    def move_all(_: Trash) -> None:
        for path, new_path in new_paths.items():
            try:
                _move(store, live, path, new_path)
            except (TrimaranError, OSError) as error:
                errors[path] = user_error(error, host.home.folder)

    # An invalid path must not reach the scanner.
    for path in chain(*new_paths.items()):
        _check_names(path)
    changed = [f"{live.copy.top}/{path}" for path in chain(*new_paths.items())]
    moves = format_names([f"{path!r} to {new_path!r}" for path, new_path in new_paths.items()])
    await change_files(host, live, move_all, f"asked to move {moves} in the web UI", changed)
    return errors


def _move(store: Store, live: LiveCopy, path: str, new_path: str) -> None:
    """Move one entry. Blocks, and raises `TrimaranError` and `OSError`."""
    copy, folder = live.copy, live.synced_folder
    if folder is None:
        raise _not_synced_error(path)
    reject_homes(store.home.folder, Path(copy.path, path))
    if covering_path(new_path, {path}):
        raise usage_error(f"{path} cannot be moved into itself. Nothing was changed.")
    source, target = f"{copy.top}/{path}", f"{copy.top}/{new_path}"
    if not any(covering_path(known, {source}) for known in store.index.rows_around(copy, [source])):
        raise _not_synced_error(path)
    private_paths = private_paths_of(store, copy, folder)
    if private_paths.leaves_out(target, is_folder=(copy.parent / source).is_dir()):
        raise DeniedError(
            f"{new_path} is not synced, so this would delete {path} for everyone. Nothing was changed.",
            code="private-path",
            hint="Choose another name or folder.",
        )
    if private := private_paths.exposed_by_move(source, target):
        raise DeniedError(
            f"This would share {path_in_share(private)}, which is ignored, excluded or secret. Nothing was changed.",
            code="private-path",
            hint="Move that file out of the folder first.",
        )
    root = copy.parent / source
    moved = [root, *entries_below(root)]
    # A relative link that changes its place could lead out of the share.
    if parent_of(path) != parent_of(new_path) and any(is_link(inner) for inner in moved):
        raise DeniedError(
            f"{path} has symbolic links. Nothing was changed.",
            code="unsafe-link",
            hint="Move it in your file manager.",
        )
    check_new_path(store, live, target, root)
    for inner in filter(Path.is_file, moved):
        sqlite_files.require_closed(inner.as_posix())
    try:
        remember_rules(store, live, [source, target])
        with Tree(copy.parent) as old, Tree(copy.parent) as new:
            rename_new(old.at(source), new.at(target))
    except FileExistsError:
        raise _exists_error(new_path) from None


def _check_names(path: str) -> None:
    for part in path.split("/"):
        require_valid_name(part, check_name)


def _exists_error(path: str) -> ConflictError:
    message = f"{path} exists already. Nothing was changed."
    return ConflictError(message, code="target-exists", hint="Choose another name.")


def _not_synced_error(path: str) -> NotFoundError:
    return NotFoundError(f"{path} is not synced on this device. Nothing was changed.", code="no-such-path")
