"""The leader's view of one follower's replication progress, modeled on etcd's `tracker.Progress`."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from math import inf


@dataclass(slots=True, kw_only=True)
class Progress:
    """Replication state for one voter or learner. Times are seconds on the leader's monotonic clock."""

    next_index: int  # The paper's nextIndex: the next entry to send.
    since: float  # When this record was created. Responses to earlier messages are stale.
    contact_at: float  # The send time of the latest message that the follower responded to.
    match_index: int = 0  # The paper's matchIndex: the follower's durable log matches up to here.
    applied_index: int = 0
    commit_sent: int = 0  # The highest commit index sent to the follower.
    reset_at: float | None = None  # When `next_index` was last rewound.
    disk_full: bool = False
    has_not_responded: bool = True  # Until then, `contact_at` is only the start of a period of grace.
    # The leader's commit index, as of the last time at which the follower had reached the previous value.
    awaited_index: int = 0
    awaited_since: float = inf
    # (last index, size in bytes) of each unacknowledged AppendEntries, oldest first.
    in_flight: deque[tuple[int, int]] = field(default_factory=deque)
    in_flight_bytes: int = 0

    def record_contact(self, sent_at: float, now: float) -> None:
        """Record a response to the message that was sent at `sent_at`."""
        self.contact_at = max(self.contact_at, min(sent_at, now))
        self.has_not_responded = False

    def add_in_flight(self, last_index: int, size_bytes: int) -> None:
        """Record that a message with the entries up to `last_index` was sent."""
        self.next_index = last_index + 1
        self.in_flight.append((last_index, size_bytes))
        self.in_flight_bytes += size_bytes

    def acknowledge(self, index: int) -> None:
        """Stop tracking the in-flight messages whose entries end at or before `index`."""
        while self.in_flight:
            last_index, size_bytes = self.in_flight[0]
            if last_index > index:
                return
            self.in_flight.popleft()
            self.in_flight_bytes -= size_bytes

    def clear_in_flight(self) -> None:
        self.in_flight.clear()
        self.in_flight_bytes = 0
