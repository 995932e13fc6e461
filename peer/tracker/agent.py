"""The tracker agent, which runs everything in a peer that talks to the trackers, and detects outages.

The `Authorizer` blocks a group's requests until this peer has fetched its revocations, or an outage is
confirmed. `join_group` and `leave_group` change only what this peer tracks, not the user's membership.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable
from typing import Final

from cluster.api import types as t
from cluster.client.client import TrackerClient
from cluster.client.errors import Unavailable
from peer.home.home import record_owner_name
from peer.home.identity import Identity
from peer.home.records import GroupKey
from peer.home.state_db import StateDatabase
from peer.settings import Timings
from peer.supervision.supervisor import Supervisor
from peer.supervision.watchdog import ALL_FOLDERS, Watchdog
from peer.swarm.authorization import Authorizer
from peer.swarm.cluster_clock import ClusterClock
from peer.tracker.announcer import Announcer
from peer.tracker.cache import TrackerCache
from peer.tracker.credentials import Credentials
from peer.tracker.events import TrackerEvents
from peer.tracker.group_view import GroupViews
from peer.tracker.group_watch import GroupWatch
from peer.tracker.relay_client import RelayClient
from peer.tracker.saved_permissions import SavedPermissions
from peer.tracker.swarm_listeners import SwarmListeners
from peer.tracker.watch_check import WatchCheck
from trimaran.network.monitor import NetworkMonitor
from trimaran.tasks import cancel_and_wait

log = logging.getLogger("trimaran.peer.trackers")


# Without a response or heartbeat for this long, the trackers count as unreachable.
SILENCE_SECONDS_MAX: Final = 3.0
# The interval at which `fail_fast` checks for an outage, and thus how long a read waits during one.
UNREACHABLE_SECONDS_MAX: Final = 1.0
GROUPS_MAX: Final = 100  # The limit on groups that are watched only because the user is a member.


class TrackerAgent:
    """The tracker components of one logged-in user. Call `start`, then `stop`. Use only from the event loop."""

    def __init__(
        self,
        *,
        client: TrackerClient,
        identity: Identity,
        database: StateDatabase,
        authorizer: Authorizer,
        clock: ClusterClock,
        events: TrackerEvents,
        user: str,
        timings: Timings,
        watchdog: Watchdog,
    ) -> None:
        self.client = client
        self.peer_id = identity.peer_id
        self.user = user  # The name that the trackers and other peers know.
        # The `user` of saved records. It is the same for all access keys.
        self.records_owner = record_owner_name(user)
        self.clock = clock
        self.timings = timings
        self._events = events
        self._authorizer = authorizer
        self.watchdog = watchdog
        self._tasks = Supervisor(watchdog)
        self._last_contact = float("-inf")  # On the monotonic clock.
        self._last_contact_ms = 0  # The same moment on the cluster clock.
        self.trackers_unreachable = False
        # Like `trackers_unreachable`, but false during a grace period at start-up.
        self.is_outage_confirmed = False
        self.permissions = rights = SavedPermissions(database, user, authorizer)
        self.cache = TrackerCache(database, user)
        self.cache.on_moved = events.peer_moved
        self.views = GroupViews(client, database, user, self._tasks)
        self.swarm_listeners = SwarmListeners()
        self.credentials = Credentials(
            client, identity, rights, clock, events, self._tasks, timings.certify_seconds
        )
        self.announcer = Announcer(
            client, identity.peer_id, self.credentials, clock, events, self._on_tracker_response
        )
        self.relay = RelayClient(client, identity.peer_id, events)
        self._watch = GroupWatch(
            client,
            user,
            identity.peer_id,
            authorizer,
            rights,
            self.cache,
            self.views,
            self.swarm_listeners,
            self.credentials,
            self.announcer,
            events,
            self._on_tracker_response,
            self._tasks,
        )
        self._watch.on_heartbeat = self.relay.follow_watch
        self.watch_check = WatchCheck(client, self._watch, lambda: self.trackers_unreachable)
        self._saved_settings = {
            "permissions": rights.setting,
            "the tracker cache": self.cache.setting,
            "the lists of shares": self.views.setting,
        }
        self._network_monitor = NetworkMonitor()
        clock.on_jump = self._on_tracker_clock_jump
        for group in rights.tokens:
            self._identify_by_token(group)

    async def start(self) -> None:
        supervise = self._tasks.supervise
        self.announcer.start(self._tasks)
        supervise("the watch of the groups", self._watch.run, scope=ALL_FOLDERS)
        supervise("the check of the watch", self.watch_check.run)
        supervise("the refresh of the signing keys", self._watch.run_key_refresh)
        supervise("the relay connection", self.relay.run)
        supervise("the renewal of credentials", self._run_checks, scope=ALL_FOLDERS)
        for name, setting in self._saved_settings.items():
            supervise(f"the saving of {name}", setting.run_autosave)

    async def stop(self, *, leaving: bool) -> None:
        """Stop all components and save their state. With `leaving`, also withdraw this peer from all swarms."""
        await cancel_and_wait(*self._tasks)
        for setting in self._saved_settings.values():
            await setting.save()
        await self.announcer.stop(leaving=leaving)

    async def ensure_token(self, group: str) -> None:
        """Obtain a valid token for the group, and start watching the group. Raises `TrackerError`."""
        await self.credentials.ensure_token(group, fail_fast=self.is_outage_confirmed)
        self._identify_by_token(group)
        self.join_group(group)

    def _identify_by_token(self, group: str) -> None:
        """Tell the views of a new group without waiting for the watch. A token of an older group is ignored."""
        group_id, view = self.credentials.group_id(group), self.views.by_name(group)
        if group_id is not None and (view is None or view.key.id < group_id):
            self._watch.bind_group_id(GroupKey(group, group_id))

    def join_group(self, group: str) -> None:
        """Start watching the group and renewing its token."""
        if group not in self._watch.groups:
            self.relay.retry_now()
        self._watch.join_group(group)

    def watch_groups(self, groups: list[t.GroupView]) -> None:
        """Watch the user's groups even if this peer has none of their files, to cache them for an outage."""
        self.cache.set_groups([group for group in groups if group.role][:GROUPS_MAX])
        for group in self.cache.groups:
            self.join_group(group.name)
        self.credentials.renew_due([group.name for group in self.cache.groups])

    def leave_group(self, group: str, reason: str) -> None:
        """Record why the user has lost a group. The watch continues, because the user may become a member again."""
        self.credentials.forget_group(group)
        self.announcer.forget_group(group)
        self._watch.leave_group(group, reason)
        self.cache.remove_group(group)

    @property
    def has_current_views(self) -> bool:
        """Whether the watch has just heard from a tracker. A tracker without a quorum sends no heartbeats."""
        return abs(time.time() - self._watch.current_at) <= SILENCE_SECONDS_MAX

    async def fail_fast[T](self, read: Awaitable[T]) -> T:
        """Await a tracker read, but cancel it and raise `Unavailable` if the trackers are or become unreachable.

        Use this only if the caller has a fallback, such as the cache, because the trackers may merely be slow.
        """
        task = asyncio.ensure_future(read)
        try:
            while True:
                await asyncio.wait({task}, timeout=UNREACHABLE_SECONDS_MAX)
                if task.done():
                    return task.result()
                if self.trackers_unreachable:
                    raise Unavailable("no tracker is reachable")
        finally:
            await cancel_and_wait(task)

    def _on_tracker_response(self) -> None:
        self._last_contact, self._last_contact_ms = time.monotonic(), self.clock.now_ms()
        if self.trackers_unreachable:
            log.info("a tracker is reachable again")
            self.trackers_unreachable = self.is_outage_confirmed = False
            self.relay.retry_now()
            self._events.trackers_reachable()

    def _on_network_change(self, change: str) -> None:
        """Replace all connections, and tell the trackers where this peer is now."""
        log.info("%s; reconnecting", change)
        self.client.abort_connections()
        self.announcer.announce_liveness()
        self.relay.reconnect()
        self.relay.restart_standby_streams()
        self._events.network_changed()

    def _on_tracker_clock_jump(self) -> None:
        """Renew the credentials, because a tracker may have dated them by a wrong clock."""
        self.credentials.renew_after_clock_jump()
        self.credentials.renew_due(list(self._watch.groups))

    async def _run_checks(self) -> None:
        """Renew credentials, and detect outages and network changes.

        These share a timer, because wakeups dominate an idle daemon's cost.
        """
        started_at, pause_seconds = time.monotonic(), self.timings.tracker_check_seconds
        while True:
            await asyncio.sleep(min(pause_seconds, self.credentials.seconds_to_next_expiry()))
            if (change := self._network_monitor.poll()) is not None:
                self._on_network_change(change)
            self.relay.update_standby_streams()
            self.credentials.renew_due(list(self._watch.groups))
            self._events.permissions_changed()  # Other peers' tokens may have expired too.
            if time.monotonic() - self._last_contact <= SILENCE_SECONDS_MAX:
                self.permissions.set_heard_at(self._watch.groups, self._last_contact_ms)
            elif not self.trackers_unreachable:
                log.info("no tracker is reachable")
                self.trackers_unreachable = True
                self.permissions.setting.mark_changed()
                self._events.trackers_unreachable()
            if self.trackers_unreachable and time.monotonic() - started_at > SILENCE_SECONDS_MAX:
                self.is_outage_confirmed = True
                # Serve peers based on the saved permissions until a tracker is back.
                self._authorizer.unblock_all()
