"""The credentials of this peer: a token for each of its groups, its certificate, and the session of its user.

Downloads and swarm connections show the tokens to other peers, to prove that this peer may have a group's pieces. All credentials
are renewed after half of their life, long tokens sooner: `agent.py` calls `renew_due` about once a second.
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Final

from cluster.api.certificates import CertificateError
from cluster.api.computer import computer_name
from cluster.client.errors import TrackerError
from peer.errors import is_refusal, translate_tracker_error
from peer.home.identity import Identity
from peer.settings import Timings
from peer.swarm.cluster_clock import ClusterClock
from peer.tracker.events import TrackerEvents
from peer.tracker.saved_rights import SavedRights, SavedToken
from peer.tracker.trackers import Trackers
from trimaran.errors import DeniedError
from trimaran.hints import command_line

log = logging.getLogger("trimaran.peer.trackers")

RENEW_SECONDS_MAX: Final = 2.0  # how long a caller waits for a new token while the old one is still valid
# A token is renewed at this age at the latest, so that it has nearly all of its time left when the trackers go away.
TOKEN_AGE_MS_MAX: Final = 15 * 60_000

NOT_A_MEMBER: Final = "this user is no longer a member of the group"


class Credentials:
    """`run_in_background` starts a task that is cancelled when the peer stops. For the event loop only."""

    def __init__(
        self,
        client: Trackers,
        identity: Identity,
        rights: SavedRights,
        clock: ClusterClock,
        events: TrackerEvents,
        run_in_background: Callable[[Coroutine[Any, Any, None]], object],
        timings: Timings,
    ) -> None:
        self._client = client
        self._identity = identity
        self._rights = rights
        self._clock = clock
        self._events = events
        self._run_in_background = run_in_background
        self._device_name = computer_name()
        self._issued: set[str] = set()  # groups whose token was issued since the start
        self._expired: set[str] = set()  # groups whose expiry was reported to `events`
        self._renewing: set[str] = set()  # groups whose token is being renewed
        self._certify_at = 0.0  # the earliest time for the next request for a certificate
        self._certify_seconds = timings.certify_seconds
        self._is_session_due = False
        self.session_error: TrackerError | None = None  # set when the trackers have ended the session

    # --- session --------------------------------------------------------------------------------

    def ended_session(self, error: TrackerError) -> bool:
        """Return whether an error means that the session has ended. If so, send no more requests, and serve nobody.

        Without a session this peer hears of no revocation, so it cannot tell who still has a right.
        """
        if error.code != "unauthenticated":
            return False
        if self.session_error is None:
            self.session_error = error
            log.warning("the session has ended; sign in again to go on sharing")
            self._rights.end()
            self._events.session_ended()
            self._run_in_background(self._note_refusal())
        return True

    async def _note_refusal(self) -> None:
        """Let `status` know of the refusal, also when no tracker answers."""
        await self._rights.setting.save()
        if (sign_in := self._identity.sign_in) is not None:
            try:
                await asyncio.to_thread(self._identity.note_refusal, sign_in)
            except OSError as error:
                log.warning("the end of the session could not be saved: %s", error)

    def renew_session_soon(self) -> None:
        """A signing key was retired, perhaps because its node was removed. A session that it signed would end with it."""
        self._is_session_due = True
        self._certify_at = time.monotonic() + random.uniform(0, self._certify_seconds)  # noqa: S311 - not all peers at once

    # --- tokens ---------------------------------------------------------------------------------

    def token(self, group: str) -> str | None:
        """Return the token for a group; None if there is no valid one."""
        saved = self._rights.tokens.get(group)
        return saved.token if saved is not None and saved.expires_at_ms > self._clock.now_ms() else None

    def has_fresh_token(self, group: str) -> bool:
        """Whether a tracker has confirmed the membership in the last half hour, however long the token lasts."""
        return (
            self.token(group) is not None
            and self._clock.now_ms() < self._rights.tokens[group].issued_at_ms + 2 * TOKEN_AGE_MS_MAX
        )

    def group_id(self, group: str) -> int | None:
        """Return the id of the group that has this name, by the latest token; None without a token."""
        saved = self._rights.tokens.get(group)
        return saved.group_id if saved is not None else None

    def require_group_id(self, group: str) -> int:
        """Like `group_id`, after `ensure_token`. Raises TrimaranError if the group or the session was lost since."""
        group_id = self.group_id(group)
        if group_id is None and self.session_error is not None:
            raise translate_tracker_error(self.session_error)
        if group_id is None:
            raise DeniedError(
                f"You are no longer a member of {group}.",
                code="denied",
                hint=f"See your groups: {command_line('group list')}",
            )
        return group_id

    def is_earlier_group(self, group: str, group_id: int) -> bool:
        """Whether the name is known to belong to a group with another id now."""
        return self.group_id(group) not in (None, group_id)

    async def ensure_token(self, group: str, *, hurries: bool = False) -> str:
        """Return a valid token, from the home or from a tracker. Raises TrackerError."""
        token = self.token(group)
        if token is None:
            return await self._renew_token(
                group, self._client.within(RENEW_SECONDS_MAX) if hurries else self._client
            )
        if self._is_renewal_due(group):
            try:
                return await self._renew_token(group, self._client.within(RENEW_SECONDS_MAX))
            except TrackerError as error:
                if is_refusal(error):
                    raise
        return token

    def _is_renewal_due(self, group: str) -> bool:
        saved = self._rights.tokens.get(group)
        if saved is None or group not in self._issued:
            # The token is from an earlier start of the peer. If this user has left the group and joined it again since,
            # other peers refuse it.
            return True
        due_at_ms = min(
            (saved.issued_at_ms + saved.expires_at_ms) // 2, saved.issued_at_ms + TOKEN_AGE_MS_MAX
        )
        # Also due if it was issued in the future: then this machine's clock was ahead, and has been corrected.
        return not saved.issued_at_ms <= self._clock.now_ms() <= due_at_ms

    async def _renew_token(self, group: str, client: Trackers) -> str:
        answer = await client.issue_token(group, self._identity.peer_id)
        self._clock.compare(answer.issued_at_ms)
        # Measured by this peer's clock, so that a tracker's clock that is ahead does not prolong the token.
        life_ms = answer.expires_at_ms - answer.issued_at_ms
        now_ms = self._clock.now_ms()
        self._rights.put_token(
            group,
            SavedToken(answer.token, now_ms, min(answer.expires_at_ms, now_ms + life_ms), answer.group_id),
        )
        self._issued.add(group)
        self._expired.discard(group)
        self._events.token_renewed(group)
        return answer.token

    async def _try_to_renew_token(self, group: str) -> None:
        try:
            await self._renew_token(group, self._client)
        except TrackerError as error:
            if error.code == "denied":
                self._events.group_lost(group, NOT_A_MEMBER)
            else:
                self.ended_session(error)
        finally:
            self._renewing.discard(group)

    def replace_token(self, group: str) -> None:
        """Get a new token at once, because the present one is void or has another life."""
        self._issued.discard(group)
        self.renew_due([group])

    def renew_all_tokens(self) -> None:
        """Renew the tokens soon: the cluster may have begun anew, and then other peers refuse the old ones."""
        self._issued.clear()

    def forget_group(self, group: str) -> None:
        self._rights.remove_token(group)

    # --- certificate ----------------------------------------------------------------------------

    async def certify(self) -> None:
        """Register this peer with the trackers. Save the certificate and the longer session that they return. Raises
        TrackerError, and OSError or CertificateError if the certificate cannot be saved or used."""
        sign_in = self._identity.sign_in
        request = self._identity.certificate_request()
        answer = await self._client.put_peer(self._identity.peer_id, request, self._device_name)
        await self._identity.set_certificate(answer.certificate_pem)
        self._is_session_due = False
        if not answer.session:
            return  # File links have no sessions.
        if await asyncio.to_thread(
            self._identity.renew_session, sign_in, answer.session, answer.session_expires_at
        ):
            self._client.replace_session(answer.session)

    async def try_to_certify(self) -> None:
        """Call `certify`, but only log a failure. `renew_due` tries again later."""
        try:
            await self.certify()
        except TrackerError as error:
            log.info("no certificate yet: %s", error.message)
        except (OSError, CertificateError) as error:
            log.warning("the new certificate cannot be used: %s", error)

    # --- renewal --------------------------------------------------------------------------------

    def renew_due(self, groups: Iterable[str]) -> None:
        """Renew the credentials that are due, in the background. Also report expired tokens to `events`."""
        for group in groups:
            if self.token(group) is None and group not in self._expired:
                self._expired.add(group)
                self._events.token_expired(group)
            if self.session_error is None and group not in self._renewing and self._is_renewal_due(group):
                self._renewing.add(group)
                self._run_in_background(self._try_to_renew_token(group))
        now = time.monotonic()
        if (
            self.session_error is None
            and now >= self._certify_at
            and (self._is_session_due or self._identity.renewal_in_seconds() <= 0)
        ):
            self._certify_at = now + self._certify_seconds
            self._run_in_background(self.try_to_certify())

    def seconds_to_next_expiry(self) -> float:
        """Return the time until the next token expires; infinity without tokens.

        At that moment other peers stop sending pieces, so the downloads must learn at once that the token has expired.
        """
        now_ms = self._clock.now_ms()
        expiries = [
            token.expires_at_ms for token in self._rights.tokens.values() if token.expires_at_ms > now_ms
        ]
        return (min(expiries) - now_ms + 1) / 1000 if expiries else float("inf")
