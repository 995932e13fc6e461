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
from msgspec import Struct
from msgspec.structs import replace

from cluster.api import types as t
from peer.home.state_db import StateDatabase
from peer.paths import storable_name
from peer.rpc.folders import default_parent
from peer.rpc.host import Host, handles
from peer.rpc.shares.files import list_files
from peer.rpc.shares.sync import current_settings, default_path
from peer.session.engine import Engine
from peer.storage.unsafe_paths import first_unsafe_path
from peer.sync.planning.situation import Presence
from peer.sync.state.folder_settings import has_content
from peer.sync.state.local_state import Observation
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


class SyncTarget(Struct, frozen=True):
    path: str
    # Whether the directory has files that the user may not expect two-way sync to publish.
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
    is_chosen = bool(path)
    if not is_chosen:
        path = own_paths[-1] if own_paths else (await default_path(host, group, name)).as_posix()
    resolved = await asyncio.to_thread(real_path, path)
    # Other members can rename a share, so its name does not tell the user where a working copy elsewhere is.
    expected = await asyncio.to_thread(_real_default_path, host.options.home_folder, group, name)
    observation = await _scan(engine, resolved)
    # The action that passes a path has already named the added files.
    has_unseen_files = not is_chosen and bool(observation.added or observation.extras)
    is_expected_copy = resolved == expected and resolved in own_paths and not has_unseen_files
    has_other_files = not is_expected_copy and await asyncio.to_thread(has_content, resolved)
    return SyncTarget(path, has_other_files)


async def _scan(engine: Engine, path: str) -> Observation:
    """Return the local changes of the working copy at a path. They are empty if there is none, or if it is gone."""
    for live in engine.sync.copies.at(path):
        await engine.sync.scanner.scan_all([live], skips_locked=True)
        if live.local.observation.presence is Presence.PRESENT:
            return live.local.observation
    return Observation()


def _real_default_path(home: Path, group: str, name: str) -> str:
    return real_path((default_parent(home) / storable_name(group) / storable_name(name)).expanduser())


@handles(Sync._offers)
async def list_offers(host: Host, group: str) -> list[SyncOffer]:
    folders = {share.share_id: share for share in await list_files(host, group) if is_two_way_folder(share)}
    offered = await open_offers(host, group, {share_id: share.name for share_id, share in folders.items()})
    offers = []
    for share in (share for share_id, share in folders.items() if share_id in offered):
        target = await sync_target(host, group, share.name)
        # Another member has chosen the name, and syncing an existing directory would publish its files.
        if not target.has_other_files and await _may_be_synced(host, group, share.name, target.path):
            offers.append(
                SyncOffer(
                    share_id=share.share_id, name=share.name, size_bytes=share.size_bytes, path=target.path
                )
            )
    return offers


async def _may_be_synced(host: Host, group: str, name: str, path: str) -> bool:
    """Whether `sync add` would accept a directory for a two-way folder."""
    engine = await host.engine()
    try:
        _, folder = await current_settings(engine, f"{group}/{name}", Path(path), "two-way")
        await engine.sync.folders.check(replace(folder, mode="two-way"))
    except TrimaranError:
        return False
    return True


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
