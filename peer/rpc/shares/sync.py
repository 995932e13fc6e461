"""RPC handlers for synced folders. The receiving modes sync a whole group, and send-only mode watches one share.

A *share* is a named file or folder in a group. The argument `shared` is `GROUP` for the receiving modes,
which the engine's `follower` implements, and `GROUP/NAME` for send-only mode, which is the flag `is_watched`
of the share's working copy. In a *mirror*, local changes are moved to the trash.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Annotated

import msgspec

from peer.rpc.folders import require_folder
from peer.rpc.host import Host, handles
from peer.rpc.shares import files
from peer.settings import SyncOptions
from trimaran import reports as r
from trimaran.errors import NotFoundError, usage_error
from trimaran.hints import command_line
from trimaran.rpc.sync import Sync
from trimaran.values import parse_shared_name

Count = Annotated[int, msgspec.Meta(ge=0)]


@handles(Sync.add)
async def add(
    host: Host,
    shared: str,
    path: Path | None,
    mode: r.SyncMode,
    include: tuple[str, ...],
    exclude: tuple[str, ...],
    max_size_bytes: Count,
    quota_bytes: Count,
    from_now: bool,
    command: str,
    allow_secrets: tuple[str, ...],
    dereference: bool | None,
    on_progress: r.OnProgress,
) -> r.SyncFolder:
    options = SyncOptions(
        only=include,
        exclude=exclude,
        max_size_bytes=max_size_bytes,
        quota_bytes=quota_bytes,
        from_now=from_now,
        command=command.strip(),
        mirror=mode == "mirror",
    )
    if mode != "send-only":
        if allow_secrets or dereference:
            raise usage_error("--allow-secret and --dereference need --mode send-only. Nothing was changed.")
        return await _receive(host, shared, path, options)
    if options != SyncOptions(exclude=exclude):
        raise usage_error(
            "--include, --max-size, --quota, --from-now and --exec need a mode that receives. Nothing was changed."
        )
    if path is None or "/" not in shared:
        raise usage_error(
            "Send-only mode needs the name of a share and a path. Nothing was changed.",
            f"For example: {command_line('sync add', 'GROUP/NAME', 'DIR', mode='send-only')}",
        )
    group, name = parse_shared_name(shared)
    published = await files.share(
        host,
        path,
        group,
        name,
        replace=True,
        force=False,
        message="",
        exclude=exclude,
        allow_secrets=allow_secrets or None,
        watch=True,
        dereference=dereference,
        creates_group=False,
        wait=False,
        timeout_seconds=None,
        on_progress=on_progress,
    )
    reason = "no tracker is reachable" if published.is_waiting else " ".join(published.warnings)
    return _send_only(group, published.name, str(path), reason)


async def _receive(host: Host, group: str, path: Path | None, options: SyncOptions) -> r.SyncFolder:
    if "/" in group:
        group, name = parse_shared_name(group)
        raise usage_error(
            "Only send-only mode syncs a single share. Nothing was changed.",
            f"To receive just this share: {command_line('sync add', group, include=f'/{name}')}",
        )
    follower = (await host.engine()).follower
    if path is None:
        previous = {report.group: report.folder for report in await follower.reports()}
        path = Path(previous.get(group, f"~/Trimaran/{group}")).expanduser()
    await asyncio.to_thread(require_folder, path)
    return await follower.follow(group, path, options)


def _send_only(group: str, name: str, path: str, reason: str) -> r.SyncFolder:
    return r.SyncFolder(group=group, name=name, folder=path, mode="send-only", here=1, reason=reason)


@handles(Sync.remove)
async def remove(host: Host, shared: str) -> None:
    engine = await host.engine()
    if "/" not in shared:
        await engine.follower.unfollow(shared)
        return
    watched = [copy for copy in engine.catalog.find(*parse_shared_name(shared)) if copy.is_watched]
    if not watched:
        raise NotFoundError(
            f"{shared} is not synced on this device.",
            code="not-followed",
            hint=f"To see what is: {command_line('sync list')}",
        )
    for copy in watched:
        copy.is_watched = False
        await engine.catalog.save(copy)


@handles(Sync.list)
async def list_folders(host: Host) -> list[r.SyncFolder]:
    session = await host.session()
    sending = [
        _send_only(row.group, row.name, row.path, row.reason) for row in await session.ps() if row.is_watched
    ]
    return [*await session.followed(), *sending]
