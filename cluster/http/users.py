"""Handlers for users: registration, sign-in, sessions and passwords."""

from __future__ import annotations

import secrets

from cluster.api import problems as kinds
from cluster.api import types as t
from cluster.api.invite_links import hash_of
from cluster.api.tokens import SessionClaims
from cluster.http.handlers import handler
from cluster.service.problems import ProblemError
from cluster.service.request import Request
from cluster.service.service import Service
from cluster.service.sessions import session_ended
from state_machine import limits, queries
from state_machine.commands import (
    ChangePassword,
    RegisterUser,
    RevokeSession,
)
from state_machine.state.answered_requests import request_key
from state_machine.state.rows import computer_session_id
from state_machine.timestamps import rfc3339


@handler
async def register(service: Service, request: Request, args: t.Register) -> t.RegisterAnswer:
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
        hash_of(args.invite) if args.invite else "",
    )
    # The hash of the request enters the log, so it must be made from hashes of the secrets.
    secret_fields = {"password": password_hash, "invite": command.invite_hash}
    request_hash = request.request_hash(secret_fields)
    outcome = await service.write(
        request,
        command,
        caller=registration_caller(args.user, command.invite_hash),
        request_hash=request_hash,
    )
    return t.RegisterAnswer(user=args.user, revision=outcome.revision)


def registration_caller(user: str, secret_hash: str) -> str:
    """Return the caller under which the state remembers the id of a request that has no session.

    Whoever can send requests as a caller can make its request ids too old (`state_machine/state/answered_requests.py`).
    Anyone can claim a user's name, so the caller also depends on the invite's secret. No user name contains a "/".
    """
    return f"/{hash_of(f'{secret_hash}/{user}')}"[: limits.USER_NAME_CHARS_MAX]


@handler
async def login(service: Service, request: Request, args: t.Login) -> t.SessionAnswer:
    """Sign a new session. The replicated state does not change: it only records revoked sessions."""
    await service.barrier()
    state = service.machine.state
    password_hash, epoch = queries.password_hash(state, args.user), queries.session_epoch(state, args.user)
    session_id, fast_hash = secrets.token_urlsafe(18), hash_of(args.password)
    if peer_id := queries.peer_with_password(state, args.user, fast_hash):
        session_id = computer_session_id(peer_id, fast_hash, session_id)
    is_right = peer_id or await check_password(service, request, args.user, args.password, password_hash)
    if not is_right or epoch is None:
        raise ProblemError(kinds.BAD_CREDENTIALS, "The user or the password is wrong.")
    if queries.is_disabled(state, args.user):
        raise ProblemError(
            kinds.DENIED, "An operator has disabled this account.", hint="Ask an operator of the cluster."
        )
    return signed_session(service, args.user, session_id, epoch)


def signed_session(service: Service, user: str, session_id: str, epoch: int) -> t.SessionAnswer:
    """Return a session that this node has signed, valid for `session_seconds` from now."""
    require_signing(service)
    claims = SessionClaims(
        user=user,
        session_id=session_id,
        epoch=epoch,
        issued_at_ms=service.wall_ms(),
        expires_at_ms=within_key(service, user, session_expiry_ms(service, user)),
    )
    return t.SessionAnswer(
        user=user,
        session=service.keys.sign_session(claims),
        expires_at=rfc3339(claims.expires_at_ms),
    )


def within_key(service: Service, user: str, expires_ms: int) -> int:
    """Return the expiry for a session or token. Those of an access key end with it."""
    key = service.machine.state.key_of(user)
    return min(expires_ms, key.expires_ms) if key else expires_ms


def session_expiry_ms(service: Service, user: str) -> int:
    """Return the time at which a session expires that is issued now."""
    # After a wrong clock the floor can be far ahead. Sessions count in whole seconds.
    above_floor_ms = queries.session_floor_ms(service.machine.state, user) + 1000
    return max(service.wall_ms() + round(service.settings.session_seconds * 1000), above_floor_ms)


