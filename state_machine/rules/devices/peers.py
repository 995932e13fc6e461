"""Rules for peers and their leases.

A peer is *bound* to a user or an access key while it has a row in the replicated state.

A lease is stored as a renewal counter: the revision of the latest renewal. Revisions only increase, so a
value never repeats, even across leases. `ExpirePeers` carries the value that the leader saw, like a
compare-and-swap, and therefore cannot expire a lease that was renewed in the meantime.

Removing a peer is how a user locks out a stolen device. Its login ends with its row. The user's tokens are revoked,
and its clones are removed: the peers whose home directory was copied from this peer's (`copy_of`).
"""

from __future__ import annotations

from itertools import chain, count

from msgspec.structs import replace

from state_machine import limits
from state_machine.commands import (
    AcknowledgeRevocations,
    ClaimRun,
    ExpirePeers,
    PutPeer,
    RemovePeer,
    RenewPeers,
)
from state_machine.draft import Draft
from state_machine.errors import Error, RuleError
from state_machine.rules.permissions import emit_logins_revoked, revoke_tokens_of_user
from state_machine.rules.registry import rule
from state_machine.rules.swarms import end_lease, end_lease_of_login, forget_peer
from state_machine.rules.users import find_user, require_enabled_user
from state_machine.rules.validation import check_name, check_peer_id
from state_machine.schema.invites import DeviceGrant
from state_machine.state.rows import Peer
from state_machine.state.state import State


@rule
def put_peer(state: State, command: PutPeer, draft: Draft) -> None:
    """Log a peer in with a new key. At the limit, evict the user's oldest evictable peer."""
    peer_id, user = command.peer_id, command.user
    check_peer_id(peer_id)
    account = require_enabled_user(state, user)
    if command.password_hash not in ("", account.password_hash):
        raise RuleError(Error.PASSWORD_CHANGED)
    peer = state.peers.get(peer_id)
    if peer is None:
        _make_room(state, draft, command)
        peer = Peer(
            user,
            addresses=(),
            has_full_announcement=False,
            bound_ms=command.at_ms,
            bound_revision=draft.revision,
        )
    elif peer.user != user:
        raise RuleError(Error.PEER_OF_OTHER_USER, peer_id=peer_id)
    else:
        emit_logins_revoked(draft, user)
    logged_in = replace(
        peer,
        login_key=command.login_key,
        login_revision=draft.revision,
        used_password=bool(command.password_hash),
        # A device keeps its name, so that an attacker cannot disguise a stolen device as another.
        name=peer.name or _unique_name(state, user, command.name),
        is_locked_out=False,
    )
    state.peers.put(peer_id, logged_in)
    if peer.login_key != command.login_key:
        end_lease_of_login(state, peer_id, command.at_ms)


def _make_room(state: State, draft: Draft, command: PutPeer) -> None:
    """Evict a peer if the user is at the limit. Raises `RuleError` if none can be evicted."""
    user = command.user
    users_peers = state.peers_by_user.get(user, ())
    if len(users_peers) < limits.PEERS_PER_USER_MAX:
        return
    oldest_first = sorted(users_peers, key=lambda other: (state.peers[other].bound_revision, other))
    peer_id = next((other for other in oldest_first if _is_evictable(state, other)), None)
    if peer_id is None:
        raise RuleError(Error.TOO_MANY_PEERS, user=user, limit=limits.PEERS_PER_USER_MAX)
    peer = _remove_and_reparent(state, draft, peer_id)
    if peer.login_key:
        revoke_tokens_of_user(state, draft, user, command.token_expiry_ms, may_be_stolen=False)


def _remove_and_reparent(state: State, draft: Draft, peer_id: str) -> Peer:
    """Remove and return a peer, and pass its origin on to the peers and invites that it created.

    An attacker therefore cannot hide where a device came from by removing the device that invited it.
    """
    peer = state.peers[peer_id]
    forget_peer(state, draft, peer_id)
    origin = {"added_by": peer.added_by, "added_through": peer.name or peer_id}
    for other_id, other in state.user_peers(peer.user).items():
        if other.added_by == peer_id:
            state.peers.put(other_id, replace(other, **origin))
    for invite in list(state.invites_in_scope(DeviceGrant, peer.user).values()):
        if invite.grant.added_by == peer_id:
            state.put_invite(replace(invite, grant=replace(invite.grant, **origin)))
    return peer


