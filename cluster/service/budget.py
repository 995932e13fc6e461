"""Budgets of what a node has little of, such as memory for request bodies or changes per second, shared between callers.

The HTTP handlers and `cluster/http/dispatcher.py` take from them. One caller gets only a part, so that others still get
theirs.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import Final

from cluster.api import problems as kinds
from cluster.service.problems import ProblemError
from state_machine.limits import MAKER_QUOTA_PERCENT
from state_machine.names import is_key_user

# The largest write to a caller's connection. Over TLS, asyncio encrypts a write of any size at once, keeps several
# copies of it, and reports an empty buffer. So no budget would notice a large write that the caller never reads.
SLICE_BYTES: Final = 64 << 10
CHANGES_SAVED_SECONDS: Final = 40  # who changed nothing for so long may make all these changes at once
_CALLERS_MAX: Final = 100_000
_FREE_ROWS_MAX: Final = 200  # in one request; they take no longer than the rest of it
_ROWS_SAVED_SECONDS: Final = 10


class RateLimit:
    """Each caller may do something `burst_max` times at once, and then `per_second` times a second.

    `what` completes "Too many ...".
    """

    def __init__(self, what: str, burst_max: int, per_second: float, monotonic: Callable[[], float]) -> None:
        self._what = what
        self._burst_seconds = burst_max / per_second
        self._seconds_each = 1 / per_second
        self._monotonic = monotonic
        self._used_until: OrderedDict[str, float] = OrderedDict()  # when the caller has the whole burst again

    def take(self, caller: str, times: int = 1, kind: kinds.Kind = kinds.RATE_LIMITED) -> None:
        """Count `times`, but at most one burst. Raises `ProblemError` when that is too many."""
        now = self._monotonic()
        used_until = self._used_until_after(caller, times, now)
        wait_seconds = used_until - now - self._burst_seconds
        if wait_seconds > 1e-6:
            raise ProblemError(
                kind,
                f"Too many {self._what}; nothing was done.",
                retry_after_seconds=wait_seconds,
            )
        self._note(caller, used_until)

    def owe(self, caller: str, times: int) -> float:
        """Count what is done already. Return the seconds until it is paid, which are at most those of one burst."""
        now = self._monotonic()
        used_until = min(self._used_until_after(caller, times, now), now + 2 * self._burst_seconds)
        self._note(caller, used_until)
        return max(0.0, used_until - now - self._burst_seconds)

    def _used_until_after(self, caller: str, times: int, now: float) -> float:
        seconds = min(times * self._seconds_each, self._burst_seconds)
        return max(now, self._used_until.get(caller, now)) + seconds

    def _note(self, caller: str, used_until: float) -> None:
        self._used_until[caller] = used_until
        self._used_until.move_to_end(caller)
        if len(self._used_until) > _CALLERS_MAX:
            self._used_until.popitem(last=False)


def for_maker(of_key: int) -> int:
    """Return the quota of all access keys of one maker, given that of one key."""
    return of_key * MAKER_QUOTA_PERCENT // 100


class KeyRate:
    """A `RateLimit` for each access key, and a larger one for all keys of one maker, who can make keys at will."""

    def __init__(
        self,
        what: str,
        burst_max: int,
        per_second: int,
        maker_of: Callable[[str], str],
        monotonic: Callable[[], float],
    ) -> None:
        self._burst_max = burst_max
        self._maker_of = maker_of
        self._of_keys = RateLimit(f"{what} by this access key", burst_max, per_second, monotonic)
        self._of_makers = RateLimit(
            f"{what} by the access keys of this key's maker",
            for_maker(burst_max),
            for_maker(per_second),
            monotonic,
        )

    def take(self, user: str, times: int, kind: kinds.Kind) -> None:
        self._of_keys.take(user, times, kind)
        self._of_makers.take(self._maker_of(user), min(times, self._burst_max), kind)

    def owe(self, user: str, times: int) -> float:
        of_maker = self._of_makers.owe(self._maker_of(user), min(times, self._burst_max))
        return max(of_maker, self._of_keys.owe(user, times))


class RowRate:
    """The rate of a user's large requests, counted in rows: files that are listed or announced.

    Each row takes some microseconds, in which the node does nothing else.
    """

    def __init__(
        self,
        per_second: int,
        key_per_second: int,
        maker_of: Callable[[str], str],
        monotonic: Callable[[], float],
    ) -> None:
        self._of_users = RateLimit(
            "large requests by this user", _ROWS_SAVED_SECONDS * per_second, per_second, monotonic
        )
        self._of_keys = KeyRate(
            "large requests", _ROWS_SAVED_SECONDS * key_per_second, key_per_second, maker_of, monotonic
        )

    def _limit(self, user: str) -> RateLimit | KeyRate:
        return self._of_keys if is_key_user(user) else self._of_users

    def take(self, user: str, rows: int) -> None:
        """Count a request. Raises the `ProblemError` `overloaded`, after which clients wait and try again."""
        if rows > _FREE_ROWS_MAX:
            self._limit(user).take(user, rows, kinds.OVERLOADED)

    def admit(self, user: str) -> None:
        """Begin a request whose rows are known only after they are read. Raises as `take` while the user owes any."""
        self._limit(user).take(user, 0, kinds.OVERLOADED)

    def owe(self, user: str, rows: int) -> float:
        """Count rows that such a request has read. Return the seconds that it must wait before it reads more."""
        return self._limit(user).owe(user, rows) if rows > _FREE_ROWS_MAX else 0.0


class Budget:
    """At most `total_max` at the same time for all callers, and `caller_max` for each."""

    def __init__(self, total_max: int, caller_max: int) -> None:
        self.total_max = total_max
        self.caller_max = caller_max
        self._total = 0
        self._by_caller: dict[str, int] = {}

    def take(self, caller: str, amount: int) -> bool:
        """Take an amount, or return False when it is not available."""
        taken = self._by_caller.get(caller, 0) + amount
        if taken > self.caller_max or self._total + amount > self.total_max:
            return False
        self._by_caller[caller] = taken
        self._total += amount
        return True

    def give_back(self, caller: str, amount: int) -> None:
        self._total -= amount
        left = self._by_caller.get(caller, 0) - amount
        assert left >= 0 <= self._total, "more was given back than taken"
        if left:
            self._by_caller[caller] = left
        else:
            self._by_caller.pop(caller, None)
