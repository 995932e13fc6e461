"""Authorization of requests: the checks that a `Route` declares, which run before its handler."""

from __future__ import annotations

from cluster.api import problems as kinds
from cluster.service.problems import ProblemError
from cluster.service.request import Request
from cluster.service.service import Service
from state_machine import queries
from state_machine.operations import ReadQuery
from state_machine.rules.permissions import require_admin
from state_machine.state.rows import Member, peer_of_session
from trimaran.hints import command_line


async def authorize(service: Service, request: Request) -> None:
    """Wait until the state is as recent as the request needs, and check the caller's peer and role.

    Raises `ProblemError` or `RuleError`. The role is checked last, so that it still holds when the handler starts.
    """
    route = request.route
    if route.role or isinstance(request.query, ReadQuery):
        await service.wait_until_fresh(request)
    if route.own_peer:
        await require_own_peer(service, request)
    if route.role:
        require_member(service, request)
    if route.role == "admin":
        require_admin(service.machine.state, request.group, request.user)


def require_member(service: Service, request: Request) -> Member:
    """Return the caller's membership in the group of the request. Raises `ProblemError`.

    The error is the same for a group that does not exist. It reveals only the caller's own request to join.
    """
    membership = queries.membership(service.machine.state, request.group, request.user)
    if membership is None:
        asked = service.machine.state.join_requests.get(request.group, request.user) is not None
        raise ProblemError(
            kinds.DENIED,
            f"{request.user!r} is not a member of group {request.group!r}.",
            hint="You have asked to join; an admin of the group must accept."
            if asked
            else f"If the name is right, ask to join: {command_line('group join', request.group)}",
        )
    return membership


async def require_own_peer(service: Service, request: Request) -> None:
    """Raise `ProblemError` unless the peer in the path has the caller's session.

    Otherwise a stolen device could act as the user's other devices: forge or erase their copies, or take their relay.
    """
    peer_id = request.params["peer_id"]
    if not _is_session_of(service, request, peer_id):
        await service.barrier()  # This node may not know yet that the peer has signed in.
        if not _is_session_of(service, request, peer_id):
            raise not_your_peer(peer_id)


def _is_session_of(service: Service, request: Request, peer_id: str) -> bool:
    peer, session_id = service.machine.state.peers.get(peer_id), request.session.session_id
    if peer is None or peer.user != request.user:
        return False
    if (began_on := peer_of_session(session_id)) is not None:
        return began_on == peer_id
    return peer.session_id == session_id


def not_your_peer(peer_id: str) -> ProblemError:
    """Return the refusal for a peer that is not bound to the caller, whether or not another user has it."""
    return ProblemError(
        kinds.DENIED,
        f"Peer {peer_id} is not bound to your session.",
        field="peer_id",
        hint=f"Sign in on that computer, which binds it (PUT /v1/peers/{{peer_id}}): {command_line('login', 'USER')}",
    )


def check_access_key(request: Request) -> None:
    """Raise `ProblemError` unless access keys may use the route. A device acts only as its own peer."""
    if not request.route.allows_keys:
        raise ProblemError(
            kinds.DENIED,
            "An access key may not do this.",
            hint="Use the home of a person, without TRIMARAN_KEY.",
        )
    peer_id = request.params.get("peer_id")
    if peer_id not in (None, peer_of_session(request.session.session_id)):
        raise not_your_peer(request.params["peer_id"])
