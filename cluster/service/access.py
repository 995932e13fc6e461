"""Authorization of API requests.

The dispatcher calls `authorize` before every handler, to enforce the access rules that the `Route` declares.
Handlers make the checks that depend on the request body, or that apply to a single route.
"""

from __future__ import annotations

from cluster.api import problems as kinds
from cluster.api.logins import LoginClaims
from cluster.service.problems import ProblemError
from cluster.service.request import Request
from cluster.service.service import Service
from state_machine.rules.permissions import require_admin, require_member
from state_machine.rules.tracker_owners import is_uninvited
from state_machine.schema.operations import ReadQuery
from trimaran.hints import command_line


async def authorize(service: Service, request: Request) -> None:
    """Wait until the local state is as fresh as the request requires, then check the caller's peer and role.

    The role is checked after the last `await`, so that it is still current when the handler starts. Raises
    `ProblemError` or `RuleError`.
    """
    route = request.route
    if route.role or isinstance(request.query, ReadQuery):
        await service.wait_until_fresh(request)
    if route.own_peer:
        require_own_peer(service, request, request.params["peer_id"])
    if route.role:
        require_member(service.state, request.group, request.user)
    if route.role == "admin":
        require_admin(service.state, request.group, request.user)


def require_own_peer(service: Service, request: Request, peer_id: str) -> None:
    """Raise `ProblemError` unless the caller is the given peer, and the peer is bound to the caller's user.

    Without this check, a stolen device could impersonate the user's other devices: it could forge or erase
    their announcements, or take over their relay connections.
    """
    # A device that has moved to another access key can still present the certificate from the first one.
    if peer_id != request.login.peer_id or peer_id not in service.state.peers_by_user.get(request.user, ()):
        raise peer_not_bound_error(peer_id)


def peer_not_bound_error(peer_id: str) -> ProblemError:
    """Return the error for a peer that is not bound to the caller.

    The error does not reveal whether the peer exists.
    """
    return ProblemError(
        kinds.DENIED,
        f"Peer {peer_id} is not the device that sent this request.",
        field="peer_id",
    )


def check_access_key(request: Request) -> None:
    """Raise `ProblemError` unless the route allows access keys, and any peer in the path is the caller's."""
    if not request.route.allows_keys:
        raise ProblemError(
            kinds.DENIED,
            "An access key may not do this.",
            hint="Unset TRIMARAN_KEY, and use a home that is logged in to a user account.",
        )
    peer_id = request.params.get("peer_id")
    if peer_id not in (None, request.login.peer_id):
        raise peer_not_bound_error(request.params["peer_id"])


def may_use_relay(service: Service, login: LoginClaims) -> bool:
    """Return whether a peer may use the relay now. The relay repeats this check while it serves the peer."""
    state, user = service.state, login.user
    return (
        service.is_logged_in(login)
        and login.peer_id in state.peers_by_user.get(user, ())
        and any(state.members.get(group, user) for group in state.groups_by_user.get(user, ()))
        and not is_uninvited(state, user)
        # A node without a quorum does not learn about removed members. It therefore stops relaying after the
        # default token lifetime, even if a group has configured a longer one.
        and service.consensus.quorum_age_seconds() < service.settings.token_seconds
    )


def require_relay_access(service: Service, request: Request) -> None:
    """Raise a `ProblemError` with the reason if the caller's peer may not use the relay."""
    if is_uninvited(service.state, request.user):
        raise ProblemError(
            kinds.DENIED,
            "Your account was created before this tracker closed registration, so it can use the relay only "
            "while you are in a group with the tracker's owner.",
            hint=f"Ask the tracker's owner for a group invite, then run: {command_line('join')}",
        )
    if not may_use_relay(service, request.login):
        raise ProblemError(
            kinds.DENIED, "The relay is only for members of a group.", hint="Join a group first."
        )
