"""Shares data that has no path: a file dropped on the web UI, or the standard input of `share -`.

The data is first spooled to a file in `~/Trimaran/GROUP`. That file is shared, and then replaces the earlier working
copy. Downloads started from the web UI go to the same folder. A file that is uploaded into a shared folder instead
goes to that share's synced folder, which publishes it like any other edit.

There is no separate blob store: other members download from the working copy on this device, so the spooled
file must stay on disk.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import msgspec

from cluster.api import types as t
from peer.errors import require_valid_name, translate_system_error
from peer.home.records import ShareRequest, WorkingCopy
from peer.paths import check_name, covering_path, parent_of, path_in_share
from peer.rpc.folders import default_parent
from peer.rpc.host import Host, Seconds, handles
from peer.rpc.shares import conflicts, files, replica_wait
from peer.sharing.file_rights import FilePermissions
from peer.storage import sqlite_files
from peer.storage.atomic import PROCESS_UMASK, Tree, rename_new
from peer.storage.trash import Trash, make_trash
from peer.storage.unsafe_paths import first_unsafe_path, git_markers_above, reject_group_folder, reject_homes
from peer.sync.private_paths import private_paths_of
from peer.sync.state import metadata
from peer.sync.state.copies import LiveCopy
from trimaran import reports as r
from trimaran.client import Client
from trimaran.errors import (
    ConflictError,
    DeniedError,
    NoSpaceError,
    NotFoundError,
    UnavailableError,
    usage_error,
)
from trimaran.hints import command_line
from trimaran.spool import Spool


def group_folder(home: Path, group: str) -> Path:
    """Create and return the default folder for a group's files. Raises `TrimaranError`."""
    require_valid_name(group, check_name)
    folder = default_parent(home) / group
    try:
        folder = folder.expanduser()
        reject_group_folder(group, folder)
        folder.mkdir(parents=True, exist_ok=True)
    # `RuntimeError` means that the user has no home directory, as in some containers.
    except (OSError, RuntimeError) as error:
        raise DeniedError(
            f"The folder {folder} cannot be created: {getattr(error, 'strerror', 'this user has no home folder')}.",
            code="folder-unusable",
            hint=f"Choose another folder in a terminal: {command_line('get', f'{group}/NAME', output='FOLDER')}",
        ) from error
    return folder


async def save_copy(
    home: Path, group: str, name: str, size_bytes: int | None, content: AsyncIterator[bytes]
) -> Path:
    """Save an uploaded file in its group's folder, and return the path. Raises `TrimaranError`."""
    require_valid_name(name)
    folder = await asyncio.to_thread(group_folder, home, group)
    return await _spool(folder, group, name, size_bytes, content, 0o600)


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
    await _check_new_path(host, live.copy, path)
    # The spool is in the metadata directory, so that a partial upload is never published.
    folder = live.synced_folder
    async with live.lock:
        await asyncio.to_thread(metadata.prepare, live, folder)
    copy = live.copy
    await asyncio.to_thread(make_trash, copy.storage_root)
    spooled = await _spool(
        copy.folder / copy.metadata, copy.group.name, Path(path).name, size_bytes, content, 0o666
    )
    target = f"{copy.top}/{path}"

    def place(trash: Trash) -> None:
        _reject_unsafe_path(copy, path)
        with Tree(copy.folder) as tree, Tree(spooled.parent) as source:
            if (copy.folder / target).is_file():
                trash.put(copy, tree, target)
            rename_new(source.at(spooled.name), tree.at(target, folder_mode=0o777 & ~PROCESS_UMASK))

    try:
        await conflicts.change_files(host, live, place)
    finally:
        await asyncio.to_thread(spooled.unlink, missing_ok=True)
    return copy.folder / target


async def create_directory(host: Host, live: LiveCopy, path: str) -> None:
    """Create a directory and its parents inside a working copy. Raises `TrimaranError` and `OSError`."""
    copy = live.copy
    await _check_new_path(host, copy, path)

    def create(_: Trash) -> None:
        _reject_unsafe_path(copy, path)
        with Tree(Path(copy.path)) as tree:
            tree.at(f"{path}/.", folder_mode=0o777 & ~PROCESS_UMASK)

    await conflicts.change_files(host, live, create)


async def _check_new_path(host: Host, copy: WorkingCopy, path: str) -> None:
    for part in path.split("/"):
        require_valid_name(part, check_name)
    await asyncio.to_thread(reject_homes, host.home.folder, Path(copy.path, path))


async def delete_file(host: Host, live: LiveCopy, path: str) -> None:
    """Move a synced file to the trash. Raises `TrimaranError` and `OSError`."""
    copy, index = live.copy, (await host.engine()).store.index
    source = f"{copy.top}/{path}"

    def delete(trash: Trash) -> None:
        row = index.rows_around(copy, [source]).get(source)
        if row is None or not row.is_file:
            raise _not_synced_error(path)
        with Tree(copy.folder) as tree:
            trash.put(copy, tree, source, row)

    await conflicts.change_files(host, live, delete)


