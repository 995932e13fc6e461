"""Changes to the peers of a swarm and to keepers, with their events.

The rules of groups, files, peers and announcements decide when a peer joins or leaves, and call this module.
"""

from __future__ import annotations

from msgspec.structs import replace

from state_machine.draft import Draft
from state_machine.levels import COPIES_LEVEL
from state_machine.state.rows import Holding, Peer, keeper_key, split_swarm_key
from state_machine.state.state import State


def emit_swarm_changed(
    state: State, draft: Draft, key: str, peer_id: str, peer: Peer, holding: Holding
) -> None:
    group, _, manifest_id = split_swarm_key(key)
    value = {
        "peer_id": peer_id,
        "user": peer.user,
        "addresses": list(peer.addresses),
        "manifest_id": manifest_id,
        "pieces": holding.pieces,
        "complete": holding.complete,
        "quarantined": state.quarantines.get(group, peer_id) is not None,
    }
    draft.emit("swarm.changed", _swarm_path(key, peer_id), value)


def emit_swarm_left(draft: Draft, key: str, peer_id: str, reason: str) -> None:
    _, _, manifest_id = split_swarm_key(key)
    value = {"peer_id": peer_id, "reason": reason, "manifest_id": manifest_id}
    draft.emit("swarm.left", _swarm_path(key, peer_id), value)


def _swarm_path(key: str, peer_id: str) -> str:
    group, name, _ = split_swarm_key(key)
    return f"/groups/{group}/files/{name}/swarm/{peer_id}"


def remove_from_swarm(state: State, draft: Draft, key: str, peer_id: str, reason: str) -> None:
    state.drop_holding(key, peer_id)
    if draft.has_subscriber:
        emit_swarm_left(draft, key, peer_id, reason)
    else:
        draft.touch()


def emit_keepers_changed(draft: Draft, group: str) -> None:
    draft.emit("keepers.changed", f"/groups/{group}/keepers", {})


def drop_keeper(state: State, draft: Draft, group: str, peer_id: str) -> None:
    """End a keeper and its claims. Does nothing if the peer is none."""
    if state.keepers.get(group, peer_id) is not None:
        state.keepers.drop(group, peer_id)
        state.claims.drop_all(keeper_key(group, peer_id))
        emit_keepers_changed(draft, group)


def remove_user_from_group_swarms(state: State, draft: Draft, group: str, user: str, reason: str) -> None:
    """Remove all peers of the user from all swarms of the group, and from its keepers."""
    for peer_id in sorted(state.peers_by_user.get(user, ())):
        drop_keeper(state, draft, group, peer_id)
        remove_from_group_swarms(state, draft, group, peer_id, reason)


def remove_from_group_swarms(state: State, draft: Draft, group: str, peer_id: str, reason: str) -> None:
    for key in state.swarms_in_group(peer_id, group):
        remove_from_swarm(state, draft, key, peer_id, reason)


def end_lease(state: State, draft: Draft, peer_id: str, reason: str, at_ms: int) -> None:
    """Take a peer out of all swarms. From level 5 on its complete holdings stay, hidden, as the copies of its computer."""
    peer, keeps_copies = state.peers.get(peer_id), state.level >= COPIES_LEVEL
    assert peer is not None
    for key in sorted(state.swarms_by_peer.get(peer_id, ())):
        holding = state.holdings.get(key, peer_id)
        assert holding is not None
        if holding.complete and keeps_copies:
            state.put_holding(key, peer_id, replace(holding, hidden=True))
            emit_swarm_left(draft, key, peer_id, reason)
        else:
            remove_from_swarm(state, draft, key, peer_id, reason)
    if keeps_copies:
        state.put_peer(peer_id, replace(peer, off_since_ms=at_ms))
    state.leases.drop(peer_id)
    draft.touch()


def lock_out_peers(state: State, draft: Draft, user: str, at_ms: int) -> None:
    """Let the copies of a user's peers stop counting at once. Each counts again when it has signed in."""
    if state.level >= COPIES_LEVEL:
        for peer_id, peer in sorted(state.peers_of(user).items()):
            state.put_peer(peer_id, replace(peer, is_locked_out=True))
            if peer_id in state.leases:
                end_lease(state, draft, peer_id, "locked out", at_ms)


def forget_copies(state: State, draft: Draft, peer_id: str, reason: str) -> None:
    """Remove the peer from all swarms of all groups."""
    for key in sorted(state.swarms_by_peer.get(peer_id, ())):
        remove_from_swarm(state, draft, key, peer_id, reason)


def forget_peer(state: State, draft: Draft, peer_id: str, reason: str) -> None:
    """Remove a peer with its lease, its copies and its keepers."""
    peer = state.peers.get(peer_id)
    assert peer is not None
    for group in sorted(state.groups_by_user.get(peer.user, ())):
        drop_keeper(state, draft, group, peer_id)
    forget_copies(state, draft, peer_id, reason)
    if peer_id in state.leases:
        state.leases.drop(peer_id)
        draft.touch()
    state.drop_peer(peer_id)