def last_session_expiry_ms(service: Service, user: str) -> int:
    """Return when all present sessions of the user have expired, even if this node's clock is behind now.

    No key signs for longer than `signing_key_seconds`, so the newest key limits when they were issued.
    """
    newest_ms = max((key.added_ms for _, key in service.machine.state.signing_keys.items()), default=0)
    seconds = service.settings.signing_key_seconds + service.settings.session_seconds
    return max(session_expiry_ms(service, user), newest_ms + round(seconds * 1000))


async def check_password(
    service: Service, request: Request, user: str, password: str, password_hash: str | None
) -> bool:
    """Check a password, counting the attempt for the user and the caller's address. Raises `ProblemError`."""
    service.attempts.begin(user, request.network, exists=password_hash is not None)
    try:
        is_correct = await service.passwords.verify(password, password_hash, owner=request.owner)
    except ProblemError:  # too many passwords are waiting, and this one was not checked
        service.attempts.cancel(user, request.network)
        raise
    if is_correct:
        service.attempts.succeed(user, request.network)
    return is_correct


def require_signing(service: Service) -> None:
    """Raise `ProblemError` unless other nodes would accept what this node signs now."""
    service.require_right_clock()  # again: a node that has just started hears the other clocks while the request waits
    if not service.keys.ready:
        raise ProblemError(
            kinds.UNAVAILABLE,
            "This node has just started, and the cluster does not know its signing key yet.",
            retry_after_seconds=0.5,
        )


@handler
async def logout(service: Service, request: Request, _: t.Logout) -> t.Done:
    """End the session, even if it seems expired. Does nothing when it has ended already."""
    # A node that is behind would take a session for ended that was signed after a change of password.
    await service.barrier()
    if not service.sessions.is_valid(request.session):
        return t.Done()
    session = request.session
    # The peer may have renewed the session. Keep the revocation until the last session with this id has expired.
    expires_at_ms = max(session.expires_at_ms, session_expiry_ms(service, session.user))
    command = RevokeSession(session.user, session.session_id, expires_at_ms, service.token_expiry_ms())
    # The route has no parameters, so only the session id distinguishes this request from that for another session.
    request_hash = request.request_hash({"session_id": session.session_id})
    outcome = await service.write_without_session_check(request, command, request_hash)
    return t.Done(revision=outcome.revision)


@handler
async def whoami(service: Service, request: Request, _: t.Whoami) -> t.WhoAnswer:
    return t.WhoAnswer(user=request.user)


@handler
async def change_password(service: Service, request: Request, args: t.ChangePassword) -> t.Done:
    """Change the password, which ends all sessions of the user.

    A repeated request therefore arrives with an ended session and with the former password. It is passed to the state
    machine without these checks, and gets the first answer.
    """
    await service.barrier()
    state = service.machine.state
    is_repeated = state.requests.find(request_key(request.user, request.request_id)) is not None
    if not is_repeated:
        if not service.sessions.is_valid(request.session):
            raise session_ended(request.user)
        if not await _may_change_password(service, request, args.password):
            raise ProblemError(
                kinds.BAD_CREDENTIALS,
                "The present password is wrong.",
                field="password",
                hint="Nothing was changed. Try again with the password that you sign in with.",
            )
    new_hash = await service.passwords.hash(
        args.new_password, owner=request.owner, user=request.user, request_id=request.request_id
    )
    command = ChangePassword(
        request.user, new_hash, service.wall_ms(), request.session.epoch, service.token_expiry_ms()
    )
    request_hash = request.request_hash({"password": "", "new_password": new_hash})
    outcome = await service.write_without_session_check(request, command, request_hash)
    return t.Done(revision=outcome.revision)


async def _may_change_password(service: Service, request: Request, password: str) -> bool:
    """A computer's own password does not replace one that the user has chosen: that one is the remedy against a thief."""
    state, user = service.machine.state, request.user
    if queries.peer_with_password(state, user, hash_of(password)):
        return not queries.has_chosen_password(state, user)
    return await check_password(service, request, user, password, queries.password_hash(state, user))
