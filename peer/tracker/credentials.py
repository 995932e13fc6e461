"""Obtains and renews this peer's credentials: a token for each group, and its certificate.

`TrackerAgent` calls `renew_due` about once a second.

A token is renewed halfway through its lifetime, or after `TOKEN_AGE_MS_MAX` if that is sooner. Tokens are
saved in `SavedPermissions`, so transfers continue during a tracker outage until the tokens expire.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from cluster.api.certificates import CertificateError
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from peer.errors import is_rejection, is_unreachable_or_unknown, translate_tracker_error
from peer.home.identity import Identity
from peer.home.records import GroupKey
from peer.swarm.cluster_clock import ClusterClock
from peer.tracker.events import TrackerEvents
from peer.tracker.saved_permissions import SavedPermissions, SavedToken
from trimaran.errors import DeniedError
from trimaran.hints import command_line
from trimaran.tasks import TaskSet

log = logging.getLogger("trimaran.peer.trackers")

RENEW_SECONDS_MAX: Final = 2.0  # The deadline for a renewal that a caller should not wait long for.
# Tokens are renewed at this age at the latest, so that a long-lived token has almost its whole lifetime left
# when an outage begins.
TOKEN_AGE_MS_MAX: Final = 15 * 60_000

NOT_A_MEMBER: Final = "this user is no longer a member of the group"


@dataclass(eq=False)
class Credentials:
    """The credentials of one peer. Use only from the event loop."""

    _client: TrackerClient
    _identity: Identity
    _rights: SavedPermissions
    _clock: ClusterClock
    _events: TrackerEvents
    _tasks: TaskSet
    _certify_seconds: float  # The minimum interval between scheduled certificate requests.

    def __post_init__(self) -> None:
        # Groups whose token was issued in this run and needs no early renewal. Removing a group makes its
        # renewal due, while the old token stays in use.
        self._up_to_date: set[str] = set()
        # Each group's marker is dropped with its token, so that a renewal in flight can tell that it came too early.
        self._generations: dict[str, object] = {}
        self._expired: set[str] = set()  # Groups whose token expiry has been reported to `events`.
        self._renewing: set[str] = set()  # Groups with a renewal in flight.
        self._has_certify_failed = False
        self._certify_at = 0.0  # The earliest time of the next certificate request, on the monotonic clock.
        self.login_error: TrackerError | None = None  # Set once the login has ended.

    def handle_login_error(self, error: TrackerError) -> bool:
        """Return whether `error` means that the login is no longer valid. If so, stop renewing and serving.

        Without a login, the peer receives no revocations and cannot tell who still has access, so the saved
        permissions are cleared.
        """
        if error.code != "unauthenticated":
            return False
        if self.login_error is None:
            self.login_error = error
            log.warning("the login has ended; log in again to continue sharing")
            self._rights.invalidate()
            self._events.login_ended()
            self._tasks.start(self._save_login_rejection())
        return True

    async def _save_login_rejection(self) -> None:
        """Persist the rejection, so that `status` can report it without contacting a tracker."""
        await self._rights.setting.save()
        if (sign_in := self._identity.sign_in) is not None:
            try:
                await asyncio.to_thread(self._identity.note_rejection, sign_in)
            except OSError as error:
                log.warning("the end of the login could not be saved: %s", error)

    def renew_before(self, expiry_ms: int) -> None:
        """Renew the tokens now if a retired signing key expires before their next regular renewal.

        `expiry_ms` is the Unix time at which that key expires. Only a CA rotation leaves so little time.
        """
        if expiry_ms - self._clock.now_ms() <= TOKEN_AGE_MS_MAX:
            self.renew_all_tokens()

    def token(self, group: str) -> str | None:
        """Return the group's token, or None if it is missing or expired."""
        saved = self._rights.tokens.get(group)
        return saved.token if saved is not None and saved.expires_at_ms > self._clock.now_ms() else None

    def any_token(self) -> str | None:
        """Return the valid token of any group, or None."""
        return next(filter(None, map(self.token, self._rights.tokens)), None)

    def has_fresh_token(self, group: str) -> bool:
        """Return whether the group's token is valid, and younger than twice `TOKEN_AGE_MS_MAX`.

        Renewals then still succeed, so the user was recently a member. Public links require this, whereas
        transfers between peers need only a valid `token`.
        """
        return (
            self.token(group) is not None
            and self._clock.now_ms() < self._rights.tokens[group].issued_at_ms + 2 * TOKEN_AGE_MS_MAX
        )

    def group_id(self, group: str) -> int | None:
        """Return the group id from the latest token for this group name, or None without a token."""
        saved = self._rights.tokens.get(group)
        return saved.group_id if saved is not None else None

    def require_group(self, group: str) -> GroupKey:
        """Return the key of the group that has this name, for use after `ensure_token`.

        Raises `TrimaranError` if access has been lost since.
        """
        group_id = self.group_id(group)
        if group_id is None and self.login_error is not None:
            raise translate_tracker_error(self.login_error)
        if group_id is None:
            raise DeniedError(
                f"You are no longer a member of {group}.",
                code="denied",
                hint=f"See your groups: {command_line('group list')}",
            )
        return GroupKey(group, group_id)

    def is_former_group(self, group: str, group_id: int) -> bool:
        """Return whether `group_id` is known to be a former group whose name has been reused."""
        return self.group_id(group) not in (None, group_id)

    async def ensure_token(self, group: str, *, fail_fast: bool = False) -> None:
        """Renew the group's token if it is missing, expired or due. Raises `TrackerError`.

        An outage is no error while the token is still valid. With `fail_fast`, the request has a short deadline
        even if there is no token to fall back on.
        """
        has_token = self.token(group) is not None
        if has_token and not self._is_renewal_due(group):
            return
        client = self._client.with_timeout(RENEW_SECONDS_MAX) if has_token or fail_fast else self._client
        try:
            await self._renew_token(group, client)
        except TrackerError as error:
            if is_rejection(error) or not has_token:
                raise

    def _is_renewal_due(self, group: str) -> bool:
        saved = self._rights.tokens.get(group)
        if saved is None or group not in self._up_to_date:
            # A token from an earlier run may be stale: other peers reject it if the user has since left and
            # rejoined the group.
            return True
        due_at_ms = min(
            (saved.issued_at_ms + saved.expires_at_ms) // 2, saved.issued_at_ms + TOKEN_AGE_MS_MAX
        )
        # A token dated in the future is also due. The local clock was ahead and has since been corrected.
        return not saved.issued_at_ms <= self._clock.now_ms() <= due_at_ms

    async def _renew_token(self, group: str, client: TrackerClient) -> None:
        generation = self._generations.setdefault(group, object())
        response = await client.issue_token(group, self._identity.peer_id)
        self._clock.update_skew(response.issued_at_ms)
        # Measure the lifetime on this peer's clock, so that a tracker whose clock is ahead cannot extend it.
        lifetime_ms = response.expires_at_ms - response.issued_at_ms
        now_ms = self._clock.now_ms()
        self._rights.put_token(
            group,
            SavedToken(
                response.token, now_ms, min(response.expires_at_ms, now_ms + lifetime_ms), response.group_id
            ),
        )
        if self._generations.get(group) is generation:
            self._up_to_date.add(group)
        else:  # The token may have been revoked on its way here.
            self._up_to_date.discard(group)
        self._expired.discard(group)
        self._events.token_renewed(group)

    async def _try_to_renew_token(self, group: str) -> None:
        try:
            await self._renew_token(group, self._client)
        except TrackerError as error:
            if error.code == "denied":
                self._events.group_lost(group, NOT_A_MEMBER)
            else:
                self.handle_login_error(error)
        finally:
            self._renewing.discard(group)

    def replace_token(self, group: str) -> None:
        """Request a new token immediately, because the current one was revoked or the token lifetime changed."""
        self._up_to_date.discard(group)
        self._generations.pop(group, None)
        self.renew_due([group])

    def renew_all_tokens(self) -> None:
        """Mark all tokens for renewal. If the cluster was restored, other peers reject the old tokens."""
        self._up_to_date.clear()
        self._generations.clear()

    def renew_after_clock_jump(self) -> None:
        """Mark all tokens for renewal, and let a certificate that is due be requested without the usual pause."""
        self.renew_all_tokens()
        self._certify_at = 0.0

    def forget_group(self, group: str) -> None:
        self._rights.remove_token(group)
        self._rights.set_removals(group, [])
        self._generations.pop(group, None)

    async def certify(self) -> None:
        """Request a new certificate, and save it. Raises `TrackerError`, `OSError` and `CertificateError`."""
        response = await self._client.put_peer(self._identity.peer_id, self._identity.certificate_request())
        await self._identity.set_certificate(response.certificate_pem)

    async def try_to_certify(self) -> None:
        """Call `certify`, and log a failure instead of raising it. `renew_due` retries later."""
        self._has_certify_failed = False
        try:
            await self.certify()
        except TrackerError as error:
            log.debug("no certificate yet: %s", error.message)
            # A laptop often starts without a quorum, and other peers reject a certificate from a former CA.
            self._has_certify_failed = is_unreachable_or_unknown(error)
        except (OSError, CertificateError) as error:
            log.warning("the new certificate cannot be used: %s", error)

    def renew_due(self, groups: Iterable[str]) -> None:
        """Start background renewals of the credentials that are due, and report expired tokens to `events`."""
        for group in groups:
            has_token = self.token(group) is not None
            if not has_token and group not in self._expired:
                self._expired.add(group)
                self._events.token_expired(group)
            elif has_token and group in self._expired:  # The clock was ahead, and has been corrected.
                self._expired.discard(group)
                self._events.token_renewed(group)
            if self.login_error is None and group not in self._renewing and self._is_renewal_due(group):
                self._renewing.add(group)
                self._tasks.start(self._try_to_renew_token(group))
        now = time.monotonic()
        is_due = self._has_certify_failed or self._identity.renewal_in_seconds() <= 0
        if self.login_error is None and now >= self._certify_at and is_due:
            self._certify_at = now + self._certify_seconds
            self._tasks.start(self.try_to_certify())

    def seconds_to_next_expiry(self) -> float:
        """Return the time until the next token expires, or infinity if no token is valid.

        Other peers stop sending pieces at that moment, so downloads must be notified promptly.
        """
        now_ms = self._clock.now_ms()
        expiries = [
            token.expires_at_ms for token in self._rights.tokens.values() if token.expires_at_ms > now_ms
        ]
        return (min(expiries) - now_ms + 1) / 1000 if expiries else float("inf")
