"""Rules for peers and their leases.

A peer belongs to one user until it is removed. Its first announcement starts a lease, and the peer is online
while it has the lease. The lease ends when the peer shuts down, or when the leader has received no heartbeat
for too long (`ExpirePeers`).

A lease is stored as a renewal counter: the revision of the latest renewal. Revisions only increase, so a
value never repeats, even across leases. `ExpirePeers` carries the value that the leader saw, like a
compare-and-swap, and therefore cannot expire a lease that was renewed in the meantime.

Removing a peer is how a user locks out a stolen device, so it revokes everything that the device has:

- its *session*, which authenticates to the trackers, and the user's *tokens*, which authenticate to peers;
- its own random device password (`password_hash`), and the account password if the device stores that;
- its *clones*: peers whose home directory, with its credentials, was copied from this peer's (`copy_of`).

A rule that raises `RuleError` is rolled back.
"""

from __future__ import annotations

from itertools import chain, count
from typing import Any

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
from state_machine.rules.permissions import revoke_tokens_of_user
from state_machine.rules.registry import rule
from state_machine.rules.swarms import end_lease, forget_peer
from state_machine.rules.users import add_session_revocation, find_user
from state_machine.rules.validation import check_name, check_peer_id
from state_machine.schema.invites import DeviceGrant
from state_machine.state.rows import NO_PASSWORD, Peer
from state_machine.state.state import State


@rule
def put_peer(state: State, command: PutPeer, draft: Draft) -> None:
    """Bind a peer to a user and a session, and revoke the session that this replaces.

    At the limit, evict and sign out the user's oldest evictable peer.
    """
    peer_id, user, session_id = command.peer_id, command.user, command.session_id
    check_peer_id(peer_id)
    find_user(state, user)
    # A renewal that was in flight during a new login must not replace, and so revoke, the new session.
    if state.revoked_sessions.get(user, session_id) is not None:
        raise RuleError(Error.SESSION_REVOKED)
    existing = state.peers.get(peer_id)
    if existing is not None and existing.user != user:
        raise RuleError(Error.PEER_OF_OTHER_USER, peer_id=peer_id)
    if existing is not None and existing.session_id not in ("", session_id):
        # The row is about to lose this session id, so removing the device could not revoke the session later.
        # The session's tokens can stay valid, because a removal revokes all tokens of the user.
        add_session_revocation(state, draft, user, existing.session_id, command.session_expiry_ms)
    # A device keeps its name, so that an attacker cannot disguise a stolen device as another.
    name = (existing and existing.name) or _unique_name(state, user, command.name)
    if existing is not None:
        # The user has signed in again, which ends an operator's lockout of this peer.
        state.peers.put(peer_id, replace(existing, session_id=session_id, name=name, is_locked_out=False))
        return
    users_peers = state.peers_by_user.get(user, ())
    if len(users_peers) >= limits.PEERS_PER_USER_MAX:
        oldest_first = sorted(users_peers, key=lambda other: (state.peers[other].bound_revision, other))
        unused = next((other for other in oldest_first if _is_evictable(state, other)), None)
        if unused is None:
            raise RuleError(Error.TOO_MANY_PEERS, user=user, limit=limits.PEERS_PER_USER_MAX)
        _evict_peer(state, draft, unused, command)
    state.peers.put(
        peer_id,
        Peer(
            user,
            addresses=(),
            has_full_announcement=False,
            bound_ms=command.at_ms,
            bound_revision=draft.revision,
            session_id=session_id,
            name=name,
        ),
    )


def _evict_peer(state: State, draft: Draft, peer_id: str, command: PutPeer) -> None:
    """Remove a peer to stay within the limit.

    Revoke its session now, because it cannot be revoked by device later.
    """
    peer = find_own_peer(state, peer_id, command.user)
    if peer.session_id and command.session_expiry_ms:
        add_session_revocation(state, draft, peer.user, peer.session_id, command.session_expiry_ms)
        revoke_tokens_of_user(state, draft, peer.user, command.token_expiry_ms, is_logout=True)
    forget_peer(state, draft, peer_id)
    _reparent_children(state, peer_id, peer)