def _unique_name(state: State, user: str, wanted: str) -> str:
    """Return the requested device name, with a numeric suffix if another peer of the user has that name."""
    if not wanted:
        return ""
    check_name(wanted, "device", "name", limits.DEVICE_NAME_CHARS_MAX)
    taken = {peer.name for peer in state.user_peers(user).values()}
    numbered = (f"{wanted}-{number}" for number in count(2))
    return next(name for name in chain([wanted], numbered) if name not in taken)


def find_own_peer(state: State, peer_id: str, user: str) -> Peer:
    """Return a peer of the user. Raises `RuleError` if it is unknown or belongs to someone else."""
    peer = state.peers.get(peer_id)
    if peer is None or peer.user != user:
        raise RuleError(Error.PEER_NOT_FOUND, user=user, peer_id=peer_id)
    return peer


@rule
def remove_peer(state: State, command: RemovePeer, draft: Draft) -> None:
    peer_id, user = command.peer_id, command.actor
    find_user(state, user)  # An access key has peers too, but is not a user.
    find_own_peer(state, peer_id, user)
    _remove_with_clones(state, draft, peer_id, command)
    # All device invites are revoked, because an attacker can create one in the name of another device.
    state.invites.drop_all(DeviceGrant.scope(user))
    revoke_tokens_of_user(state, draft, user, command.token_expiry_ms, may_be_stolen=not command.is_retired)


def _remove_with_clones(state: State, draft: Draft, peer_id: str, command: RemovePeer) -> None:
    peer = _remove_and_reparent(state, draft, peer_id)
    for clone_id, clone in state.user_peers(peer.user).items():
        if clone.copy_of != peer_id:
            continue
        if clone_id == command.caller_peer_id:
            state.peers.put(clone_id, replace(state.peers[clone_id], copy_of=""))
        else:
            _remove_with_clones(state, draft, clone_id, command)


@rule
def acknowledge_revocations(state: State, command: AcknowledgeRevocations, draft: Draft) -> None:
    """Record the latest revocation epoch (a revision) that a peer has stored. Invalid input is ignored."""
    peer = state.peers.get(command.peer_id)
    is_new = (state.acknowledged_epochs.get(command.peer_id) or 0) < command.epoch <= state.revision
    if is_new and peer is not None and peer.user == command.user:
        state.acknowledged_epochs.put(command.peer_id, command.epoch)


@rule
def claim_run(state: State, command: ClaimRun, draft: Draft) -> dict[str, int]:
    """Return the run that now owns the peer's key. Two concurrent runs reveal a cloned home directory.

    A run is one lifetime of the daemon, and is identified by the revision at which it began.

    `peer.run` is the owner of the key. A running daemon that sees another run own its key sends its own
    `run`, and that owner as `later_run`. `peer.copy_run` is the latest run that was found to be a clone: the
    runs after `peer.run`, up to and including `copy_run`, learn from it that they are clones.
    """
    peer = find_own_peer(state, command.peer_id, command.actor)
    if not command.run:  # 0 asks for a new run.
        peer = replace(peer, run=draft.revision)
    elif command.later_run == peer.run and command.run < command.later_run:
        # An earlier run is still alive, so the later run that took the key must be a clone. Take it back.
        peer = replace(peer, run=command.run, copy_run=max(peer.copy_run, command.later_run))
    else:
        # The request is outdated, and its run may have ended.
        return {"run": peer.run}
    state.peers.put(command.peer_id, peer)
    return {"run": peer.run}


def _is_evictable(state: State, peer_id: str) -> bool:
    """Return whether a peer is offline, is not a replica, and loses no login that only an invite could replace."""
    peer = state.peers[peer_id]
    if peer_id in state.leases or (peer.login_key and not peer.used_password):
        return False
    return not any(state.replicas.get(group, peer_id) for group in state.role_groups_by_peer.get(peer_id, ()))


@rule
def renew_peers(state: State, command: RenewPeers, draft: Draft) -> None:
    """Renew the leases that have not ended. Only an announcement begins a lease."""
    for peer_id in command.peer_ids:
        if peer_id in state.leases:
            state.leases.put(peer_id, draft.revision)


@rule
def expire_peers(state: State, command: ExpirePeers, draft: Draft) -> None:
    """End the leases that were not renewed in the meantime."""
    for peer_id, counter in command.peers:
        if state.leases.get(peer_id) == counter:
            end_lease(state, peer_id, command.at_ms)
