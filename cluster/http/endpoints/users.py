"""HTTP handlers for user accounts: registration, sign-in, sign-out and password changes.

Other handlers use this module's helpers to sign sessions and to check passwords.

The terms are:

- A *session* is a signed bearer credential for the trackers. It is not stored. It carries the user's *session
  epoch*, a counter that a password change increments to revoke all sessions.
- The *session floor* is a time per user. Sessions that expire at or before it count as revoked.
- The *account password* works on any device. The user chose it, or the first device generated and stores it.
  A *device's own password* is random, comes with a device invite, and is revoked with that device.
- An *access key* lets servers use one group without an account, and gets sessions under a generated name.
- A *barrier* waits until this node has applied every committed write.
- `request.owner` is the name under which the caller's quotas are counted.

Use `session_expiry_ms` for a new session, and `last_session_expiry_ms` for how long to keep the revocation of
a session whose expiry is unknown. `cap_at_key_expiry` shortens a session or token of an access key.
"""

from __future__ import annotations

import secrets

from cluster.api import problems as kinds
from cluster.api import types as t
from cluster.api.invite_links import hash_secret
from cluster.api.tokens import SessionClaims
from cluster.http.handlers import handler
from cluster.service.auth.sessions import session_revoked_error
from cluster.service.problems import ProblemError
from cluster.service.request import Request
from cluster.service.service import Service
from state_machine import limits, queries
from state_machine.commands import (
    ChangePassword,
    RegisterUser,
    RevokeSession,
)
from state_machine.schema.timestamps import rfc3339
from state_machine.state.idempotency_cache import request_key
from state_machine.state.rows import device_session_id


@handler
async def register(service: Service, request: Request, args: t.Register) -> t.RegisterResponse:
    """Create an account. The rule checks the invite, if the cluster requires one."""
    # A node on a user's device must record its owner first, which closes registration.
    await service.claim_tracker()
    password_hash = await service.passwords.hash(
        args.password,
        owner=request.owner,
        user=args.user,
        request_id=request.request_id,
        is_registration=True,
    )
    command = RegisterUser(
        args.user,
        password_hash,
        service.wall_ms(),
        hash_secret(args.invite) if args.invite else "",
    )
    # The request hash is written to the Raft log, so it is computed from the hashes of the secrets.
    secret_fields = {"password": password_hash, "invite": command.invite_hash}
    request_hash = request.request_hash(secret_fields)
    outcome = await service.write(
        request,
        command,
        caller=registration_caller(args.user, command.invite_hash),
        request_hash=request_hash,
    )
    return t.RegisterResponse(user=args.user, revision=outcome.revision)


def registration_caller(user: str, secret_hash: str) -> str:
    """Return the caller name under which the idempotency cache stores a request that has no session.

    Anyone who can send requests under a caller name can push that caller's request ids out of the cache.
    Anyone can claim a user name, so the caller name also depends on the invite's secret. The leading "/"
    cannot occur in a user name.
    """
    return f"/{hash_secret(f'{secret_hash}/{user}')}"[: limits.USER_NAME_CHARS_MAX]


@handler
async def login(service: Service, request: Request, args: t.Login) -> t.SessionResponse:
    """Check the password and sign a new session.

    Nothing is written, because the state records only revocations.
    """
    await service.barrier()
    state = service.state
    # Read the epoch together with the hash. If the password changes during the check below, the new session
    # has the old epoch, and is therefore revoked.
    password_hash, epoch = queries.password_hash(state, args.user), queries.session_epoch(state, args.user)
    session_id, fast_hash = secrets.token_urlsafe(18), hash_secret(args.password)
    # A device's own password is random, so a fast hash is enough. Other passwords need the argon2 check.
    if peer_id := queries.peer_with_password(state, args.user, fast_hash):
        # The session id names the peer, which restricts the session to that device.
        session_id = device_session_id(peer_id, fast_hash, session_id)
        is_correct = True
    else:
        is_correct = await check_password(service, request, args.user, args.password, password_hash)
    if not is_correct or epoch is None:  # An unknown user has no epoch.
        raise ProblemError(kinds.BAD_CREDENTIALS, "The user or the password is wrong.")
    if queries.is_disabled(state, args.user):
        raise ProblemError(
            kinds.DENIED, "An operator has disabled this account.", hint="Ask an operator of the cluster."
        )
    return signed_session(service, args.user, session_id, epoch)


def signed_session(service: Service, user: str, session_id: str, epoch: int) -> t.SessionResponse:
    """Sign a session that is valid for `session_seconds`.

    Raises `ProblemError` if this node cannot sign now.
    """
    require_signing(service)
    claims = SessionClaims(
        user=user,
        session_id=session_id,
        epoch=epoch,
        issued_at_ms=service.wall_ms(),
        expires_at_ms=cap_at_key_expiry(service, user, session_expiry_ms(service, user)),
    )
    return t.SessionResponse(
        user=user,
        session=service.keys.sign_session(claims),
        expires_at=rfc3339(claims.expires_at_ms),
    )


def cap_at_key_expiry(service: Service, user: str, expires_ms: int) -> int:
    """Cap the expiry of a session or token at the expiry of the access key, if `user` is one."""
    key = service.state.access_key(user)
    return min(expires_ms, key.expires_ms) if key else expires_ms


