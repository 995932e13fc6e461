"""Password hashing, and the throttling of failed logins."""

from __future__ import annotations

import asyncio
import hashlib
import secrets
import unicodedata
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Final

from argon2 import PasswordHasher, Type
from argon2.exceptions import Argon2Error, InvalidHashError

from cluster.api import problems as kinds
from cluster.service.problems import ProblemError
from cluster.service.rate_limits import Pool
from cluster.service.settings import ServiceSettings

_WINDOWS_MAX: Final = 100_000
# An account with fewer failures than this may still log in from a throttled address.
_FEW_FAILURES: Final = 3


class Passwords:
    """Hashes and verifies passwords with argon2id, in a small thread pool with a bounded queue."""

    def __init__(self, settings: ServiceSettings) -> None:
        self._hasher = PasswordHasher(
            time_cost=settings.hash_passes,
            memory_cost=settings.hash_memory_kib,
            parallelism=1,
            hash_len=32,
            type=Type.ID,
        )
        self._executor = ThreadPoolExecutor(settings.hash_threads, thread_name_prefix="argon2id")
        self._queue = Pool("waiting password checks", settings.hash_queue_max, retry_after_seconds=1.0)
        # Serializes registrations, so that they cannot crowd out logins.
        self._registration = asyncio.Lock()
        # Verified in place of an unknown user's hash, so that timing does not reveal which users exist.
        self._dummy_hash = self._hasher.hash(secrets.token_urlsafe(16))

    async def hash(
        self, password: str, *, owner: str, user: str, request_id: str, is_registration: bool = False
    ) -> str:
        """Return the hash of the password in NFC, as a PHC string. Raises `ProblemError` if the queue is full.

        The salt is derived from the request id, which has 74 random bits, so a retry produces the same hash
        on every node. Registrations may fill only half of the queue, and a login waits for at most one of
        them. The queue slot is charged to the quota owner `owner`.
        """
        salt = hashlib.sha256(f"trimaran password\0{request_id}\0{user}".encode("utf-8", "surrogatepass"))

        def work() -> str:
            return self._hasher.hash(unicodedata.normalize("NFC", password), salt=salt.digest()[:16])

        if is_registration:
            # All registrations also share one quota. Its name starts with "/", which no user name does.
            with self._queue.reserve(owner, {"/registrations": (self._queue.size + 1) // 2}):
                async with self._registration:
                    return await self._run(work)
        with self._queue.reserve(owner, {}):
            return await self._run(work)

    async def verify(self, password: str, password_hash: str | None, *, owner: str) -> bool:
        """Return whether the password matches the hash. Raises `ProblemError` if the queue is full.

        Pass None for an unknown user, or `NO_PASSWORD`. The check then takes the usual time and returns False.
        """
        exists = bool(password_hash)

        def work() -> bool:
            for spelling in _spellings(password):
                with suppress(Argon2Error, InvalidHashError):
                    return self._hasher.verify(password_hash or self._dummy_hash, spelling) and exists
            return False

        with self._queue.reserve(owner, {}):
            return await self._run(work)

    async def _run[R](self, work: Callable[[], R]) -> R:
        return await asyncio.get_running_loop().run_in_executor(self._executor, work)

    def close(self) -> None:
        self._executor.shutdown(wait=False, cancel_futures=True)


def _spellings(password: str) -> list[str]:
    """Return the forms in which a password may have been hashed.

    Hashes from before release 1.3 cover the text as it arrived, even with the byte order mark of a piped file.
    """
    composed, decomposed = (unicodedata.normalize(form, password) for form in ("NFC", "NFD"))
    return list(dict.fromkeys([composed, password, decomposed, f"\ufeff{password}"]))


class SignInThrottle:
    """Throttles password guessing with fixed-window counters, per account and address, and per address.

    A school or an office shares one address. When an address reaches its limit, existing accounts with few
    failures may therefore still log in from there, up to twice that limit.

    The counters are in memory and local to each node.
    """

    def __init__(self, settings: ServiceSettings, monotonic: Callable[[], float]) -> None:
        self._account_max = settings.attempts_per_account
        self._address_max = settings.attempts_per_address
        self._window_seconds = settings.attempts_seconds
        self._monotonic = monotonic
        # Maps (account, address) to (window start, failures). The account None holds the address's total.
        self._windows: OrderedDict[tuple[str | None, str], tuple[float, int]] = OrderedDict()

    def begin(self, account: str, address: str, *, exists: bool) -> None:
        """Count an attempt as failed in advance, so that concurrent attempts cannot exceed the limit.

        `exists` says whether the account exists. Call `succeed` or `cancel` to undo the count, and neither
        after a wrong password. Raises `ProblemError`, and counts nothing, if a limit is reached.
        """
        now = self._monotonic()
        address_max = self._address_max
        _, failures = self._windows.get((account, address), (now, 0))
        if exists and failures < _FEW_FAILURES:
            address_max *= 2
        limits = {(account, address): self._account_max, (None, address): address_max}
        # Check both limits before counting against either.
        for key, attempts_max in limits.items():
            started, count = self._windows.get(key, (now, 0))
            if count >= attempts_max and now < started + self._window_seconds:
                raise ProblemError(
                    kinds.RATE_LIMITED,
                    "Too many failed attempts; this attempt was not checked.",
                    retry_after_seconds=started + self._window_seconds - now,
                )
        for key in limits:  # Reinserting a window makes it the last to be evicted.
            started, count = self._windows.pop(key, (now, 0))
            if now >= started + self._window_seconds:
                started, count = now, 0
            self._windows[key] = (started, count + 1)
        while len(self._windows) > _WINDOWS_MAX:
            self._windows.popitem(last=False)

    def succeed(self, account: str, address: str) -> None:
        """Record a correct password, which clears the account's failures from this address."""
        self._windows.pop((account, address), None)
        self._uncount(None, address)

    def cancel(self, account: str, address: str) -> None:
        """Undo `begin` for an attempt whose password was never checked."""
        self._uncount(account, address)
        self._uncount(None, address)

    def _uncount(self, account: str | None, address: str) -> None:
        started, count = self._windows.get((account, address), (0.0, 0))
        if count > 1:
            self._windows[account, address] = (started, count - 1)
        else:
            self._windows.pop((account, address), None)
