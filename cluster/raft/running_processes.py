"""Detects node restarts and cloned nodes by their incarnation numbers.

Every process picks a random incarnation number and announces it in `Introduction` messages. A new number
means that the node restarted. If earlier numbers keep reappearing, two processes are running with the same
node id, for example on a cloned machine and its original. They displace each other's connections and could
both vote. Until one is stopped, neither receives votes or reports itself as ready, and both log the reason.

A node that runs on a user's device is easily cloned by copying the user's files, so it sets
`copy_check_seconds`. After starting, it ignores Raft messages until one connection has lasted that long and
no node reports it as a duplicate. Until then it cannot vote, win an election or acknowledge entries. The
other nodes retry what it ignored.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Final

from cluster.raft.runtime import Runtime

log = logging.getLogger("cluster.raft")

DUPLICATE_SECONDS: Final = 30.0  # How long a node counts as duplicated after the last evidence.
_REAPPEARANCES_MIN: Final = 2  # A single reappearance may only be a delayed message.
_INCARNATIONS_MAX: Final = 16


class RunningProcesses:
    def __init__(self, runtime: Runtime, copy_check_seconds: float) -> None:
        self.may_be_clone = copy_check_seconds > 0  # True until the startup check has passed.
        self._copy_check_seconds = copy_check_seconds
        self.incarnation = runtime.random.getrandbits(62)
        self._runtime = runtime
        self._incarnations: dict[str, list[int]] = {}  # The numbers seen from each node, most recent last.
        self._reappeared_at: dict[str, list[float]] = {}  # When earlier numbers reappeared, by node id.
        self._reported_at = float("-inf")  # When another node last reported this node as duplicated.

    def record(self, node_id: str, incarnation: int, *, has_clone: bool) -> bool:
        """Record an `Introduction`, and return whether it comes from a process that has not been seen before.

        The argument `has_clone` is the sender's verdict on this node, which `is_duplicated` then reports.
        """
        now = self._runtime.now()
        if has_clone:
            if not self.is_duplicated():
                log.error(
                    "another process runs with this node's data, or with a copy of it: stop one of the two"
                )
            self._reported_at = now
        incarnations = self._incarnations.setdefault(node_id, [])
        if incarnations and incarnations[-1] == incarnation:
            return False  # The same process as last time.
        is_new = incarnation not in incarnations
        if not is_new:
            # A process that another one had replaced is back, which a restart cannot explain.
            incarnations.remove(incarnation)
            self._record_reappearance(node_id, now)
        incarnations.append(incarnation)
        del incarnations[:-_INCARNATIONS_MAX]
        return is_new

    def _record_reappearance(self, node_id: str, now: float) -> None:
        had_clone = self.has_clone(node_id)
        recent = [at for at in self._reappeared_at.get(node_id, ()) if now - at < DUPLICATE_SECONDS]
        self._reappeared_at[node_id] = [*recent, now]
        if not had_clone and self.has_clone(node_id):
            log.error("node %s runs twice, possibly on a cloned device: stop one of the two", node_id)

    def check_for_clone(self, connected_at: Iterable[float], *, is_alone: bool) -> None:
        """Clear `may_be_clone` if the startup check passes. `connected_at` has each connection's start time.

        `is_alone` means that there is no other voter. Nobody could report a clone then, so the check passes.
        """
        now = self._runtime.now()
        has_lasted = any(now - at >= self._copy_check_seconds for at in connected_at)
        if is_alone or (has_lasted and not self.is_duplicated()):
            self.may_be_clone = False

    def has_clone(self, node_id: str) -> bool:
        """Whether two processes have recently been seen with this node id."""
        now = self._runtime.now()
        recent = [at for at in self._reappeared_at.get(node_id, ()) if now - at < DUPLICATE_SECONDS]
        return len(recent) >= _REAPPEARANCES_MIN

    def is_duplicated(self) -> bool:
        """Whether another node has recently reported this node as duplicated."""
        return self._runtime.now() - self._reported_at < DUPLICATE_SECONDS
