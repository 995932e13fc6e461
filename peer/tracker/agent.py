"""The tracker agent: makes and runs the parts of a peer that talk to the trackers, and knows whether the trackers
answer.

Its parts are the other modules of this folder; sharing and downloads use them through the agent. The engine starts and
stops the agent. `TrackerClient` decides which tracker gets a request.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Coroutine
from typing import Any, Final

from cluster.api import types as t
from cluster.api.tasks import cancel_and_wait
from peer.home.identity import Identity
from peer.home.state_db import StateDatabase
from peer.settings import Timings
from peer.swarm.authorization import Authorizer
from peer.swarm.cluster_clock import ClusterClock
from peer.tracker.announcer import Announcer
from peer.tracker.cache import TrackerCache
from peer.tracker.credentials import Credentials
from peer.tracker.events import TrackerEvents
from peer.tracker.group_watch import GroupWatch
from peer.tracker.reachability import Reachability
from peer.tracker.relayed_address import RelayedAddress
from peer.tracker.saved_rights import SavedRights
from peer.tracker.swarm_listeners import SwarmListeners
from peer.tracker.trackers import Trackers

SILENCE_SECONDS_MAX: Final = 3.0  # without an answer or a heartbeat the trackers count as unreachable
GROUPS_MAX: Final = 100  # that are watched although this peer has nothing of them


class TrackerAgent:
    """For one signed-in user. `start` it, then `stop` it."""

    def __init__(
        self,
        *,
        client: Trackers,
        identity: Identity,
        database: StateDatabase,
        authorizer: Authorizer,
        clock: ClusterClock,
        events: TrackerEvents,
        user: str,
        timings: Timings,
    ) -> None:
        self.clock = clock
        self.timings = timings
        self._events = events
        self._authorizer = authorizer
        self._tasks: set[asyncio.Task[None]] = set()
        self._heard_at = float("-inf")
        self._heard_at_ms = 0  # the same by the cluster clock
        self.trackers_unreachable = False
        self.are_trackers_away = False  # unreachable, and not only because this peer has just started
        self.rights = rights = SavedRights(database, user, authorizer)
        self.cache = TrackerCache(database, user)
        self.swarm_listeners = SwarmListeners()
        self.credentials = Credentials(
            client, identity, rights, clock, events, self._run_in_background, timings
        )
        self.announcer = Announcer(client, identity.peer_id, self.credentials, events, self._heard)
        self._relayed_address = RelayedAddress(client, identity.peer_id, self.announcer, events)
        self.reachability = Reachability(
            client, identity.peer_id, self.announcer, clock, self._relayed_address
        )
        self._watch = GroupWatch(
            client,
            user,
            identity.peer_id,
            authorizer=authorizer,
            rights=rights,
            cache=self.cache,
            swarm_listeners=self.swarm_listeners,
            credentials=self.credentials,
            announcer=self.announcer,
            events=events,
            on_answer=self._heard,
            run_in_background=self._run_in_background,
        )
        self._saved_settings = (rights.setting, self.cache.setting)

    async def start(self) -> None:
        self.announcer.start()
        for work in (
            self._watch.keep_watching(),
            self._watch.keep_fetching_keys(),
            self._keep_renewing(),
            self.reachability.keep_checking(self.timings),
            self._keep_checking_silence(),
            *(setting.keep_saving() for setting in self._saved_settings),
        ):
            self._run_in_background(work)

    async def stop(self, *, leaving: bool) -> None:
        """Stop all parts. With `leaving`, tell the trackers that this peer offers nothing any more."""
        await cancel_and_wait(*self._tasks)
        await self._relayed_address.stop()
        for setting in self._saved_settings:
            await setting.save()
        await self.announcer.stop(leaving=leaving)

    def _run_in_background(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    # --- groups ---------------------------------------------------------------------------------

    async def ensure_token(self, group: str) -> str:
        """Return a valid token for a group, and call `join_group`. Raises TrackerError."""
        token = await self.credentials.ensure_token(group, hurries=self.are_trackers_away)
        self.join_group(group)
        return token

    def join_group(self, group: str) -> None:
        """Watch the group, and renew its token, from now on."""
        self._watch.join_group(group)

    def watch_groups(self, groups: list[t.GroupView]) -> None:
        """Watch the user's groups, also those of which this peer has no file yet: it needs them when no tracker answers."""
        self.cache.set_groups([group for group in groups if group.role][:GROUPS_MAX])
        for group in self.cache.groups:
            self.join_group(group.name)
        self.credentials.renew_due([group.name for group in self.cache.groups])

    def leave_group(self, group: str) -> None:
        """Stop offering files to the group. The group is still watched, because this user may become a member again."""
        self._watch.leave_group(group)
        self.credentials.forget_group(group)
        self.announcer.forget_group(group)
        self.cache.remove_group(group)

    async def _keep_renewing(self) -> None:
        while True:
            pause_seconds = self.timings.tracker_check_seconds * random.uniform(0.7, 1.3)  # noqa: S311 - jitter
            await asyncio.sleep(min(pause_seconds, self.credentials.seconds_to_next_expiry()))
            self.credentials.renew_due(list(self._watch.groups))
            self._events.rights_changed()  # tokens of other peers expire, too

    # --- whether the trackers answer ------------------------------------------------------------

    def _heard(self) -> None:
        self._heard_at, self._heard_at_ms = time.monotonic(), self.clock.now_ms()
        if self.trackers_unreachable:
            self.trackers_unreachable = self.are_trackers_away = False
            self._events.trackers_reachable()

    async def _keep_checking_silence(self) -> None:
        started_at = time.monotonic()
        while True:
            await asyncio.sleep(self.timings.tracker_check_seconds)
            if time.monotonic() - self._heard_at <= SILENCE_SECONDS_MAX:
                self.rights.set_heard_at(self._watch.groups, self._heard_at_ms)
            elif not self.trackers_unreachable:
                self.trackers_unreachable = True
                self.rights.setting.mark_changed()
                self._events.trackers_unreachable()
            if self.trackers_unreachable and time.monotonic() - started_at > SILENCE_SECONDS_MAX:
                self.are_trackers_away = True
                self._authorizer.release_all()  # the saved rights count until a tracker answers
