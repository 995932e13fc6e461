"""User authentication: password hashing, throttling of failed sign-ins, and session validation.

A session is a signed bearer token that any node can verify, so the replicated state only has to record
revocations. The dispatcher validates the session of each request with `Sessions`. The sign-in handlers use
`Passwords` and `SignInThrottle`.

A session authenticates to the trackers only. It is revoked individually, with the password that opened it, or
by incrementing the user's *session epoch*, which it carries. An *access key* lets servers use one group
without an account, and has sessions too. A *quota owner* is the name under which a caller's load is counted.
"""

from __future__ import annotations

import asyncio
import hashlib
import secrets
from collections import OrderedDict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, TypeVar

from argon2 import PasswordHasher, Type
from argon2.exceptions import Argon2Error, InvalidHashError

from cluster.api import problems as kinds
from cluster.api.tokens import SessionClaims, TokenError, TokenFault, verify_session
from cluster.service.auth.signing_keys import KeyRing
from cluster.service.problems import ProblemError
from cluster.service.rate_limits import Pool
from cluster.service.settings import ServiceSettings
from state_machine import queries
from state_machine.machine import StateMachine
from state_machine.schema.names import is_key_user
from state_machine.state.rows import peer_of_session
from trimaran.hints import NEW_KEY, command_line

_R = TypeVar("_R")
_WINDOWS_MAX: Final = 100_000
# An account with fewer failures than this may still sign in from a throttled address.
_FEW_FAILURES: Final = 3


