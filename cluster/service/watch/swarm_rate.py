"""How often a node passes on the news of swarms (`state_machine/rules/swarm_news.py`). `hub.py` asks for each event.

Peers that get a file and leave keep its swarm small, so each of them would be told to all members. A member could do that
on purpose. An event that is left out costs only time, because a download that waits also asks now and then.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from cluster.service.budget import RateLimit
from cluster.service.problems import ProblemError
from state_machine.events import Event

# Of one swarm, counted apart for its leechers, its only seeder, and its further seeders. One user cannot use up all.
_SWARM_BURST_MAX: Final = 12
_SWARM_USER_BURST_MAX: Final = 8
_SWARM_SECONDS: Final = 60.0  # for each further event
# Of one user in one group, for many swarms at once.
_GROUP_USER_BURST_MAX: Final = 256
_GROUP_USER_SECONDS: Final = 5.0
_COUNTS: Final = 4_096


class SwarmRate:
    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._swarms = RateLimit("events", _SWARM_BURST_MAX, 1 / _SWARM_SECONDS, monotonic)
        self._swarm_users = RateLimit("events", _SWARM_USER_BURST_MAX, 1 / _SWARM_SECONDS, monotonic)
        self._group_users = RateLimit("events", _GROUP_USER_BURST_MAX, 1 / _GROUP_USER_SECONDS, monotonic)
        self._counts = [0] * _COUNTS  # of admitted events, by the hash of their path

    def news(self, group: str, name: str) -> int:
        """Return a number that rises when members are told of a new source of this file, and rarely otherwise."""
        paths = f"/groups/{group}/swarms", f"/groups/{group}/files/{name}/swarm"
        return sum(self._counts[hash(path) % _COUNTS] for path in paths)

    def admits(self, event: Event) -> bool:
        path, value = event.path, event.value
        try:
            if event.type == "swarm.changed":
                kind = value["complete"] + (value["complete"] and value["first"])
                path = path.rpartition("/")[0]
                swarm = hash((path, value["manifest_id"], kind))  # saves memory
                self._swarm_users.take(f"{swarm} {value['user']}")
                self._swarms.take(str(swarm))
            elif event.type == "swarms.changed":
                self._group_users.take(f"{path} {value['user']}")
            else:
                return True
        except ProblemError:
            return False
        self._counts[hash(path) % _COUNTS] += 1
        return True