async def move_path(host: Host, live: LiveCopy, path: str, new_path: str) -> None:
    """Move a synced file or directory within its working copy, replacing nothing. Raises `TrimaranError` and `OSError`."""
    copy, store, folder = live.copy, (await host.engine()).store, live.synced_folder
    if folder is None:
        raise _not_synced_error(path)
    await _check_new_path(host, copy, path)
    await _check_new_path(host, copy, new_path)
    if covering_path(new_path, [path]):
        raise usage_error(f"{path} cannot be moved into itself. Nothing was changed.")
    source, target = f"{copy.top}/{path}", f"{copy.top}/{new_path}"

    def move(_: Trash) -> None:
        if not any(covering_path(known, [source]) for known in store.index.rows_around(copy, [source])):
            raise _not_synced_error(path)
        if private := private_paths_of(store, copy, folder).exposed_by_move(source, target):
            raise DeniedError(
                f"This would publish {path_in_share(private)}, which is ignored, excluded or secret. Nothing was changed.",
                code="private-path",
                hint="Move that file out of the folder first.",
            )
        root = copy.folder / source
        moved = [root, *root.rglob("*")]
        # A relative link that changes its place could lead out of the share.
        if parent_of(path) != parent_of(new_path) and any(inner.is_symlink() for inner in moved):
            raise DeniedError(
                f"{path} has symbolic links. Nothing was changed.",
                code="unsafe-link",
                hint="Move it in your file manager.",
            )
        _reject_unsafe_path(copy, *(str(new_path / inner.relative_to(root)) for inner in moved))
        for inner in filter(Path.is_file, moved):
            sqlite_files.require_closed(str(inner))
        try:
            with Tree(copy.folder) as old, Tree(copy.folder) as new:
                rename_new(old.at(source), new.at(target))
        except FileExistsError:
            raise ConflictError(
                f"{new_path} exists already. Nothing was changed.",
                code="target-exists",
                hint="Choose another name.",
            ) from None

    await conflicts.change_files(host, live, move)


def _not_synced_error(path: str) -> NotFoundError:
    return NotFoundError(f"{path} is not synced on this device. Nothing was changed.", code="no-such-path")


def _reject_unsafe_path(copy: WorkingCopy, *paths: str) -> None:
    """Raise `DeniedError` for a new path that other programs act on. Blocks.

    Hold the working copy's lock, so that concurrent requests cannot each add a part of a repository.
    """
    if unsafe := first_unsafe_path("share", [*paths, *git_markers_above(Path(copy.path), paths)]):
        raise DeniedError(
            f"Other programs act on {unsafe!r} automatically. Nothing was changed.", code="unsafe-path"
        )


async def _spool(
    folder: Path, group: str, name: str, size_bytes: int | None, content: AsyncIterator[bytes], mode: int
) -> Path:
    """Write `content` to a new file in `folder`, under a unique variant of `name`. The umask applies to `mode`."""
    try:
        if size_bytes is not None and size_bytes > (await asyncio.to_thread(shutil.disk_usage, folder)).free:
            raise NoSpaceError(
                f"There is not enough space for {name} in {folder}. Nothing was copied.",
                code="no-space",
                hint=f"Share it without a copy, in a terminal: {command_line('share', 'FILE', group=group)}",
            )
        spool = await asyncio.to_thread(Spool, folder, mode)
        try:
            async for data in content:
                await asyncio.to_thread(spool.write, data)
            return await asyncio.to_thread(spool.rename_durably, name)
        finally:
            await asyncio.to_thread(spool.close)
    except OSError as error:
        if known := translate_system_error(error):
            raise known from error
        raise


@handles(Client._prepare_stream)
async def prepare_stream(host: Host, group: str, name: str, replace: bool, message: str, wait: bool) -> str:
    """Check that the share can succeed before the client reads its input, and return the folder to spool it to."""
    require_valid_name(name)
    files.check_message(message)
    engine = await host.engine()
    is_offline, is_group_new = await files.check_group(host, group, wait=wait)
    view = engine.agent.views.by_name(group)
    current = view.by_name(name) if view is not None else None
    if is_group_new:
        current = None
    elif not is_offline or engine.agent.credentials.group_id(group) is None:
        try:
            current = (await host.read(t.ShowFile(group, name))).file  # This also rejects non-members.
        except NotFoundError:
            current = None
        except UnavailableError:
            # If the group is known, the share can be queued.
            if engine.agent.credentials.group_id(group) is None:
                raise
    if current is not None:
        user = engine.signed_in_as
        rights = (
            FilePermissions(user) if is_offline else await FilePermissions.fetch(engine.client, group, user)
        )
        if not replace or not rights.may_replace(current):
            raise rights.name_taken_error(current, "Nothing was read or shared.")
    try:
        return str(await asyncio.to_thread(group_folder, host.options.home_folder, group))
    except DeniedError as error:
        error.hint = f"Write it to a file, and share that: {command_line('share', 'FILE', group=group)}"
        raise


@handles(Client._share_spooled)
async def share_spooled(
    host: Host,
    path: Path,
    group: str,
    name: str,
    replace: bool,
    message: str,
    wait: bool,
    timeout_seconds: Seconds | None,
    on_progress: r.OnProgress,
    on_shared: Callable[[r.ShareResult], None],
) -> r.ShareResult:
    """Share a spooled file. `on_shared` is called before the optional wait for replicas."""
    files.check_message(message)
    request = ShareRequest(replace=replace, force=replace, message=message, is_spooled=True)
    report = await files.submit_share(host, path, group, name, request, on_progress, checks_secrets=False)
    on_shared(report)
    if not wait:
        return report
    done = await replica_wait.wait_for_replicas(host, report, timeout_seconds, on_progress)
    warnings = tuple(dict.fromkeys((*report.warnings, *done.warnings)))
    return msgspec.structs.replace(done, warnings=warnings)
