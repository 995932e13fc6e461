"""The wall clocks of the nodes: whether this node's clock agrees with those of the others.

`core.py` sends this node's time to the others every few seconds, and passes their times to `WallClocks`. Raft itself
needs no wall clock. But sessions, tokens and certificates have times, so the tracker service stops serving users while
this node's clock is wrong (`cluster/service/service.py`).
"""

from __future__ import annotations

from typing import Final

from cluster.raft.runtime import Runtime

SEND_SECONDS: Final = 5.0
CONNECTING_SECONDS: Final = 5.0  # after the first connection, until the other running nodes are connected too


class WallClocks:
    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._send_at = runtime.now() + SEND_SECONDS
        self._connecting_until = 0.0
        self._others_ms: dict[str, float] = {}  # their time, minus this node's monotonic clock

    def is_sending_due(self, now: float) -> bool:
        """Whether to send this node's time again. Returns True once for each interval."""
        if now < self._send_at:
            return False
        self._send_at = now + SEND_SECONDS
        return True

    def heard(self, node_id: str, wall_ms: int) -> None:
        """Note the time that another node has just sent. Nodes of earlier versions send 0."""
        if wall_ms:
            if not self._others_ms:
                self._connecting_until = self._runtime.now() + CONNECTING_SECONDS
            self._others_ms[node_id] = wall_ms - self._runtime.now() * 1000

    def forget(self, node_id: str) -> None:
        """Stop comparing with a node that is no longer connected."""
        self._others_ms.pop(node_id, None)

    def ahead_ms(self) -> int:
        """Return how far this node's clock is ahead of the median of all connected nodes; negative if it is behind.

        Two nodes alone cannot tell which of them is wrong, so this returns 0 for both. But a node that is still
        connecting takes its own clock for the wrong one, because it has not heard all others yet.
        """
        own_ms = self._runtime.wall_ms() - self._runtime.now() * 1000
        ahead = sorted([0.0, *(own_ms - other_ms for other_ms in self._others_ms.values())])
        low, high = ahead[(len(ahead) - 1) // 2], ahead[len(ahead) // 2]
        smaller, larger = sorted((low, high), key=abs)
        return round(larger if self._runtime.now() < self._connecting_until else smaller)
