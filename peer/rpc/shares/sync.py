"""RPC handlers for synced folders. A folder syncs either a whole group, or one share (GROUP/NAME)."""

from __future__ import annotations

import asyncio
import os
import time
import unicodedata
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Final

import msgspec
from msgspec.structs import replace

from cluster.api import types as t
from peer.errors import path_as_utf8, translated_errors
from peer.home.records import FolderConfig, GroupKey, ShareRequest
from peer.rpc.admin import groups
from peer.rpc.folders import default_parent, require_folder
from peer.rpc.host import Host, handles
from peer.rpc.shares import files
from peer.session.engine import Engine
from peer.sharing.file_rights import FilePermissions
from peer.sync.planning.situation import Publish
from peer.sync.status.reports import folder_report
from state_machine.schema.names import is_key_user
from trimaran import reports as r
from trimaran.errors import NotFoundError, usage_error
from trimaran.formatting import format_names
from trimaran.hints import command_line
from trimaran.ownership import resolve_trusted_links
from trimaran.rpc.sync import Sync
from trimaran.values import parse_shared_name

Count = Annotated[int, msgspec.Meta(ge=0)]
LISTING_SECONDS_MAX: Final = 30.0  # How long `add` waits for the group's list of shares.
POLL_SECONDS: Final = 0.02


@handles(Sync.add)
async def add(
    host: Host,
    shared: str,
    path: Path | None,
    mode: r.SyncMode | None,
    include: tuple[str, ...],
    exclude: tuple[str, ...],
    max_size_bytes: Count,
    quota_bytes: Count,
    from_now: bool,
    command: str,
    check: str,
    allow_secrets: tuple[str, ...],
    allow_unsafe: tuple[str, ...],
    allow_mass_deletion: bool,
    busy_timeout_seconds: Annotated[float, msgspec.Meta(gt=0)],
    dereference: bool | None,
    on_progress: r.OnProgress,
) -> r.SyncFolder:
    group, name = parse_shared_name(shared) if "/" in shared else (shared, "")
    engine = await host.engine()
    if mode == "send-only" and (path is None or not name):
        raise usage_error(
            "Send-only mode needs the name of a share and a path. Nothing was changed.",
            f"For example: {command_line('sync add', 'GROUP/NAME', 'DIR', mode='send-only')}",
        )
    real_path = await _resolve_path(engine, host.options.home_folder, group, name, path)
    folder = FolderConfig(
        group=GroupKey(group, 0),
        name=unicodedata.normalize("NFC", name),
        path=real_path,
        mode=mode or await _default_mode(engine, group, real_path, has_command=bool(command.strip())),
        include=include,
        exclude=exclude,
        max_size_bytes=max_size_bytes,
        quota_bytes=quota_bytes,
        command=command.strip(),
        check=check.strip(),
        allow_secrets=allow_secrets,
        allow_unsafe=allow_unsafe,
        allow_mass_deletion=allow_mass_deletion,
        dereference=bool(dereference),
        busy_timeout_seconds=busy_timeout_seconds,
    )
    _check_options(folder, from_now=from_now)
    await engine.folders.check(folder)
    if folder.mode == "send-only":
        return await _add_send_only(host, engine, folder, dereference, on_progress)

    if folder.publishes:
        await groups.reject_reader(host, group)
    with translated_errors():
        await engine.agent.ensure_token(group)
        listing = await engine.client.list_files(group)
    key = engine.agent.credentials.require_group(group)
    folder = replace(folder, group=key, since_revision=listing.revision if from_now else 0)
    engine.agent.join_group(group)
    for head in listing.files:
        engine.agent.views.apply(key, head)
    with suppress(TimeoutError):
        async with asyncio.timeout(LISTING_SECONDS_MAX):
            while not engine.agent.views.get(key).is_listed:  # noqa: ASYNC110
                await asyncio.sleep(POLL_SECONDS)
    heads = [head for head in listing.files if folder.name in ("", head.name)]
    warnings = await _warnings(engine, folder, heads)
    folder = await engine.folders.add(folder)
    unseeded = {head.file_id for head in heads if not head.seeders and not head.leechers}
    for live in engine.copies.in_folder(folder):
        if live.copy.share_id in unseeded and live.copy.base is None:
            engine.reconciler.note_no_peers(live)
    if folder.publishes and folder.name and not heads:
        warnings += await _publish_first_version(engine, folder)
    await engine.rollout.flush(group)
    return replace(await folder_report(engine, folder), warnings=warnings)


async def _resolve_path(engine: Engine, home: Path, group: str, name: str, path: Path | None) -> str:
    """Return the real path of a folder. It defaults to the previous one, and at first to one in `default_parent`."""
    if path is None:
        known = (
            folder for folder in engine.folders.all() if (folder.group.name, folder.name) == (group, name)
        )
        parent = await asyncio.to_thread(default_parent, home)
        path = Path(next((folder.path for folder in known), f"{parent}/{group}/{name}"))
    path = path.expanduser()
    await asyncio.to_thread(require_folder, path.parent if name else path)
    return path_as_utf8(await asyncio.to_thread(resolve_trusted_links, path))


