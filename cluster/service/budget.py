"""Rate limits and pools that share a node's resources between callers.

Rates are limited for each user, each access key, and all keys of one maker. Pools are shared between owners
(`owner_of`), so creating more keys or devices gains nothing.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from cluster.api import problems as kinds
from cluster.service.problems import ProblemError
from cluster.service.request import Request
from state_machine.limits import MAKER_QUOTA_PERCENT
from state_machine.state.state import State

# The largest write to a caller's connection. Over TLS, asyncio encrypts a write of any size at once, keeps several
# copies of it, and reports an empty buffer. So no budget would notice a large write that the caller never reads.
SLICE_BYTES: Final = 64 << 10
CHANGES_SAVED_SECONDS: Final = 40  # who changed nothing for so long may make all these changes at once
_CALLERS_MAX: Final = 100_000
_FREE_ROWS_MAX: Final = 200  # in one request; they take no longer than the rest of it
ROWS_SAVED_SECONDS: Final = 10
_SMALL_SHARE: Final = 256  # an owner with less than 1/256 of a pool may use its reserve


def owner_of(state: State, user: str) -> str:
    """Return the name under which a user shares a node's pools with others.

    All access keys of one maker are one owner. The maker is a separate owner, and so can always revoke them.
    """
    maker = state.maker_of(user)
    return user if maker == user else f"{maker}/keys"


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
    """Limits the work of large requests, counted in rows that are listed or parsed."""

    def __init__(
        self,
        per_second: int,
        key_per_second: int,
        maker_of: Callable[[str], str],
        monotonic: Callable[[], float],
    ) -> None:
        self._of_users = RateLimit(
            "large requests by this caller", ROWS_SAVED_SECONDS * per_second, per_second, monotonic
        )
        self._of_keys = KeyRate(
            "large requests", ROWS_SAVED_SECONDS * key_per_second, key_per_second, maker_of, monotonic
        )

    def _limit(self, request: Request) -> RateLimit | KeyRate:
        return self._of_keys if request.is_of_key else self._of_users

    def take(self, request: Request, rows: int) -> None:
        """Charge for rows before they are read. Raises the `ProblemError` `overloaded`, which clients retry."""
        if rows > _FREE_ROWS_MAX:
            self._limit(request).take(request.caller, rows, kinds.OVERLOADED)

    def admit(self, request: Request) -> None:
        """Begin a request whose rows are known only after they are read. Raises as `take` while the caller owes any."""
        self._limit(request).take(request.caller, 0, kinds.OVERLOADED)

    def owe(self, request: Request, rows: int) -> float:
        """Charge for rows without rejecting the request. Return the seconds that it should wait before it reads more."""
        if rows <= _FREE_ROWS_MAX:
            return 0.0
        return self._limit(request).owe(request.caller, rows)


class Pool:
    """A resource of which callers hold parts for a while, such as request slots or buffer memory.

    The last quarter is a reserve for owners who hold little. So a few owners together cannot take everything.
    `what` completes "This node has too many ...".
    """

    def __init__(self, what: str, size: int, retry_after_seconds: float = 0.5) -> None:
        self.size = size
        self.used = 0
        self._what = what
        self._retry_after_seconds = retry_after_seconds
        self._held = Counter[str]()  # by owner, and by each name that has a quota

    @contextmanager
    def hold(self, owner: str, quotas: Mapping[str, int], amount: int = 1) -> Iterator[None]:
        """Hold an amount inside the `with` block. Raises the `ProblemError` `overloaded` if it is not available.

        The amount also counts against each of `quotas`, which maps a name (such as a key) to the most that it may hold.
        """
        may_use_reserve = self._held[owner] <= self.size // _SMALL_SHARE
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