def _reparent_children(state: State, peer_id: str, peer: Peer) -> None:
    """Pass a removed peer's origin on to the peers and invites that it created.

    An attacker therefore cannot hide where a device came from by removing the device that invited it.
    """
    # `added_by` is the id of the inviting peer, and `added_through` names the removed peer in between.
    origin = {"added_by": peer.added_by, "added_through": peer.name or peer_id}
    for other_id, other in state.user_peers(peer.user).items():
        if other.added_by == peer_id:
            state.peers.put(other_id, replace(other, **origin))
    for invite in list(state.invites_in_scope(DeviceGrant, peer.user).values()):
        if invite.grant.added_by == peer_id:
            state.put_invite(replace(invite, grant=replace(invite.grant, **origin)))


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
    peer = find_own_peer(state, peer_id, user)
    if peer.session_id:
        add_session_revocation(state, draft, user, peer.session_id, command.session_expiry_ms)
    _remove_with_clones(state, draft, peer_id, command)
    # All device invites are revoked, because an attacker can create one in the name of another device.
    state.invites.drop_all(DeviceGrant.scope(user))
    revoke_tokens_of_user(state, draft, user, command.token_expiry_ms)


def _remove_with_clones(state: State, draft: Draft, peer_id: str, command: RemovePeer) -> None:
    """Remove a peer and, recursively, its clones. Revoking a password that they store also revokes its sessions."""
    peer, user = state.peers[peer_id], state.users[command.actor]
    forget_peer(state, draft, peer_id)
    _reparent_children(state, peer_id, peer)
    if peer.stores_account_password:
        state.users.put(peer.user, replace(user, password_hash=NO_PASSWORD))
    for clone_id, clone in state.user_peers(peer.user).items():
        if clone.copy_of != peer_id:
            continue
        if clone.session_id and clone.session_id == command.session_id:
            # This clone is the caller's own device, so it stays.
            state.peers.put(clone_id, replace(clone, copy_of=""))
            continue
        if clone.session_id:
            add_session_revocation(state, draft, peer.user, clone.session_id, command.session_expiry_ms)
        _remove_with_clones(state, draft, clone_id, command)


@rule
def acknowledge_revocations(state: State, command: AcknowledgeRevocations, draft: Draft) -> None:
    """Record the latest revocation epoch (a revision) that a peer has stored. Invalid input is ignored."""
    peer = state.peers.get(command.peer_id)
    is_new = (state.acknowledged_epochs.get(command.peer_id) or 0) < command.epoch <= state.revision
    if is_new and peer is not None and peer.user == command.user:
        state.acknowledged_epochs.put(command.peer_id, command.epoch)


@rule
def claim_run(state: State, command: ClaimRun, draft: Draft) -> int:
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
        return peer.run
    state.peers.put(command.peer_id, peer)
    return peer.run


def _is_evictable(state: State, peer_id: str) -> bool:
    """Return whether a peer is offline, is not a replica, and stores no password.

    A device with a password must stay listed, so that its user can remove it after a theft.
    """
    peer = state.peers[peer_id]
    if peer_id in state.leases or peer.password_hash or peer.stores_account_password:
        return False
    # The index lists the groups in which the peer is a replica or reports a sync status.
    return not any(state.replicas.get(group, peer_id) for group in state.role_groups_by_peer.get(peer_id, ()))


@rule
def renew_peers(state: State, command: RenewPeers, draft: Draft) -> Any:
    """Renew leases. Return the ids of the peers without a lease, which must send a full announcement."""
    without_lease = []
    for peer_id in command.peer_ids:
        if state.leases.get(peer_id) is None:
            without_lease.append(peer_id)
        else:
            state.leases.put(peer_id, draft.revision)
    return tuple(without_lease)


@rule
def expire_peers(state: State, command: ExpirePeers, draft: Draft) -> Any:
    """End the leases that were not renewed in the meantime. Return the ids of their peers."""
    expired = []
    for peer_id, counter in command.peers:
        if state.leases.get(peer_id) == counter:
            end_lease(state, peer_id, command.at_ms)
            expired.append(peer_id)
    return tuple(expired)
