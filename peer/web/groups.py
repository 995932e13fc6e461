"""Web UI documents that come from the trackers: the user's groups, their files, and the cluster status.

    group/GROUP       The group with its `members` and, for admins, its join `requests` and pending `approvals`.
                      Writers also get its settings. `changes` counts the events that concern no file, `newest` is the
                      latest version as NAME@N, and `is_key` is true if an access key is logged in.
                      `can_replicate` is false if this system cannot store a replica.
    file/GROUP/NAME   A file as `client.files.shares` returns it, with `may_replace`, `may_manage` and `is_two_way`.
    trackers          The `summary`, the `problems`, the `cluster` (None while no node responds), and `own_id`, the id
                      of this device's tracker.
    account           The logged-in user. It is absent until the groups are known, from the trackers or the cache.

This is the list-and-watch pattern: an event from `groups.watch` names a group or file, which is then read
again. `WebUiServer` runs it while a tab is open. Invites, keys, replicas and redundancy are not documents.
The browser polls them while they are visible, and whenever `changes` increases.

A `role` of None means that a join request is pending. A `Change` without a name concerns a whole group, and one
without a group concerns everything.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from collections.abc import Container, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgspec

from cluster.api import types as t
from peer.rpc import offline
from peer.rpc.admin import accounts, groups, members, tracker_offers
from peer.rpc.admin.daemon_health import check_health
from peer.rpc.host import Host
from peer.rpc.shares import files
from peer.rpc.shares.permissions import Describe, with_permissions
from peer.supervision.stacks import idle
from peer.web.documents import DocumentStore
from state_machine.schema.names import is_key_user
from trimaran.errors import DeniedError, ErrorDocument, NotFoundError, TrimaranError
from trimaran.network.backoff import backoff_seconds
from trimaran.reports import Change, SharedFile
from trimaran.system.features import has_feature
from trimaran.tasks import AsyncCallback, wait_for_event

STATUS_SECONDS: Final = 2.0  # The polling interval for the cluster status, short enough to follow a failover.
RETRY_SECONDS: Final = 0.5
RETRY_SECONDS_MAX: Final = 5.0
# The debounce delay collects a burst of events into one batch. The throttle is the pause after each
# batch, which limits the requests while many peers download the same file.
DEBOUNCE_SECONDS: Final = 0.1
THROTTLE_SECONDS: Final = 1.0
# No event reports that a peer has left a swarm, so everything is also refreshed periodically. The
# interval is REFRESH_PAUSE_FACTOR times the duration of the last refresh, and at least REFRESH_SECONDS.
REFRESH_SECONDS: Final = 10.0
REFRESH_PAUSE_FACTOR: Final = 50
# If a batch has more changes than this for one group, the whole group is read instead of each file.
FILES_READ_MAX: Final = 16
_FULL_REFRESH: Final = Change()


class GroupDocuments:
    """Keeps the group, file, tracker and account documents current. Use it only on the event loop."""

    def __init__(self, store: DocumentStore, host: Host) -> None:
        self._store = store
        self._host = host
        self._changes: set[Change] = set()  # Events that have not been processed yet.
        self._change_counts = Counter[str]()  # The `changes` field of each group.
        self._describers: dict[str, Describe] = {}  # Per group, adds the user's permissions to a file.
        self._has_changes = asyncio.Event()
        self._refresh_seconds = REFRESH_SECONDS

    def services(self) -> dict[str, AsyncCallback]:
        """Return the functions that keep the documents current while they run, by what they read."""
        rounds: dict[str, AsyncCallback] = {
            "group events": lambda: idle(groups.watch(self._host, self._queue_change)),
            "groups": self._read_changes,
            "trackers": self._read_status,
            "periodic refresh": self._schedule_refresh,
        }
        return {name: partial(self._repeat, work) for name, work in rounds.items()}

    async def _publish_cached(self) -> None:
        """Publish the cached groups and files, unless the trackers have already listed them."""
        known, user = await offline.load_cached_state(self._host), (await accounts.saved(self._host)).user
        if self._store.keys_below("group/"):
            return
        for group in known.groups():
            document = msgspec.to_builtins(group) | {"members": [], "requests": [], "approvals": []}
            self._publish_group(group.name, document, user or "", known.files(group.name))
            self._store.put("account", {"user": user})
        self._queue_change(_FULL_REFRESH)  # Replace the cached state when a tracker responds.

    async def _repeat(self, work: AsyncCallback) -> None:
        """Run `work` in an endless loop, with exponential backoff after a `TrimaranError`."""
        failures = 0
        while True:
            try:
                await work()
                failures = 0
            except TrimaranError as error:
                if error.code == "unauthenticated":
                    self._store.put("account", {"error": ErrorDocument.from_error(error)})
                failures += 1
                await asyncio.sleep(backoff_seconds(failures, RETRY_SECONDS, RETRY_SECONDS_MAX, _random))

    def _queue_change(self, change: Change) -> None:
        if change.group and change.name is None:
            self._change_counts[change.group] += 1
        self._changes.add(change)
        self._has_changes.set()

    async def _schedule_refresh(self) -> None:
        await asyncio.sleep(self._refresh_seconds)
        self._queue_change(_FULL_REFRESH)

    async def _read_changes(self) -> None:
        """Wait for a batch of changes, and read what they affect. A failure queues a full refresh."""
        await wait_for_event(self._has_changes)
        await asyncio.sleep(DEBOUNCE_SECONDS)
        self._has_changes.clear()
        changes, self._changes = self._changes, set()
        try:
            if _FULL_REFRESH in changes:
                started_at = time.monotonic()
                await self._read_groups(None)
                self._refresh_seconds = max(
                    REFRESH_SECONDS, REFRESH_PAUSE_FACTOR * (time.monotonic() - started_at)
                )
                self._store.put("account", {"user": (await accounts.saved(self._host)).user})
            else:
                counts = Counter(change.group for change in changes)
                whole_groups = {
                    change.group
                    for change in changes
                    if change.name is None or counts[change.group] > FILES_READ_MAX
                }
                if whole_groups:
                    await self._read_groups(whole_groups)
                for change in changes:
                    if change.group not in whole_groups and self._store[f"group/{change.group}"] is not None:
                        await self._read_file(f"{change.group}/{change.name}")
        except BaseException:
            self._queue_change(_FULL_REFRESH)
            raise
        await asyncio.sleep(THROTTLE_SECONDS)

    async def _read_groups(self, names: Container[str | None] | None) -> None:
        """Read the named groups (all if None) with their files, and drop those that the user has left."""
        own = {
            group.name: msgspec.to_builtins(group) for group in await groups.list_groups(self._host, own=True)
        }
        for name in self._store.keys_below("group/") - own.keys():
            self._store.replace_all(f"file/{name}/", {})
            self._store.remove(f"group/{name}")
            self._describers.pop(name, None)
        for name, group in own.items():
            if names is None or name in names:
                with suppress(DeniedError, NotFoundError):  # The user was just removed; an event will follow.
                    await self._read_group(name, group)

    async def _read_group(self, name: str, group: dict[str, Any]) -> None:
        is_member = group["role"] is not None
        membership = await members.list_members(self._host, name)
        listed = await files.list_files(self._host, name) if is_member else []
        newest = max(listed, key=lambda file: file.shared_at, default=None)
        group |= {
            "members": membership.members,
            "requests": membership.requests,
            "approvals": await tracker_offers.pending_approvals(self._host, name, group["role"]),
            "changes": self._change_counts[name],
            "newest": newest and f"{newest.name}@{newest.version}",
        }
        user = (await accounts.saved(self._host)).user or ""
        if group["role"] in ("owner", "admin", "member"):
            group |= await groups.config(self._host, name, None)
        self._publish_group(name, group, user, listed)

    def _publish_group(
        self, name: str, group: dict[str, Any], user: str, listed: Iterable[t.FileView | SharedFile]
    ) -> None:
        describe = self._describers[name] = with_permissions(user, group["role"], group.get("editors"))
        self._store.put(
            f"group/{name}", group | {"is_key": is_key_user(user), "can_replicate": has_feature("replicas")}
        )
        self._store.replace_all(f"file/{name}/", {file.name: describe(file) for file in listed})

    async def _read_file(self, shared: str) -> None:
        try:
            file = await files.show_file(self._host, shared)
            with suppress(TrimaranError):  # The file is shown even if its replicas cannot be counted.
                counted = await self._host.read(t.ListCopies(file.group, file.name))
                file = msgspec.structs.replace(file, copies=counted.copies)
            self._store.put(f"file/{shared}", self._describers[file.group](file))
        except DeniedError, NotFoundError:
            self._store.remove(f"file/{shared}")

    async def _read_status(self) -> None:
        health = await check_health(self._host)
        document = {
            "summary": health.summary,
            "problems": health.problems,
            "cluster": health.cluster,
            "own_id": health.reader.node_id,
        }
        if health.outage is not None and self._store["account"] is None:
            with suppress(TrimaranError):
                await self._publish_cached()
        self._store.put("trackers", msgspec.to_builtins(document))
        await asyncio.sleep(STATUS_SECONDS)


_random = random.Random()  # noqa: S311 - jitter
