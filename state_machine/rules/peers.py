"""Rules for peers and their leases. `machine.py` calls one for each command.

A peer belongs to one user until it is forgotten. Its first announcement begins a lease (`announcements.py`). The lease
ends when the peer leaves, or when the leader has not heard of the peer for too long (`ExpirePeers`).

A lease is a renewal counter, whose value is the revision of the latest renewal. Revisions only rise, so no
counter value occurs twice, not even after a lease has ended. `ExpirePeers` names the value that the leader saw,
and therefore cannot end a lease that was renewed in the meantime.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from state_machine import limits
from state_machine.commands import ExpirePeers, PutPeer, RemovePeer, RenewPeers
from state_machine.draft import Draft
from state_machine.levels import USER_TOKENS_LEVEL
from state_machine.names import is_peer_id, quoted
from state_machine.outcomes import Code
from state_machine.state.rows import Peer
from state_machine.state.state import State
from trimaran.hints import command_line

from .permissions import revoke_tokens_of_user
from .swarms import end_lease
from .users import end_session, find_user


def put_peer(state: State, command: PutPeer, draft: Draft) -> None:
    """Bind a peer to a user. At the limit, forget the user's oldest peer that has no lease."""
    peer_id, user = command.peer_id, command.user
    if not is_peer_id(peer_id):
        raise draft.refusal(
            Code.INVALID, f"a peer's id has {limits.PEER_ID_CHARS} characters, a-z and 2-7", "peer_id"
        )
    find_user(state, draft, user)
    session_id = command.session_id if state.level >= USER_TOKENS_LEVEL else ""
    existing = state.peers.get(peer_id)
    if existing is not None:
        if existing.user == user:
            if session_id not in ("", existing.session_id):
                state.put_peer(peer_id, replace(existing, session_id=session_id))
                draft.touch()
            return
        raise draft.refusal(
            Code.CONFLICT,
            f"peer {peer_id} belongs to another user",
            "peer_id",
            "Use another home (--home) for another user: each home is a peer.",
        )
    users_peers = state.peers_by_user.get(user, ())
    if len(users_peers) >= limits.PEERS_PER_USER_MAX:
        unused = [
            (_bound_revision(state, other), other) for other in users_peers if other not in state.leases
        ]
        if not unused:
            raise draft.refusal(
                Code.OVER_LIMIT,
                f"{quoted(user)} runs {limits.PEERS_PER_USER_MAX} peers already",
                "peer_id",
                "Stop a peer first.",
            )
        _, replaced = min(unused)
        state.drop_peer(replaced)
    state.put_peer(peer_id, Peer(user, (), False, command.at_ms, draft.revision, session_id))
    draft.touch()


def remove_peer(state: State, command: RemovePeer, draft: Draft) -> None:
    peer_id, user = command.peer_id, command.actor
    peer = state.peers.get(peer_id)
    if peer is None or peer.user != user:
        raise draft.refusal(
            Code.NOT_FOUND,
            f"{quoted(user)} has no peer {quoted(peer_id)}",
            "peer_id",
            f"See your peers: {command_line('peer list')}",
        )
    if not peer.session_id:
        raise draft.refusal(
            Code.CONFLICT,
            f"the session of peer {peer_id} is not known, because it signed in before the trackers were upgraded",
            "peer_id",
            f"Change your password, which ends all sessions: {command_line('passwd')}",
        )
    end_session(state, draft, user, peer.session_id, command.session_expiry_ms)
    end_lease(state, draft, peer_id, "removed by its user")
    state.drop_peer(peer_id)
    draft.touch()
    revoke_tokens_of_user(state, draft, user, command.token_expiry_ms)


def _bound_revision(state: State, peer_id: str) -> int:
    peer = state.peers.get(peer_id)
    assert peer is not None
    return peer.bound_revision


def renew_peers(state: State, command: RenewPeers, draft: Draft) -> Any:
    """Renew leases. Return the ids of peers without a lease: each must announce everything again."""
    without_lease = []
    for peer_id in command.peer_ids:
        if state.leases.get(peer_id) is None:
            without_lease.append(peer_id)
        else:
            state.leases.put(peer_id, draft.revision)
            draft.touch()
    return tuple(without_lease)


def expire_peers(state: State, command: ExpirePeers, draft: Draft) -> Any:
    """End the leases that were not renewed in the meantime. Return the ids of their peers."""
    expired = []
    for peer_id, counter in command.peers:
        if state.leases.get(peer_id) == counter:
            end_lease(state, draft, peer_id, "silent")
            expired.append(peer_id)
    return tuple(expired)
