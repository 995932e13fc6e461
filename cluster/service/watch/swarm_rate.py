"""Rate-limits the swarm events that `WatchHub` publishes.

Peers that download a file and leave keep its swarm small, so every arrival would be broadcast to all members.
A member could cause this on purpose. Dropping an event only delays a waiting download, because downloads also
poll the tracker. The limits are local to this node.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from cluster.service.problems import ProblemError
from cluster.service.rate_limits import RateLimit
from state_machine.events import Event

# Limits per swarm, with separate buckets for leechers, the first seeder and further seeders. The per-user
# limit is lower, so that one user cannot empty a swarm's bucket.
_SWARM_BURST_MAX: Final = 12
_SWARM_USER_BURST_MAX: Final = 8
_SWARM_SECONDS: Final = 60.0  # The time to refill one token.
# Limits per user and group, for events that cover many swarms at once.
_GROUP_USER_BURST_MAX: Final = 256
_GROUP_USER_SECONDS: Final = 5.0
_COUNTER_SLOTS: Final = 4_096  # The size of the hash table of event counters.


class SwarmEventLimiter:
    """Token buckets for swarm events, and approximate counts of the events that were admitted."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._swarms = RateLimit("events", _SWARM_BURST_MAX, 1 / _SWARM_SECONDS, monotonic)
        self._swarm_users = RateLimit("events", _SWARM_USER_BURST_MAX, 1 / _SWARM_SECONDS, monotonic)
        self._group_users = RateLimit("events", _GROUP_USER_BURST_MAX, 1 / _GROUP_USER_SECONDS, monotonic)
        # Admitted events by the hash of their path. Collisions are harmless.
        self._counts = [0] * _COUNTER_SLOTS

    def event_count(self, group: str, name: str) -> int:
        """Return a counter that increases whenever members are notified of a new source for the file.

        It also increases for events that cover the whole group, and on hash collisions.
        """
        paths = f"/groups/{group}/swarms", f"/groups/{group}/files/{name}/swarm"
        return sum(self._counts[hash(path) % _COUNTER_SLOTS] for path in paths)

    def admits(self, event: Event) -> bool:
        """Return whether to publish the event, and count it if so. Only swarm events are ever dropped."""
        path, value = event.path, event.value
        try:
            if event.type == "swarm.changed":
                if not value["complete"]:
                    kind = "leecher"
                elif value["first"]:
                    kind = "first seeder"
                else:
                    kind = "further seeder"
                path = path.rpartition("/")[0]
                # A hash is a smaller bucket key than the path.
                swarm = hash((path, value["manifest_id"], kind))
                self._swarm_users.take(f"{swarm} {value['user']}")
                self._swarms.take(str(swarm))
            elif event.type == "swarms.changed":
                self._group_users.take(f"{path} {value['user']}")
            else:
                return True
        except ProblemError:  # A bucket is empty.
            return False
        self._counts[hash(path) % _COUNTER_SLOTS] += 1
        return True
