"""Lists the files that `sync add` or `share` would publish, for the confirmations of the terminal and the web UI."""

from __future__ import annotations

import asyncio
import os
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from cluster.api import types as t
from cluster.client.errors import TrackerError
from peer.errors import translated_errors
from peer.home.records import FolderConfig, GroupKey, WorkingCopy
from peer.manifest import Manifest
from peer.rpc.host import Host, handles
from peer.rpc.shares import sync
from peer.rpc.shares.mounts import reject_paths_in_mounts
from peer.session.engine import Engine
from peer.sync.commands.preview import Previewer
from peer.sync.state import folder_settings
from trimaran.errors import TrimaranError, UnavailableError
from trimaran.reports import PublishPreview, SyncMode
from trimaran.rpc.sync import Sync

HEAD_SECONDS_MAX: Final = 10.0  # Without the head's list of files, more files are named.


@handles(Sync._preview)
async def preview(
    host: Host,
    shared: str,
    path: Path | None,
    mode: SyncMode | None,
    include: tuple[str, ...],
    exclude: tuple[str, ...],
    allow_secrets: tuple[str, ...],
    git: tuple[str, ...],
    dereference: bool | None,
    reset: tuple[str, ...],
    is_share: bool,
) -> PublishPreview:
    engine, (group, name) = await host.engine(), sync.parse_target(shared)
    await reject_paths_in_mounts([path := path or await sync.default_path(host, group, name)])
    if not name or not await asyncio.to_thread(os.path.exists, path):
        return PublishPreview(path=path.as_posix())

    if is_share:
        settings = await _share_settings(engine, group, name, path)
    else:
        _, settings = await sync.current_settings(engine, shared, path, mode)
    given = {
        "include": include,
        "exclude": exclude,
        "allow_secrets": allow_secrets,
        "git": git,
        "dereference": dereference,
    }
    settings = folder_settings.with_options(settings, given, folder_settings.options_to_reset(reset))
    mode = (mode or "send-only") if is_share else await _mode_of_add(engine, settings, mode)
    settings = replace(settings, mode=mode)
    if not settings.publishes:
        return PublishPreview(path=settings.path)

    head, manifest = await _head(engine, settings.group, name)
    previewer = Previewer(
        store=engine.store,
        copy=_working_copy(engine, settings.group, name, settings.path),
        head=head,
        manifest=manifest,
        is_share=is_share,
        allowed_now=allow_secrets,
    )
    found = await engine.file_threads.run(partial(previewer.preview, settings), author=None)
    running = None if is_share else engine.sync.folders.publishing_predecessor(settings)
    if running is not None and found.files:
        # The folder publishes its changes anyway, so only those that the new options release are a question.
        before = await engine.file_threads.run(partial(previewer.preview, running), author=None)
        found = replace(found, files=sorted(set(found.files).difference(before.files)))
    return found


async def _mode_of_add(engine: Engine, settings: FolderConfig, given: SyncMode | None) -> SyncMode:
    try:
        with translated_errors():
            return (await sync.choose_mode(engine, settings, given))[0]
    except UnavailableError:  # With `--foreground`, the command waits for the trackers, and may publish then.
        return given or "two-way"


async def _share_settings(engine: Engine, group: str, name: str, path: Path) -> FolderConfig:
    """Return the saved settings that `share` would apply to a path."""
    real, _ = await engine.sync.shares.name_for(group, path, name)
    key = GroupKey(group, engine.agent.credentials.group_id(group) or 0)
    copy = _working_copy(engine, key, name, real.as_posix())
    live = engine.sync.copies.by_id.get(copy.id)
    folder = live.synced_folder if live is not None else None
    return await asyncio.to_thread(folder_settings.for_copy, engine.store.database, copy, folder)


def _working_copy(engine: Engine, group: GroupKey, name: str, path: str) -> WorkingCopy:
    """Return the share's working copy at a path, or else the record that it would start from."""
    copies = [
        live.copy for live in engine.sync.copies.at(path) if (live.copy.group, live.name) == (group, name)
    ]
    new = WorkingCopy(id=0, user=engine.agent.records_owner, group=group, name=name, path=path)
    return min(copies, key=lambda copy: copy.is_removed, default=new)


async def _head(engine: Engine, group: GroupKey, name: str) -> tuple[t.FileView | None, Manifest | None]:
    """Return a share's head and its manifest, as far as they are available. The command itself reports an error."""
    head = engine.agent.views.get(group).by_name(name) if group.id else None
    with suppress(TrackerError, TrimaranError, TimeoutError):
        async with asyncio.timeout(HEAD_SECONDS_MAX):
            if not engine.agent.trackers_unreachable:
                head = await engine.agent.views.refresh(group, name)
            if head is not None:
                manifest = await engine.downloads.saved_manifest(head)
                return head, manifest or await engine.downloads.fetch_manifest(head, patience_seconds=0)
    return head, None
