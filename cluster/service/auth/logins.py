"""Authentication of devices: reads a request's login certificate, and looks its key up in the replicated state."""

from __future__ import annotations

from aiohttp import web
from msgspec.structs import replace

from cluster.api import problems as kinds
from cluster.api.certificates import CertificateError, remote_certificate_der
from cluster.api.logins import LoginClaims, verify_login
from cluster.service.problems import ProblemError
from state_machine.schema.invites import KeyGrant
from state_machine.state.state import State
from trimaran.hints import NEW_KEY


def presented_login(http_request: web.BaseRequest) -> LoginClaims:
    """Return the claims of the client's login certificate, without a user. Raises `ProblemError`."""
    try:
        return verify_login(remote_certificate_der(http_request.get_extra_info("ssl_object")))
    except CertificateError:
        raise ProblemError(kinds.UNAUTHENTICATED, "The request has no valid login certificate.") from None


def with_user(state: State, login: LoginClaims) -> LoginClaims:
    """Fill in the access key or the account that the device belongs to, if any. It may be logged out."""
    if login.access_key_hash:
        key = state.invites_in_scope(KeyGrant, login.group).get(login.access_key_hash)
        return login if key is None else replace(login, user=key.key_user)
    peer = state.peers.get(login.peer_id)
    # The row of an access key's peer has no login key, so it must not authenticate anyone.
    return replace(login, user=peer.user) if peer is not None and peer.user in state.users else login


def is_active(state: State, login: LoginClaims, now_ms: int) -> bool:
    """Return whether the result of `with_user` is logged in, and its access key, if any, has not expired."""
    if (key := state.access_key(login.user)) is not None:
        return not key.has_expired(now_ms)
    return state.is_logged_in(login.user, login.peer_id, login.key)


def logged_out_error(login: LoginClaims) -> ProblemError:
    if login.access_key_hash:
        return ProblemError(
            kinds.UNAUTHENTICATED, "This access key was revoked or has expired.", hint=NEW_KEY
        )
    return ProblemError(
        kinds.UNAUTHENTICATED,
        "This device is not logged in. A logout, a removal, a password change or an operator ends a login.",
    )
