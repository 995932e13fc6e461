"""HTTP handlers for user accounts: registration, login, logout and password changes.

An account that `start` or `join` created has no password until its user sets one.
"""

from __future__ import annotations

from cluster.api import problems as kinds
from cluster.api import types as t
from cluster.api.invite_links import hash_secret
from cluster.http.handlers import handler
from cluster.service.auth.logins import presented_login
from cluster.service.auth.user_names import checked_skeletons
from cluster.service.problems import ProblemError
from cluster.service.request import Request
from cluster.service.service import Service
from state_machine import limits, queries
from state_machine.commands import (
    ChangePassword,
    EndLogin,
    NewDevice,
    PutPeer,
    RegisterUser,
    ResumeLogin,
)
from state_machine.schema.timestamps import rfc3339
from state_machine.state.idempotency_cache import request_key
from state_machine.state.rows import NO_PASSWORD


@handler
async def register(service: Service, request: Request, args: t.Register) -> t.Done:
    """Create an account. The rule checks the invite, if the cluster requires one."""
    # A node on a user's device must record its owner first, which closes registration.
    await service.claim_tracker()
    skeletons = checked_skeletons(args.user)
    password_hash, device = NO_PASSWORD, None
    invite_hash = hash_secret(args.invite) if args.invite else ""
    if args.password is None:
        device = new_device(request)
        # The tracker in a home has an invite for the login key of its owner.
        invite_hash = invite_hash or device.login_key
    else:
        password_hash = await service.passwords.hash(
            args.password,
            owner=request.owner,
            user=args.user,
            request_id=request.request_id,
            is_registration=True,
        )
    command = RegisterUser(args.user, password_hash, service.wall_ms(), invite_hash, device, skeletons)
    outcome = await service.write(request, command, caller=registration_caller(args.user, invite_hash))
    return t.Done(revision=outcome.revision)


def new_device(request: Request) -> NewDevice:
    """Return the device whose login certificate the caller has presented. Raises `ProblemError`."""
    login = presented_login(request.http_request)
    return NewDevice(login.peer_id, login.key, login.name)


def registration_caller(user: str, secret_hash: str) -> str:
    """Return the caller name under which the idempotency cache stores a request that has no login.

    Anyone who can send requests under a caller name can push that caller's request ids out of the cache.
    Anyone can claim a user name, so the caller name also depends on the invite's secret. The leading "/"
    cannot occur in a user name.
    """
    return f"/{hash_secret(f'{secret_hash}/{user}')}"[: limits.USER_NAME_CHARS_MAX]


@handler
async def log_in(service: Service, request: Request, args: t.LogIn) -> t.Done:
    """Enroll the caller's login key with the account's password, or resume a login without one."""
    user, device = args.user, new_device(request)
    await service.barrier()
    command: PutPeer | ResumeLogin
    if args.password is None:
        if not service.state.has_login_key(user, device.peer_id, device.login_key):
            raise ProblemError(
                kinds.BAD_CREDENTIALS, "This device needs a password or a device invite to log in."
            )
        if service.state.is_logged_in(user, device.peer_id, device.login_key):
            return t.Done()
        command = ResumeLogin(user, device.peer_id, device.login_key)
    else:
        # The rule rejects the login if the password changes during the check.
        password_hash = queries.password_hash(service.state, user)
        if not await _check_password(service, request, user, args.password, password_hash):
            raise ProblemError(kinds.BAD_CREDENTIALS, "The user or the password is wrong.")
        assert password_hash
        command = PutPeer(
            device.peer_id,
            user,
            service.wall_ms(),
            device.login_key,
            device.name,
            password_hash,
            service.token_expiry_ms(),
        )
    if (account := service.state.users.get(user)) is not None and account.is_disabled:
        raise ProblemError(
            kinds.DENIED, "An operator has disabled this account.", hint="Ask an operator of the cluster."
        )
    outcome = await service.write(request, command, caller=user)
    return t.Done(revision=outcome.revision)


async def _check_password(
    service: Service, request: Request, user: str, password: str, password_hash: str | None
) -> bool:
    """Check a password, counting the attempt for the user and the caller's address. Raises `ProblemError`.

    `password_hash` is None for an unknown user. The check then takes the usual time, and returns False.
    """
    service.attempts.begin(user, request.network, exists=password_hash is not None)
    try:
        is_correct = await service.passwords.verify(password, password_hash, owner=request.owner)
    except ProblemError:  # The hashing queue is full, so the password was not checked.
        service.attempts.cancel(user, request.network)
        raise
    if is_correct:
        service.attempts.succeed(user, request.network)
    return is_correct


@handler
async def log_out(service: Service, request: Request, _: t.LogOut) -> t.Done:
    """End the caller's login. Does nothing if it has ended already."""
    if request.is_logged_out:
        return t.Done()
    login = request.login
    command = EndLogin(login.user, login.peer_id, login.key, service.token_expiry_ms(), service.wall_ms())
    outcome = await service.write_without_login_check(request, command)
    return t.Done(revision=outcome.revision)


@handler
async def whoami(service: Service, request: Request, _: t.Whoami) -> t.WhoamiResponse:
    rollback_ms = service.state.timelines.unconfirmed_rollback_ms
    return t.WhoamiResponse(
        user=request.user,
        has_password=bool(queries.password_hash(service.state, request.user)),
        unconfirmed_rollback_at=rfc3339(rollback_ms) if rollback_ms else None,
    )


@handler
async def change_password(service: Service, request: Request, args: t.ChangePassword) -> t.Done:
    """Change the password, and revoke all logins of the user.

    A retry therefore arrives with a revoked login and the old password, and skips both checks. That is safe
    because the state machine never executes a request id twice: it replays the cached result, or rejects the
    id if the request differs or the result has been evicted since.
    """
    await service.barrier()
    state = service.state
    is_retry = state.requests.find(request_key(request.user, request.request_id)) is not None
    if not is_retry:
        service.check_login(request)
        # A stolen device must not replace a password, because the user needs it to recover from the theft.
        current_hash = queries.password_hash(state, request.user)
        if current_hash and not await _check_password(
            service, request, request.user, args.password or "", current_hash
        ):
            raise ProblemError(
                kinds.BAD_CREDENTIALS,
                "The current password is wrong.",
                field="password",
                hint="Nothing was changed. Try again with the password that you log in with.",
            )
    new_hash = await service.passwords.hash(
        args.new_password, owner=request.owner, user=request.user, request_id=request.request_id
    )
    command = ChangePassword(
        request.user,
        new_hash,
        service.wall_ms(),
        service.token_expiry_ms(),
        request.login.peer_id,
        request.login.key,
    )
    outcome = await service.write_without_login_check(request, command)
    return t.Done(revision=outcome.revision)
