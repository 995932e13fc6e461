"""Offline fallback for RPC handlers: serves groups and files from the local cache while no tracker is reachable.

The engine caches the groups, their file lists and their tokens in the device's database. A cached group is shown only
while a token is saved for it, so losing access also hides the cache.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from typing import NamedTuple

from cluster.api import types as t
from cluster.client.errors import Unavailable
from peer.home.account import stored_sign_in
from peer.home.state_db import StateDatabase
from peer.rpc.host import Host
from peer.swarm.authorization import Authorizer
from peer.tracker.cache import TrackerCache
from peer.tracker.group_view import GroupView, load_views
from peer.tracker.saved_permissions import SavedPermissions
from state_machine.schema.timestamps import rfc3339
from trimaran.errors import TrimaranError, UnavailableError
from trimaran.reports import FileInfo
from trimaran.structs import convert_struct


class CachedState(NamedTuple):
    """The cached tracker state and the saved tokens, presented in the types that the trackers return."""

    cache: TrackerCache
    permissions: SavedPermissions
    group_view: Callable[[str], GroupView | None]  # Takes the name of a group.

    def groups(self) -> list[t.GroupView]:
        return [group for group in self.cache.groups if group.name in self.permissions.tokens]

    def files(self, group: str) -> list[FileInfo]:
        view = self.group_view(group)
        names = {head.name for head in view.shares.values()} if view else set()
        files = (self.file(group, name) for name in sorted(names))
        return [file for file in files if file is not None]

    def file(self, group: str, name: str) -> FileInfo | None:
        view, heard_at_ms = self.group_view(group), self.permissions.heard_at_ms(group)
        file = view.by_name(name) if view else None
        if file is None or heard_at_ms is None:
            return None
        peers = self.cache.swarm(file.manifest_id)
        # Seeders may have joined since the file's counts were cached.
        seeders = sum(peer.complete for peer in peers)
        return convert_struct(
            file,
            FileInfo,
            peers=peers,
            as_of=rfc3339(heard_at_ms),
            seeders=max(seeders, file.seeders),
            leechers=len(peers) - seeders,
        )


async def load_cached_state(host: Host) -> CachedState:
    """Return the cached state, from the engine or else from the state database. Does not lock the home."""
    if engine := host.running_engine:
        return CachedState(engine.agent.cache, engine.agent.permissions, engine.agent.views.by_name)

    def load() -> CachedState:
        user = stored_sign_in(host.options).user
        with closing(StateDatabase(host.home.state_file)) as database:
            rights = SavedPermissions(database, user, Authorizer())
            return CachedState(TrackerCache(database, user), rights, load_views(database, user).get)

    return await asyncio.to_thread(load)


async def is_outage_confirmed(host: Host) -> bool:
    """Return whether no tracker with a quorum responds in time. Sends no probe while the engine is connected to one."""
    agent = host.running_engine.agent if host.running_engine else None
    if agent and not agent.trackers_unreachable:
        return False
    try:
        seconds = host.settings.timings.tracker_probe_seconds
        if agent and agent.is_outage_confirmed:
            seconds /= 3  # An election would be over by now.
        async with host.account() as account:
            await account.trackers.with_timeout(seconds).list_signing_keys()
    except TrimaranError as error:
        return isinstance(error, UnavailableError)
    return False


async def query_or_cached[A](
    host: Host, ask: Callable[[], Awaitable[A]], recall: Callable[[CachedState], A | None]
) -> A:
    """Return `ask()`, or `recall` of the cached state if the trackers are unreachable.

    An empty result of `recall` counts as a cache miss. Raises `UnavailableError` if the trackers are
    unreachable and the cache has nothing.
    """
    engine = host.running_engine
    try:
        if engine and not engine.agent.trackers_unreachable:
            with suppress(Unavailable):  # An outage that is detected during the request is handled below.
                return await engine.agent.fail_fast(ask())
        if await is_outage_confirmed(host) and (recalled := recall(await load_cached_state(host))):
            return recalled
        return await ask()
    except UnavailableError:
        if recalled := recall(await load_cached_state(host)):
            return recalled
        raise
