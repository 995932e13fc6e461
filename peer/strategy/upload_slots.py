"""Upload slots with fair queueing: limits concurrent piece uploads, and decides who is served next.

The piece server requests a slot before it sends a piece. Each *downloader* (a remote peer) gets one slot at a
time, however many connections it opens. With eight slots, each piece arrives quickly enough to be forwarded,
and one slow reader does not block the others. Further requests wait in a round-robin queue. If the queue is
full, the result is `Busy` with a retry estimate, except for a user who has no waiting request yet.

Fairness is per user, so running more peers gains no bandwidth: while other users compete, all peers of a user
share one slot. An access key (one credential for a whole fleet of servers) gets half of the slots. A user
who took more slots while alone can be preempted; see `ticket_to_preempt`. An admin can create any number of
users, so groups are balanced too, once no user has several slots.
"""

from __future__ import annotations

from collections import Counter, deque
from typing import Final

from msgspec import Struct

from state_machine.schema.names import is_key_user

SLOTS: Final = 8
QUEUE_MAX: Final = 512
QUEUE_PER_DOWNLOADER_MAX: Final = 32
RETRY_AFTER_SECONDS_MIN: Final = 0.05
RETRY_AFTER_SECONDS_MAX: Final = 10.0


class Busy(Struct, frozen=True):
    """The queue is full: the downloader should try again later."""

    retry_after_seconds: float


