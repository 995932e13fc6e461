"""The leader's record of how far one follower is, as in etcd's `tracker.Progress`.

`RaftState` (`state.py`) has one for each other node, and `replication.py` updates them.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field


@dataclass(slots=True, kw_only=True)
class Progress:
    """Replication to one voter or learner."""

    next_index: int  # of the next entry to send
    since: float  # answers to earlier messages concern another leader or another node
    contact_at: float  # when the latest message that was answered had been sent
    match_index: int = 0  # up to here the follower's log on disk equals the leader's
    applied_index: int = 0
    commit_sent: int = 0  # the highest commit index that was sent
    reset_at: float | None = None  # when `next_index` was last set back
    disk_full: bool = False
    in_flight: deque[tuple[int, int]] = field(default_factory=deque)  # (last index, bytes) of each message
    in_flight_bytes: int = 0

    def record_contact(self, sent_at: float, now: float) -> None:
        """The follower answered the message that was sent at `sent_at`, by the leader's clock."""
        self.contact_at = max(self.contact_at, min(sent_at, now))

    def add_in_flight(self, last_index: int, size_bytes: int) -> None:
        """A message with the entries up to `last_index` was sent."""
        self.next_index = last_index + 1
        self.in_flight.append((last_index, size_bytes))
        self.in_flight_bytes += size_bytes

    def acknowledge(self, index: int) -> None:
        """Remove the messages up to `index` from those in flight."""
        while self.in_flight:
            last_index, size_bytes = self.in_flight[0]
            if last_index > index:
                return
            self.in_flight.popleft()
            self.in_flight_bytes -= size_bytes

    def clear_in_flight(self) -> None:
        self.in_flight.clear()
        self.in_flight_bytes = 0