async def _default_mode(engine: Engine, group: str, path: str, *, has_command: bool) -> r.SyncMode:
    # A one-way folder must not become two-way merely because the user changes another option.
    for folder in engine.folders.all():
        if (folder.group.name, folder.path) == (group, path) and folder.mode != "two-way":
            return folder.mode
    if has_command or is_key_user(engine.signed_in_as):
        return "receive-only"
    rights = await FilePermissions.fetch(engine.client, group, engine.signed_in_as)
    return "receive-only" if rights.role == "reader" else "two-way"


def _check_options(folder: FolderConfig, *, from_now: bool) -> None:
    if folder.check and folder.mode != "mirror":
        raise usage_error("--check needs --mode mirror. Nothing was changed.")
    if not folder.publishes and (folder.allow_secrets or folder.dereference or folder.allow_mass_deletion):
        raise usage_error(
            "--allow-secret, --dereference and --allow-mass-deletion need a mode that publishes. Nothing was changed."
        )
    has_receiving_options = (
        folder.include or folder.max_size_bytes or folder.quota_bytes or folder.allow_unsafe
    )
    if not folder.receives and (has_receiving_options or from_now or folder.command):
        raise usage_error(
            "--include, --max-size, --quota, --from-now, --allow-unsafe and --exec need a mode that receives. Nothing was changed."
        )
    if folder.mode == "two-way" and folder.dereference:
        raise usage_error(
            "--dereference needs --mode send-only, because a download cannot write through a link. Nothing was changed."
        )
    if folder.publishes and folder.command:
        raise usage_error(
            "--exec cannot be used with two-way sync, which would publish the command's output. Nothing was changed.",
            "Add --mode receive-only or --mode mirror.",
        )


async def _warnings(engine: Engine, folder: FolderConfig, heads: list[t.FileView]) -> tuple[str, ...]:
    """Return what the user should know before a folder starts to sync these existing shares."""
    group = folder.group.name
    if folder.command or folder.check:
        rights = await FilePermissions.fetch(engine.client, group, engine.signed_in_as)
        editable = sorted(head.name for head in heads if "all" in (head.editors, rights.editors))
        if editable:
            return (
                f"Every member of {group} can edit {format_names(editable)}, and thereby trigger the command.",
            )
    is_new = not any(live.copy.base for live in engine.copies.at(folder.path))
    if (
        folder.publishes
        and folder.name
        and heads
        and is_new
        and await asyncio.to_thread(_has_content, folder.path)
    ):
        return (
            f"{folder.path} is merged with {group}/{folder.name}. Unless it equals an earlier version, its other files "
            "are published, and files that differ become conflict copies.",
        )
    return ()


def _has_content(path: str) -> bool:
    return any(Path(path).iterdir()) if Path(path).is_dir() else os.path.lexists(path)


async def _add_send_only(
    host: Host, engine: Engine, folder: FolderConfig, dereference: bool | None, on_progress: r.OnProgress
) -> r.SyncFolder:
    """Publish the path as `share --replace` does, and then keep publishing it."""
    group = folder.group.name
    request = ShareRequest(
        replace=True,
        allow_mass_deletion=folder.allow_mass_deletion,
        exclude=folder.exclude,
        allow_secrets=folder.allow_secrets,
        dereference=dereference,
    )
    result = await files.submit_share(
        host,
        Path(folder.path),
        group,
        folder.name,
        request,
        on_progress,
        checks_secrets=bool(folder.allow_secrets),
    )
    folder = replace(folder, group=engine.agent.credentials.require_group(group))
    folder = await engine.folders.add(folder)
    report = replace(await folder_report(engine, folder), warnings=result.warnings)
    if result.is_waiting:
        return replace(report, reason="no tracker is reachable")
    return (
        replace(report, present=1, reason_code="", reason="") if report.reason_code == "starting" else report
    )


async def _publish_first_version(engine: Engine, folder: FolderConfig) -> tuple[str, ...]:
    """Create the share of a two-way folder without the usual delay. Return warnings."""
    for live in engine.copies.in_folder(folder):
        live.local.assume_settled(time.monotonic(), engine.timings.settle_seconds)
        await engine.scanner.scan(live)
        while isinstance(live.step, Publish) or engine.reconciler.status(live).state is r.SyncState.SYNCING:  # noqa: ASYNC110
            await asyncio.sleep(POLL_SECONDS)
        if live.copy.base is not None:
            shared = f"{folder.group.name}/{folder.name}"
            restrict = command_line("sync editors", shared, "owner")
            return (
                f"Every member of {folder.group.name} can edit {folder.name}. To restrict that: {restrict}",
            )
    return ()


@handles(Sync.remove)
async def remove(host: Host, shared: str) -> None:
    engine = await host.engine()
    group, name = parse_shared_name(shared) if "/" in shared else (shared, "")

    def has_name(folder: FolderConfig) -> bool:
        if not (folder.name and name):
            return folder.name == name
        return name in (folder.name, *map(engine.copies.current_name, engine.copies.in_folder(folder)))

    folders = [folder for folder in engine.folders.all() if folder.group.name == group and has_name(folder)]
    if not folders:
        raise NotFoundError(
            f"{shared} is not synced on this device.",
            code="not-synced",
            hint=f"To list the synced folders: {command_line('sync list')}",
        )
    for folder in folders:
        await engine.folders.remove(folder)
    await engine.rollout.flush(group)


@handles(Sync.list)
async def list_folders(host: Host) -> list[r.SyncFolder]:
    return await (await host.session()).synced_folders()