def session_expiry_ms(service: Service, user: str) -> int:
    """Return the expiry for a session that is issued now, in Unix epoch ms."""
    # A session must expire after the user's session floor, which can be far in the future after a clock
    # error. Session times have a resolution of whole seconds.
    above_floor_ms = queries.session_floor_ms(service.state, user) + 1000
    return max(service.wall_ms() + round(service.settings.session_seconds * 1000), above_floor_ms)


def last_session_expiry_ms(service: Service, user: str) -> int:
    """Return a time by which all existing sessions of the user will have expired.

    This holds even if this node's clock is behind: no key signs for longer than `signing_key_seconds`, so the
    age of the newest key bounds when the sessions were issued.
    """
    signing_keys = service.state.signing_keys
    newest_key_added_ms = max((key.added_ms for key in signing_keys.values()), default=0)
    # That key's last session is issued at the end of its signing period, and then lasts a full lifetime.
    seconds = service.settings.signing_key_seconds + service.settings.session_seconds
    return max(session_expiry_ms(service, user), newest_key_added_ms + round(seconds * 1000))


async def check_password(
    service: Service, request: Request, user: str, password: str, password_hash: str | None
) -> bool:
    """Check a password, counting the attempt for the user and the caller's address. Raises `ProblemError`.

    `password_hash` is None for an unknown user. The check then takes the usual time, and returns False.
    """
    # `begin` counts the attempt as failed in advance, and `cancel` or `succeed` takes that back.
    service.attempts.begin(user, request.network, exists=password_hash is not None)
    try:
        is_correct = await service.passwords.verify(password, password_hash, owner=request.owner)
    except ProblemError:  # The hashing queue is full, so the password was not checked.
        service.attempts.cancel(user, request.network)
        raise
    if is_correct:
        service.attempts.succeed(user, request.network)
    return is_correct


def require_signing(service: Service) -> None:
    """Raise `ProblemError` unless other nodes would accept what this node signs now."""
    # Check again, because a node that has just started may have learned its clock skew while the request
    # waited.
    service.require_correct_clock()
    if not service.keys.ready:
        raise ProblemError(
            kinds.UNAVAILABLE,
            "This node has just started, and the cluster does not know its signing key yet.",
            retry_after_seconds=0.5,
        )


@handler
async def logout(service: Service, request: Request, _: t.Logout) -> t.Done:
    """Revoke the caller's session, even if it appears to be expired.

    Does nothing if it is already revoked.
    """
    # A lagging node would mistake a session that was signed after a password change for a revoked session.
    await service.barrier()
    if not service.sessions.is_valid(request.session):  # Checks only for a revocation, not the expiry.
        return t.Done()
    session = request.session
    # The peer may have renewed the session. Keep the revocation until the last session with this id has expired.
    expires_at_ms = max(session.expires_at_ms, last_session_expiry_ms(service, session.user))
    command = RevokeSession(session.user, session.session_id, expires_at_ms, service.token_expiry_ms())
    # The route has no parameters, so only the session id distinguishes the sign-outs of two sessions.
    request_hash = request.request_hash({"session_id": session.session_id})
    outcome = await service.write_without_session_check(request, command, request_hash)
    return t.Done(revision=outcome.revision)


@handler
async def whoami(service: Service, request: Request, _: t.Whoami) -> t.WhoamiResponse:
    return t.WhoamiResponse(user=request.user)


@handler
async def change_password(service: Service, request: Request, args: t.ChangePassword) -> t.Done:
    """Change the password, and revoke all sessions of the user.

    A retry therefore arrives with a revoked session and the old password, and skips both checks. That is safe
    because the state machine never executes a request id twice: it replays the cached result, or rejects the
    id if the request differs or the result has been evicted since.
    """
    await service.barrier()
    state = service.state
    is_retry = state.requests.find(request_key(request.user, request.request_id)) is not None
    if not is_retry:
        if not service.sessions.is_valid(request.session):
            raise session_revoked_error(request.user)
        if not await _may_change_password(service, request, args.password):
            raise ProblemError(
                kinds.BAD_CREDENTIALS,
                "The current password is wrong.",
                field="password",
                hint="Nothing was changed. Try again with the password that you sign in with.",
            )
    new_hash = await service.passwords.hash(
        args.new_password, owner=request.owner, user=request.user, request_id=request.request_id
    )
    command = ChangePassword(
        request.user,
        new_hash,
        service.wall_ms(),
        session_epoch=request.session.epoch,  # Makes the change conditional on the epoch being unchanged.
        token_expiry_ms=service.token_expiry_ms(),
    )
    # The request hash is written to the Raft log, so it must not cover a plain password.
    request_hash = request.request_hash({"password": "", "new_password": new_hash})
    outcome = await service.write_without_session_check(request, command, request_hash)
    return t.Done(revision=outcome.revision)


async def _may_change_password(service: Service, request: Request, password: str) -> bool:
    """Return whether `password` authorizes a password change.

    A device's own password cannot replace a password that the user chose, because the user needs the chosen
    password to recover from a stolen device.
    """
    state, user = service.state, request.user
    if queries.peer_with_password(state, user, hash_secret(password)):
        return not queries.has_chosen_password(state, user)
    return await check_password(service, request, user, password, queries.password_hash(state, user))