class UploadSlots:
    """The upload slots and queue of this peer, shared by all its swarms.

    The caller identifies each request by a unique *ticket* number. The slot is granted either by `request`,
    or later by the `release` of another ticket. The caller must release every ticket, whether granted or
    waiting.
    """

    def __init__(
        self,
        *,
        slots: int = SLOTS,
        queue_max: int = QUEUE_MAX,
        queue_per_downloader_max: int = QUEUE_PER_DOWNLOADER_MAX,
    ) -> None:
        self._slots = slots
        self._queue_max = queue_max
        self._queue_per_downloader_max = queue_per_downloader_max
        self._tickets: dict[int, tuple[str, str]] = {}  # Maps every live ticket to its (user, downloader).
        self._groups: dict[int, str] = {}  # By live ticket.
        # Both counters are by user. Lower them only with `_decrement`, which removes a count of 0, so that
        # the length of `_ticket_counts` is the number of competing users.
        self._ticket_counts: Counter[str] = Counter()  # Granted and waiting tickets.
        self._slot_counts: Counter[str] = Counter()  # Granted tickets.
        # Each ticket is in exactly one of `_sending` and `_waiting`, which are by downloader.
        # Maps a downloader to its granted ticket and start time, oldest first.
        self._sending: dict[str, tuple[int, float]] = {}
        self._waiting: dict[str, deque[int]] = {}  # Waiting tickets per downloader, in round-robin order.
        self._seconds_per_send = 0.0  # An exponential moving average of the upload duration.

    def request(
        self, downloader: str, ticket: int, now: float, *, user: str | None = None, group: str = ""
    ) -> bool | Busy:
        """Return True if the slot is granted, False if the ticket waits for one, or `Busy` if the queue is full.

        Without `user`, the downloader counts as a user of its own.
        """
        user = user or downloader
        may_start = self._may_start(user, downloader)
        if not may_start:
            # A user's first waiting ticket may exceed the queue limit, so that others cannot lock it out.
            waits_already = self._ticket_counts[user] > self._slot_counts[user]
            is_full = self.queued >= self._queue_max and waits_already
            if is_full or len(self._waiting.get(downloader, ())) >= self._queue_per_downloader_max:
                return Busy(self.retry_after_seconds(downloader, now))
        self._tickets[ticket] = user, downloader
        self._groups[ticket] = group
        self._ticket_counts[user] += 1
        if may_start:
            self._start(downloader, ticket, now)
        else:
            self._waiting.setdefault(downloader, deque()).append(ticket)
        return may_start

    def release(self, ticket: int, now: float) -> list[int]:
        """Release a slot or leave the queue. Return the waiting tickets that are granted as a result."""
        if ticket not in self._tickets:
            return []
        user, downloader = self._tickets.pop(ticket)
        del self._groups[ticket]
        _decrement(self._ticket_counts, user)
        granted_ticket, since = self._sending.get(downloader, (None, now))
        if granted_ticket != ticket:  # The ticket was only waiting, so no slot becomes free.
            self._waiting[downloader].remove(ticket)
            if not self._waiting[downloader]:
                del self._waiting[downloader]
            return []
        del self._sending[downloader]
        _decrement(self._slot_counts, user)
        weight = 0.125 if self._seconds_per_send else 1.0  # The first sample initializes the average.
        self._seconds_per_send += (now - since - self._seconds_per_send) * weight
        return self._grant_free_slots(now)

    def ticket_to_preempt(self, user: str, group: str) -> int | None:
        """Return the upload to abort for a waiting `user`: the oldest upload of the user with the most slots.

        If no user has several, return the oldest upload of a group that has at least two more than `group`.
        Otherwise, or if `user` already has a slot, return None. The slot becomes free only when the aborted
        upload releases its ticket.
        """
        if self._slot_counts[user]:
            return None
        sending = [ticket for ticket, _ in self._sending.values()]
        largest_holder = max(self._slot_counts, key=self._slot_counts.__getitem__, default=user)
        if self._slot_counts[largest_holder] > 1:
            return next(ticket for ticket in sending if self._tickets[ticket][0] == largest_holder)
        counts = self._slots_by_group()
        return next((ticket for ticket in sending if counts[self._groups[ticket]] > counts[group] + 1), None)

    def _slots_by_group(self) -> Counter[str]:
        return Counter(self._groups[ticket] for ticket, _ in self._sending.values())

    @property
    def sending(self) -> int:
        return len(self._sending)

    @property
    def queued(self) -> int:
        return len(self._tickets) - len(self._sending)

    def retry_after_seconds(self, downloader: str, now: float) -> float:
        expected = (self.queued + 1) * self._seconds_per_send / self._slots
        if downloader in self._sending:
            _, since = self._sending[downloader]
            expected = max(expected, self._seconds_per_send - (now - since))
        return min(max(expected, RETRY_AFTER_SECONDS_MIN), RETRY_AFTER_SECONDS_MAX)

    def _may_start(self, user: str, downloader: str) -> bool:
        """Return whether a downloader may get a slot now. A user may exceed the fair share only without competition."""
        is_free = len(self._sending) < self._slots and downloader not in self._sending
        share = max(1, self._slots // 2) if is_key_user(user) else 1
        # If the only user with tickets is someone else, `user` has no slot and is below its share anyway.
        has_no_competition = len(self._ticket_counts) == 1
        return is_free and (self._slot_counts[user] < share or has_no_competition)

    def _start(self, downloader: str, ticket: int, now: float) -> None:
        self._sending[downloader] = ticket, now
        user, _ = self._tickets[ticket]
        self._slot_counts[user] += 1

    def _grant_free_slots(self, now: float) -> list[int]:
        """Grant slots in turn, starting with the users who have the fewest, and among those by their groups' slots."""
        granted = []
        users = {downloader: self._tickets[queue[0]][0] for downloader, queue in self._waiting.items()}
        group_counts = self._slots_by_group()

        def rank(downloader: str) -> tuple[int, int]:
            group = self._groups[self._waiting[downloader][0]]
            return self._slot_counts[users[downloader]], group_counts[group]

        for downloader in sorted(users, key=rank):
            if len(self._sending) >= self._slots:
                break
            user = users[downloader]
            if self._may_start(user, downloader):
                queue = self._waiting.pop(downloader)
                granted.append(queue.popleft())
                self._start(downloader, granted[-1], now)
                if queue:
                    # Reinserting moves the downloader to the back of the rotation.
                    self._waiting[downloader] = queue
        return granted


def _decrement(counter: Counter[str], key: str) -> None:
    counter[key] -= 1
    if not counter[key]:
        del counter[key]
