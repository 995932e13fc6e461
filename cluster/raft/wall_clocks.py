"""Estimates the skew of this node's wall clock against the other nodes' clocks.

Raft itself needs no wall clock, but users' credentials and certificates expire. The tracker service therefore
stops serving clients while this node's clock is wrong.
"""

from __future__ import annotations

from typing import Final

from cluster.raft.runtime import Runtime

# The time allowed, after the first connection, for the other running nodes to connect.
CONNECTING_SECONDS: Final = 5.0


class WallClocks:
    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._sent_at = runtime.now()
        self._connecting_until = 0.0  # Until then, more nodes may be about to report their clocks.
        # Each node's wall clock minus this node's monotonic clock. The difference stays constant as time
        # passes, and is not affected when this node's wall clock jumps.
        self._others_ms: dict[str, float] = {}

    def is_sending_due(self, now: float, interval_seconds: float) -> bool:
        """Whether it is time to send this node's clock again. Returns True once per interval."""
        if now < self._sent_at + interval_seconds:
            return False
        self._sent_at = now
        return True

    def record(self, node_id: str, wall_ms: int) -> None:
        """Record a timestamp just received from another node. Older versions send 0, which is ignored."""
        if wall_ms:
            if not self._others_ms:
                self._connecting_until = self._runtime.now() + CONNECTING_SECONDS
            self._others_ms[node_id] = wall_ms - self._runtime.now() * 1000

    def forget(self, node_id: str) -> None:
        self._others_ms.pop(node_id, None)

    def ahead_ms(self) -> int:
        """Return how far this node's clock is ahead of the median of all connected nodes; negative if it is behind.

        With an even number of clocks, the middle value closer to this node's clock is used. Two nodes alone
        therefore both get 0, because neither can tell which is wrong. A node that is still connecting uses
        the farther value, and so distrusts its own clock until it has heard from the others.
        """
        own_ms = self._runtime.wall_ms() - self._runtime.now() * 1000
        ahead = sorted([0.0, *(own_ms - other_ms for other_ms in self._others_ms.values())])
        low, high = ahead[(len(ahead) - 1) // 2], ahead[len(ahead) // 2]
        smaller, larger = sorted((low, high), key=abs)
        return round(larger if self._runtime.now() < self._connecting_until else smaller)
