"""Offers to sync the two-way folders of a group, which `join`, the web UI and the desktop notifications show.

A *two-way folder* is a shared folder that all members may edit. It is on offer until this device syncs it, or the
user declines it. A device that has stopped syncing a folder, or that syncs the whole group, has made its choice.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Final

import msgspec
from msgspec.structs import replace

from cluster.api import types as t
from peer.home.state_db import StateDatabase
from peer.paths import storable_name
from peer.rpc.folders import default_parent
from peer.rpc.host import Host, handles
from peer.rpc.shares.files import list_files
from peer.rpc.shares.sync import current_settings, default_path
from peer.rpc.shares.sync_preview import preview
from peer.storage.unsafe_paths import first_unsafe_path
from peer.sync.state.folder_settings import has_content
from trimaran.errors import TrimaranError
from trimaran.reports import SharedFile, SyncOffer
from trimaran.rpc.sync import Sync
from trimaran.system.paths import real_path

# Each of these settings is a list of share ids.
DECLINED_SETTING: Final = "declined-folders"
ANNOUNCED_SETTING: Final = "announced-folders"
IDS_MAX: Final = 10_000  # Beyond this, the oldest shares are forgotten.


def is_two_way_folder(share: t.FileView | SharedFile) -> bool:
    return share.kind == "folder" and share.editors == "all"


async def open_offers(host: Host, group: str, folders: Mapping[int, str]) -> set[int]:
    """Return the ids of those two-way `folders`, given as names by share id, that are on offer."""
    engine = await host.engine()
    # The default directory is named after the group, which another person has chosen too.
    if engine.sync.folders.matching(group, "") or first_unsafe_path(group) is not None:
        return set()
    unsynced = {
        share_id
        for share_id, name in folders.items()
        # `sync.add` trusts a name as if the user had typed it, but another member has chosen this one.
        if first_unsafe_path(name) is None
        and (group, name) == (storable_name(group), storable_name(name))
        and not any(live.own_folder for live in engine.sync.copies.by_name(group, name))
    }
    if not unsynced:
        return set()
    database, group_id = engine.store.database, engine.agent.credentials.group_id(group)
    records = await asyncio.to_thread(database.group_settings, group)
    chosen = {record.name for record in records if record.group.id == group_id and record.state != "shared"}
    declined = await saved_ids(host, DECLINED_SETTING)
    return {share_id for share_id in unsynced - declined if folders[share_id] not in chosen}


async def sync_target(host: Host, group: str, name: str) -> str:
    """Return the directory in which a share, or a whole group if `name` is "", would be synced.

    That is the share's working copy, or else its default directory. Raises `OSError`.
    """
    engine = await host.engine()
    group_id = engine.agent.credentials.group_id(group)  # A deleted group may have had the same name.
    copies = (live.copy for live in engine.sync.copies.by_name(group, name))
    own_paths = [
        copy.path for copy in copies if copy.group.id == group_id and copy.base and not copy.is_removed
    ]
    return own_paths[-1] if own_paths else (await default_path(host, group, name)).as_posix()


async def sync_room(host: Host, group: str, name: str) -> int:
    """Return how much sync may download to the disk of `sync_target` without a question."""
    path = Path(await sync_target(host, group, name))
    return max(0, (await asyncio.to_thread((await host.engine()).space.room, path)).unasked_bytes)


def _real_default_path(home: Path, group: str, name: str) -> str:
    return real_path((default_parent(home) / storable_name(group) / storable_name(name)).expanduser())


@handles(Sync._offers)
async def list_offers(host: Host, group: str) -> list[SyncOffer]:
    folders = {share.share_id: share for share in await list_files(host, group) if is_two_way_folder(share)}
    offered = await open_offers(host, group, {share_id: share.name for share_id, share in folders.items()})
    offers = []
    for share in (share for share_id, share in folders.items() if share_id in offered):
        path = await sync_target(host, group, share.name)
        if await _needs_no_question(host, group, share.name, path):
            offers.append(
                SyncOffer(
                    share_id=share.share_id,
                    name=share.name,
                    size_bytes=share.size_bytes,
                    path=path,
                    room_bytes=await sync_room(host, group, share.name),
                )
            )
    return offers


async def _needs_no_question(host: Host, group: str, name: str, path: str) -> bool:
    """Whether `sync add` would accept a directory for a two-way folder, and would publish none of its files."""
    engine, shared = await host.engine(), f"{group}/{name}"
    try:
        _, folder = await current_settings(engine, shared, Path(path), "two-way")
        await engine.sync.folders.check(replace(folder, mode="two-way"))
        if not await asyncio.to_thread(has_content, folder.path):
            return True
        # Other members can rename a share, so its name does not tell the user where a working copy elsewhere is.
        expected = await asyncio.to_thread(_real_default_path, host.options.home_folder, group, name)
        is_working_copy = any(live.copy.base for live in engine.sync.copies.at(folder.path))
        if folder.path != expected or not is_working_copy:
            return False
        found = await preview(
            host,
            shared,
            Path(path),
            "two-way",
            include=(),
            exclude=(),
            allow_secrets=(),
            git=(),
            dereference=None,
            reset=(),
            is_share=False,
        )
        return not found.files
    except TrimaranError:
        return False


@handles(Sync._decline)
async def decline(host: Host, group: str, share_ids: Sequence[int]) -> None:
    """Save the declined folders. `group` has only selected the cluster."""
    await add_ids(host, DECLINED_SETTING, share_ids)


async def saved_ids(host: Host, setting: str) -> set[int]:
    return await asyncio.to_thread(_load, (await host.engine()).store.database, setting)


async def add_ids(host: Host, setting: str, share_ids: Collection[int]) -> None:
    """Add share ids to a setting. Raises `OSError`."""
    database = (await host.engine()).store.database

    def add() -> None:
        with database.transaction():
            newest = sorted(_load(database, setting).union(share_ids))[-IDS_MAX:]
            database.put_setting(setting, msgspec.msgpack.encode(newest))

    await asyncio.to_thread(add)


def _load(database: StateDatabase, setting: str) -> set[int]:
    body = database.setting(setting)
    return msgspec.msgpack.decode(body, type=set[int]) if body else set()
