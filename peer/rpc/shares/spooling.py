"""Shares data that has no path: a file dropped on the web UI, or the standard input of `share -`.

The data is first spooled to a file in `~/Trimaran/GROUP`. That file is shared, and then replaces the earlier working
copy. Downloads started from the web UI go to the same folder.

There is no separate blob store: other members download from the working copy on this device, so the spooled
file must stay on disk.
"""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import AsyncIterator, Callable
from pathlib import Path

from cluster.api import types as t
from peer.errors import require_valid_name, translate_system_error
from peer.home.records import ShareRequest
from peer.paths import check_name
from peer.rpc.folders import default_folder
from peer.rpc.host import Host, Seconds, handles
from peer.rpc.shares import files, tags
from peer.sharing.file_rights import FilePermissions
from peer.storage.unsafe_paths import reject_group_folder
from trimaran import reports as r
from trimaran.client import Client
from trimaran.errors import (
    DeniedError,
    NoSpaceError,
    NotFoundError,
    UnavailableError,
)
from trimaran.hints import command_line
from trimaran.spool import Spool


def group_folder(home: Path, group: str) -> Path:
    """Create and return the default folder for a group's files. Raises `TrimaranError`."""
    require_valid_name(group, check_name)
    folder = default_folder(home, group)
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
    return await spool_upload(folder, group, name, size_bytes, content, 0o600)


async def spool_upload(
    folder: Path, group: str, name: str, size_bytes: int | None, content: AsyncIterator[bytes], mode: int
) -> Path:
    """Write `content` to a new file in `folder`, under a unique variant of `name`. The umask applies to `mode`."""
    try:
        if size_bytes is not None and size_bytes > (await asyncio.to_thread(shutil.disk_usage, folder)).free:
            raise NoSpaceError(
                f"There is not enough space for {name} in {folder}. Nothing was copied.",
                code="no-space",
                hint=f"Share it without a copy, in a terminal: {command_line('share', 'FILE', group=group)}",
            ).at(folder)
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
async def prepare_stream(
    host: Host, group: str, name: str, replace: bool, message: str, tag: str, wait: bool
) -> str:
    """Check that the share can succeed before the client reads its input, and return the folder to spool it to."""
    require_valid_name(name)
    files.check_message(message)
    engine = await host.engine()
    is_offline, is_group_new = await files.check_group(host, group, wait=wait)
    if tag:
        await tags.check_new_tag(host, None if is_group_new else group, name, tag)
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
        return (await asyncio.to_thread(group_folder, host.options.home_folder, group)).as_posix()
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
    tag: str,
    wait: bool,
    timeout_seconds: Seconds | None,
    on_progress: r.OnProgress,
    on_shared: Callable[[r.ShareResult], None],
) -> r.ShareResult:
    """Share a spooled file. `on_shared` is called before the optional wait for replicas."""
    files.check_message(message)
    request = ShareRequest(replace=replace, force=replace, message=message, is_spooled=True)
    report = await files.submit_share(
        host, path, group, name, request, tag, on_progress, checks_secrets=False
    )
    on_shared(report)
    return await files.finish_share(host, report, tag, timeout_seconds, on_progress, wait=wait)
