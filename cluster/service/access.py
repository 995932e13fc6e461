"""Authorization of requests: the checks that a `Route` declares, which run before its handler."""

from __future__ import annotations

from cluster.api import problems as kinds
from cluster.api.tokens import SessionClaims
from cluster.service.problems import ProblemError
from cluster.service.request import Request
from cluster.service.service import Service
from state_machine import queries
from state_machine.copies import Census
from state_machine.operations import ReadQuery
from state_machine.rules.permissions import require_admin
from state_machine.rules.tracker_owners import is_stranger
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
        await require_own_peer(service, request, request.params["peer_id"])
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


async def require_own_peer(service: Service, request: Request, peer_id: str) -> None:
    """Raise `ProblemError` unless the peer has the caller's session.

    Otherwise a stolen device could act as the user's other devices: forge or erase their copies, or take their relay.
    """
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


def require_replica(service: Service, request: Request) -> Census:
    """Raise `ProblemError` unless the peer in the path counts as a replica."""
    census = service.census(request.group)
    if request.params["peer_id"] not in census.keepers:
        raise ProblemError(
            kinds.DENIED,
            f"This is no keeper of yours that counts in {request.group!r}.",
            field="peer_id",
            hint=f"See its keepers: {command_line('replica list', request.group)}",
        )
    return census


def may_use_relay(service: Service, session: SessionClaims, peer_id: str) -> bool:
    """Whether a peer may use the relay now. The relay asks again and again while it serves the peer."""
    state, user = service.machine.state, session.user
    return (
        service.sessions.is_valid(session)
        and service.wall_ms() < session.expires_at_ms
        and peer_id in state.peers_by_user.get(user, ())
        and any(state.members.get(group, user) for group in state.groups_by_user.get(user, ()))
        and not is_stranger(state, user)
        # Without a quorum this node hears of no removal. It goes on only for a while, whatever a group's offline time.
        and service.consensus.quorum_age_seconds() < service.settings.token_seconds
    )


def require_relay_access(service: Service, request: Request, peer_id: str) -> None:
    """Raise a `ProblemError` that says why, unless the caller's peer may use the relay."""
    if is_stranger(service.machine.state, request.user):
        raise ProblemError(
            kinds.DENIED,
            "Your account is from before this tracker was closed. It gets the relay only while you are in a group "
            "with the tracker's owner.",
            hint=f"Ask the tracker's owner for a link to one of their groups, then run: {command_line('join')}",
        )
    if not may_use_relay(service, request.session, peer_id):
        raise ProblemError(
            kinds.DENIED, "The relay is only for members of a group.", hint="Join a group first."
        )
