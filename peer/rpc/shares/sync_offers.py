"""Offers to sync the two-way folders of a group, which the web UI and the desktop notifications show.

A *two-way folder* is a shared folder that all members may edit. It is on offer until this device syncs it, or the
user declines it. A device that has stopped syncing a folder, or that syncs the whole group, has made its choice.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Collection, Mapping
from typing import Final

import msgspec
from msgspec import Struct

from cluster.api import types as t
from peer.home.state_db import StateDatabase
from peer.rpc.host import Host
from peer.rpc.shares.sync import default_path
from peer.sync.state.folder_settings import has_content
from trimaran.reports import SharedFile

# Each of these settings is a list of share ids.
DECLINED_SETTING: Final = "declined-folders"
ANNOUNCED_SETTING: Final = "announced-folders"
IDS_MAX: Final = 10_000  # Beyond this, the oldest shares are forgotten.


def is_two_way_folder(share: t.FileView | SharedFile) -> bool:
    return share.kind == "folder" and share.editors == "all"


async def open_offers(host: Host, group: str, folders: Mapping[int, str]) -> set[int]:
    """Return the ids of those two-way `folders`, given as names by share id, that are on offer."""
    engine = await host.engine()
    if engine.sync.folders.matching(group, ""):
        return set()
    unsynced = {
        share_id
        for share_id, name in folders.items()
        if not any(live.own_folder for live in engine.sync.copies.by_name(group, name))
    }
    if not unsynced:
        return set()
    database, group_id = engine.store.database, engine.agent.credentials.group_id(group)
    records = await asyncio.to_thread(database.group_settings, group)
    chosen = {record.name for record in records if record.group.id == group_id and record.state != "shared"}
    declined = await saved_ids(host, DECLINED_SETTING)
    return {share_id for share_id in unsynced - declined if folders[share_id] not in chosen}


class SyncTarget(Struct, frozen=True):
    path: str
    # Whether the directory has files, but is no working copy of the share. Two-way sync would publish them.
    has_other_files: bool


async def sync_target(host: Host, group: str, name: str, path: str = "") -> SyncTarget:
    """Describe the directory in which a share, or a whole group if `name` is "", would be synced.

    Without a `path`, that is the share's working copy, or else its default directory. Raises `OSError`.
    """
    engine = await host.engine()
    group_id = engine.agent.credentials.group_id(group)  # A deleted group may have had the same name.
    copies = (live.copy for live in engine.sync.copies.by_name(group, name))
    own_paths = [
        copy.path for copy in copies if copy.group.id == group_id and copy.base and not copy.is_removed
    ]
    if not path:
        path = own_paths[-1] if own_paths else str(await default_path(host, group, name))
    real_path = await asyncio.to_thread(os.path.realpath, path)
    has_other_files = real_path not in own_paths and await asyncio.to_thread(has_content, real_path)
    return SyncTarget(path, has_other_files)


async def decline(host: Host, share_ids: list[int]) -> None:
    """Stop offering these folders on this device. Raises `OSError`."""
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
