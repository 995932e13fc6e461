"""Rate limits (token buckets) and resource pools that share a node fairly between callers.

Rates are limited per user, per access key, and for all keys of one creator together. Pools are divided
between quota owners (see `resolve_quota_owner`), so creating more keys or devices does not increase a user's
share.

All state is in memory and local to one node. Use these classes only on the event loop.

The cost of a read is measured in *rows*. One row is about the work of listing one share.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from cluster.api import problems as kinds
from cluster.service.problems import ProblemError
from cluster.service.request import Request
from state_machine.limits import CREATOR_QUOTA_PERCENT
from state_machine.state.state import State

# The maximum size of one write to a client connection. Over TLS, asyncio encrypts a write of any size at
# once, keeps several copies of it, and reports an empty buffer. A larger write that the client never reads
# would escape every memory limit.
SLICE_BYTES: Final = 64 << 10
CHANGES_BURST_SECONDS: Final = 40  # Burst size of the write rate limits, in seconds of the sustained rate.
_CALLERS_MAX: Final = 100_000  # Buckets per `RateLimit`. The least recently used bucket is evicted.
# Smaller requests are not charged: their rows cost less than the request overhead.
_FREE_ROWS_MAX: Final = 200
ROWS_BURST_SECONDS: Final = 10  # Burst size of the row rate limits, in seconds of the sustained rate.
_RESERVE_SHARE_DIVISOR: Final = 256  # An owner that holds at most 1/256 of a pool may use the pool's reserve.


def resolve_quota_owner(state: State, user: str) -> str:
    """Return the quota owner of a user or access key: the name under which its use of a `Pool` is counted.

    All access keys of one creator share one owner. The creator is a separate owner, so that overloaded keys
    cannot prevent the creator from revoking them.
    """
    creator = state.key_creator(user)  # For a person, this is the user itself.
    return user if creator == user else f"{creator}/keys"


class RateLimit:
    """A token bucket per caller, which holds `burst_max` tokens and refills at `per_second`.

    Each bucket is stored as the time at which it will be full again, as in the generic cell rate algorithm
    (GCRA). A bucket is empty when that time is `_burst_seconds` away, and in debt when it is further away.
    `what` completes the error message "Too many ...".
    """

    def __init__(self, what: str, burst_max: int, per_second: float, monotonic: Callable[[], float]) -> None:
        self._what = what
        self._burst_seconds = burst_max / per_second
        self._seconds_per_token = 1 / per_second
        self._monotonic = monotonic
        # Monotonic seconds by caller, in LRU order.
        self._full_at: OrderedDict[str, float] = OrderedDict()

    def take(self, caller: str, times: int = 1, kind: kinds.ProblemType = kinds.RATE_LIMITED) -> None:
        """Take `times` tokens, capped at one burst. Raises a `ProblemError` of `kind` if too few are left."""
        now = self._monotonic()
        full_at = self._full_at_after(caller, times, now)
        wait_seconds = full_at - now - self._burst_seconds
        if wait_seconds > 1e-6:  # Tolerates rounding errors.
            raise ProblemError(
                kind,
                f"Too many {self._what}; nothing was done.",
                retry_after_seconds=wait_seconds,
            )
        self._store(caller, full_at)

    def charge_after(self, caller: str, times: int) -> float:
        """Take tokens for work that is already done, and go into debt if necessary.

        Returns the seconds until the debt is repaid. The debt is capped at one burst. With `times=0`, this
        method only reports the current debt.
        """
        now = self._monotonic()
        latest_full_at = now + 2 * self._burst_seconds  # An empty bucket, plus one burst of debt.
        full_at = min(self._full_at_after(caller, times, now), latest_full_at)
        self._store(caller, full_at)
        return max(0.0, full_at - now - self._burst_seconds)

    def _full_at_after(self, caller: str, times: int, now: float) -> float:
        """Return when the bucket would be full again after taking `times` tokens, but at most one burst."""
        seconds = min(times * self._seconds_per_token, self._burst_seconds)
        return max(now, self._full_at.get(caller, now)) + seconds

    def _store(self, caller: str, full_at: float) -> None:
        self._full_at[caller] = full_at
        self._full_at.move_to_end(caller)
        if len(self._full_at) > _CALLERS_MAX:
            self._full_at.popitem(last=False)


def creator_quota(key_quota: int) -> int:
    """Return the combined quota of all access keys of one creator, given the quota of a single key."""
    return key_quota * CREATOR_QUOTA_PERCENT // 100


class KeyRateLimit:
    """A `RateLimit` per access key, plus a combined limit per creator, who could otherwise just add keys."""

    def __init__(
        self,
        what: str,
        burst_max: int,
        per_second: int,
        key_creator: Callable[[str], str],
        monotonic: Callable[[], float],
    ) -> None:
        self._burst_max = burst_max
        self._creator_of = key_creator
        self._per_key = RateLimit(f"{what} by this access key", burst_max, per_second, monotonic)
        self._per_creator = RateLimit(
            f"{what} by the access keys of this key's creator",
            creator_quota(burst_max),
            creator_quota(per_second),
            monotonic,
        )

    def take(self, user: str, times: int, kind: kinds.ProblemType) -> None:
        """Take tokens from the key's bucket and from its creator's bucket. See `RateLimit.take`.

        Both are charged at most the key's burst. The key's tokens stay taken if the creator has too few.
        """
        self._per_key.take(user, times, kind)
        self._per_creator.take(self._creator_of(user), min(times, self._burst_max), kind)

    def charge_after(self, user: str, times: int) -> float:
        """Charge both buckets, and return the larger debt in seconds. See `RateLimit.charge_after`."""
        creator_debt = self._per_creator.charge_after(self._creator_of(user), min(times, self._burst_max))
        return max(creator_debt, self._per_key.charge_after(user, times))


class RowRateLimit:
    """Rate-limits large requests by their cost, measured in rows that are listed or parsed."""

    def __init__(
        self,
        per_second: int,
        key_per_second: int,
        key_creator: Callable[[str], str],
        monotonic: Callable[[], float],
    ) -> None:
        self._per_user = RateLimit(
            "large requests by this caller", ROWS_BURST_SECONDS * per_second, per_second, monotonic
        )
        self._per_key = KeyRateLimit(
            "large requests", ROWS_BURST_SECONDS * key_per_second, key_per_second, key_creator, monotonic
        )

    def _limit_for(self, request: Request) -> RateLimit | KeyRateLimit:
        return self._per_key if request.is_access_key else self._per_user

    def take(self, request: Request, rows: int) -> None:
        """Charge for rows before reading them. Raises `ProblemError` (`overloaded`, which clients retry)."""
        if rows > _FREE_ROWS_MAX:
            self._limit_for(request).take(request.caller, rows, kinds.OVERLOADED)

    def admit(self, request: Request) -> None:
        """Admit a request whose cost is not known in advance.

        Raises like `take` while the caller is in debt.
        """
        self._limit_for(request).take(request.caller, 0, kinds.OVERLOADED)

    def charge_after(self, request: Request, rows: int) -> float:
        """Charge for rows that were already read. Returns the seconds to wait before reading more."""
        if rows <= _FREE_ROWS_MAX:
            return 0.0
        return self._limit_for(request).charge_after(request.caller, rows)


class Pool:
    """A non-blocking counting semaphore with per-caller quotas, for request slots or buffer memory.

    The last quarter of the pool is reserved for owners that hold very little, so a few heavy users cannot
    starve everyone else. `what` completes the error message "This node has too many ...".
    """

    def __init__(self, what: str, size: int, retry_after_seconds: float = 0.5) -> None:
        self.size = size
        self.used = 0
        self._what = what
        self._retry_after_seconds = retry_after_seconds
        self._held = Counter[str]()  # The amount held by each owner and each quota name.

    @contextmanager
    def reserve(self, owner: str, quotas: Mapping[str, int], amount: int = 1) -> Iterator[None]:
        """Hold `amount` during the `with` block. Raises `ProblemError` (`overloaded`) if it is not available.

        `quotas` maps a name, such as an access key, to the maximum that the name may hold. The amount counts
        against every quota. Owners and quota names share one namespace, and equal names share one count.
        """
        may_use_reserve = self._held[owner] <= self.size // _RESERVE_SHARE_DIVISOR
        available = self.size if may_use_reserve else self.size * 3 // 4
        is_over_quota = any(self._held[name] + amount > quota for name, quota in quotas.items())
        if is_over_quota or self.used + amount > available:
            raise ProblemError(
                kinds.OVERLOADED,
                f"This node has too many {self._what}, in total or from this caller; nothing was done.",
                retry_after_seconds=self._retry_after_seconds,
            )
        names = {owner, *quotas}
        self.used += amount
        for name in names:
            self._held[name] += amount
        try:
            yield
        finally:
            self.used -= amount
            for name in names:
                self._held[name] -= amount
                if not self._held[name]:
                    del self._held[name]
