"""Rules for a device's offer to run a tracker. An operator approves an offer by creating a tracker invite for it."""

from __future__ import annotations

from state_machine import limits
from state_machine.commands import PutTrackerOffer, RemoveTrackerOffer
from state_machine.draft import Draft
from state_machine.errors import Error, RuleError
from state_machine.rules.permissions import require_admin, require_member, require_trusted_member
from state_machine.rules.registry import rule
from state_machine.rules.swarms import delete_tracker_offer, emit_replicas_changed
from state_machine.rules.validation import check_hash
from state_machine.state.state import State

from .replicas import require_own_peer


@rule
def put_tracker_offer(state: State, command: PutTrackerOffer, draft: Draft) -> None:
    group, peer_id, user = command.group, command.peer_id, command.actor
    require_trusted_member(state, group, user)
    require_own_peer(state, peer_id, user)
    check_hash(command.secret_hash, "secret_hash")
    # A redeemed offer has an empty hash, and does not count.
    users = [
        state.peers[other].user
        for other, secret_hash in state.tracker_offers.rows(group).items()
        if secret_hash and other != peer_id
    ]
    if (
        len(users) >= limits.TRACKER_OFFERS_PER_GROUP_MAX
        or users.count(user) >= limits.TRACKER_OFFERS_PER_USER_MAX
    ):
        raise RuleError(Error.TOO_MANY_TRACKER_OFFERS, group=group)
    if state.tracker_offers.get(group, peer_id) != command.secret_hash:
        state.tracker_offers.put(group, peer_id, command.secret_hash)
        emit_replicas_changed(draft, group)


@rule
def remove_tracker_offer(state: State, command: RemoveTrackerOffer, draft: Draft) -> None:
    group, peer_id = command.group, command.peer_id
    require_member(state, group, command.actor)
    peer = state.peers.get(peer_id)
    if peer is None or peer.user != command.actor:
        require_admin(state, group, command.actor)
    delete_tracker_offer(state, draft, group, peer_id)