class MaybeStaleError(ProblemError):
    """The session failed validation, but possibly only because this node's state is stale.

    The caller should validate the session again after a read barrier.
    """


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
        # Serializes registrations, so that they cannot crowd out sign-ins.
        self._registration = asyncio.Lock()
        # Verified in place of an unknown user's hash, so that timing does not reveal which users exist.
        self._dummy_hash = self._hasher.hash(secrets.token_urlsafe(16))

    async def hash(
        self, password: str, *, owner: str, user: str, request_id: str, is_registration: bool = False
    ) -> str:
        """Return the password's hash as a PHC string. Raises `ProblemError` if the queue is full.

        The salt is derived from the request id, which has 74 random bits, so a retry produces the same hash
        on every node. Registrations may fill only half of the queue, and a sign-in waits for at most one of
        them. The queue slot is charged to the quota owner `owner`.
        """
        salt = hashlib.sha256(f"trimaran password\0{request_id}\0{user}".encode("utf-8", "surrogatepass"))

        def work() -> str:
            return self._hasher.hash(password, salt=salt.digest()[:16])

        if is_registration:
            # All registrations also share one quota. Its name starts with "/", which no user name does.
            with self._queue.reserve(owner, {"/registrations": (self._queue.size + 1) // 2}):
                async with self._registration:
                    return await self._run(work)
        with self._queue.reserve(owner, {}):
            return await self._run(work)

    async def verify(self, password: str, password_hash: str | None, *, owner: str) -> bool:
        """Return whether the password matches the hash. Raises `ProblemError` if the queue is full.

        Pass None for an unknown user. The check then takes the usual time and returns False.
        """
        exists = password_hash is not None

        def work() -> bool:
            try:
                return self._hasher.verify(password_hash or self._dummy_hash, password) and exists
            except (Argon2Error, InvalidHashError):
                return False

        with self._queue.reserve(owner, {}):
            return await self._run(work)

    async def _run(self, work: Callable[[], _R]) -> _R:
        return await asyncio.get_running_loop().run_in_executor(self._executor, work)

    def close(self) -> None:
        self._executor.shutdown(wait=False, cancel_futures=True)


class SignInThrottle:
    """Throttles password guessing with fixed-window counters, per account and address, and per address.

    A school or an office shares one address. When an address reaches its limit, existing accounts with few
    failures may therefore still sign in from there, up to twice that limit.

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


class Sessions:
    """Validates the session token in a request's Authorization header.

    Use `check` to authenticate a request. `read` omits the revocation check. For claims that were verified
    earlier, `is_active` checks both expiry and revocation again, and `is_valid` only revocation.
    """

    def __init__(
        self,
        machine: StateMachine,
        keys: KeyRing,
        settings: ServiceSettings,
        wall_ms: Callable[[], int],
    ) -> None:
        self._machine = machine
        self._keys = keys
        self._wall_ms = wall_ms
        self._skew_ms = round(settings.skew_seconds * 1000)

    def check(self, authorization: str | None) -> SessionClaims:
        """Return the claims of a session that is correctly signed, unexpired and not revoked.

        Raises `ProblemError`, or its subclass `MaybeStaleError` if a newer state could accept the session.
        """
        claims = self.read(authorization)
        if not self.is_valid(claims):
            user = self._machine.state.users.get(claims.user)
            may_be_stale = (
                user is None  # The account may be new.
                or user.session_epoch < claims.epoch  # The session is from after a new password.
                or peer_of_session(claims.session_id)  # The session names a device, which may be new.
            )
            if may_be_stale:
                revoked = session_revoked_error(claims.user)
                raise MaybeStaleError(revoked.kind, revoked.detail, hint=revoked.hint)
            raise session_revoked_error(claims.user)
        return claims

    def read(self, authorization: str | None, *, check_times: bool = True) -> SessionClaims:
        """Return the claims of a session after checking its signature and expiry, but not its revocation.

        `check_times=False` also accepts an expired session. Raises `ProblemError`.
        """
        if authorization is None:
            raise _unauthenticated("The request has no session token.")
        scheme, _, token = authorization.partition(" ")
        if scheme.lower() != "bearer":
            raise _unauthenticated("The request has no bearer token.")
        try:
            return verify_session(
                token, self._keys, self._wall_ms(), skew_ms=self._skew_ms, check_times=check_times
            )
        except TokenError as error:
            detail = _DETAIL_BY_FAULT.get(error.fault, "The session is not valid.")
            if error.fault is TokenFault.KEY_UNKNOWN:
                raise MaybeStaleError(kinds.UNAUTHENTICATED, detail, field="kid") from None
            if error.fault is TokenFault.KEY_RETIRED:  # The field tells the device that it may log in again.
                hint = f"If this device uses an access key, ask an admin for a new one. Otherwise log in again: {command_line('login', 'USER')}"
                raise ProblemError(kinds.UNAUTHENTICATED, detail, field="kid", hint=hint) from None
            raise _unauthenticated(detail) from None

    def is_active(self, claims: SessionClaims) -> bool:
        """Return whether the session is neither expired nor revoked, and its signing key is still valid."""
        now_ms, key = self._wall_ms(), self._keys.get(claims.key_id)
        is_key_valid = key is not None and key.is_valid_at(now_ms)
        return is_key_valid and now_ms < claims.expires_at_ms and self.is_valid(claims)

    def is_valid(self, claims: SessionClaims) -> bool:
        """Return whether the session is not revoked, for example by a sign-out. Ignores the expiry."""
        return queries.is_session_valid(
            self._machine.state, claims.user, claims.session_id, claims.epoch, claims.expires_at_ms
        )


_DETAIL_BY_FAULT: Final[dict[Any, str]] = {
    TokenFault.EXPIRED: "The session has expired.",
    TokenFault.KEY_RETIRED: "The session was signed with a key that is no longer in use.",
    TokenFault.KEY_UNKNOWN: "The session was signed with a key that this node does not know.",
    TokenFault.NOT_YET: "The session was issued in the future; the clocks of the nodes differ too much.",
}


_REVOKED_DETAIL: Final = "The session was revoked by a sign-out, a password change or an operator."


def session_revoked_error(user: str) -> ProblemError:
    """Return the error for a revoked session of a user or an access key."""
    return key_inactive_error() if is_key_user(user) else _unauthenticated(_REVOKED_DETAIL)


def key_inactive_error() -> ProblemError:
    """Return the error for an access key that is unknown, revoked or expired."""
    return ProblemError(
        kinds.UNAUTHENTICATED,
        "This access key was revoked or has expired.",
        hint=NEW_KEY,
    )


def _unauthenticated(detail: str) -> ProblemError:
    return ProblemError(kinds.UNAUTHENTICATED, detail)
