"""Rules for invites and tracker links, with which a machine becomes a node. `machine.py` calls one for each command.

Whoever uses one gets the key of the cluster's CA. So an invite ends when it expires or is revoked, when the CA is replaced,
and when its maker is no longer an operator or a node. The state knows only the hash of its secret.

An invite admits one key. With the same key it works again, because the first answer may have been lost.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from state_machine import limits
from state_machine.commands import CreateNodeInvite, EndNodeInvites, ForgetNode, UseNodeInvite
from state_machine.draft import Draft
from state_machine.invites import NodeInvite
from state_machine.names import is_sha256
from state_machine.outcomes import Code
from state_machine.state.rows import OperatorAct, group_link_id
from state_machine.state.state import State

from .operators import add_act, is_listed
from .users import add_user, check_new_user

ENDED = "that link or invite does not count any more"
ASK_AGAIN = "Ask the person who sent it for a new one."


def create_node_invite(state: State, command: CreateNodeInvite, draft: Draft) -> None:
    invite = command.invite
    if not is_sha256(command.secret_hash):
        raise draft.refusal(Code.INVALID, "a link is known by a SHA-256 in hex: 64 characters", "secret_hash")
    if invite.maker_key is not None and not is_listed(state, invite.maker_key):
        raise draft.refusal(Code.DENIED, "this operator is not listed, or was revoked")
    if command.secret_hash in state.node_invites:
        raise draft.refusal(Code.CONFLICT, "this link exists already", "secret_hash")
    if len(state.node_invites) >= limits.NODE_INVITES_MAX:
        raise draft.refusal(
            Code.OVER_LIMIT,
            f"there are {limits.NODE_INVITES_MAX} invites for trackers already",
            hint="Revoke some, or wait until they have expired.",
        )
    state.node_invites.put(command.secret_hash, invite)
    draft.touch()


def use_node_invite(state: State, command: UseNodeInvite, draft: Draft) -> None:
    invite, node = state.node_invites.get(command.secret_hash), command.node
    if invite is None or command.at_ms >= invite.expires_ms or invite.ca_pin != command.ca_pin:
        raise draft.refusal(Code.DENIED, ENDED, "secret", ASK_AGAIN)
    if invite.used_by is not None and invite.used_by.key_fingerprint != node.key_fingerprint:
        raise draft.refusal(Code.DENIED, "this invite was used before", "secret", ASK_AGAIN)
    if invite.only_for is not None and invite.only_for != (node.node_id, node.raft):
        raise draft.refusal(Code.DENIED, f"this invite is for {' at '.join(invite.only_for)}", "id")
    if invite.used_by is None and command.account is not None:
        check_new_user(state, draft, *command.account)
        add_user(state, draft, *command.account, command.at_ms)
    state.node_invites.put(command.secret_hash, replace(invite, used_by=node))
    subject = f"{group_link_id(command.secret_hash)} of {invite.made_by}"
    who = f"node {node.node_id}"
    act = OperatorAct(state.next_act, command.at_ms, who, "", command.address, "join_node", subject)
    add_act(state, act)
    state.acts_done.put(str(act.number), True)
    draft.touch()


def end_node_invites(state: State, command: EndNodeInvites, draft: Draft) -> Any:
    return {"links_ended": _end(state, draft, lambda key, _: command.link_id in (None, group_link_id(key)))}


def forget_node(state: State, command: ForgetNode, draft: Draft) -> None:
    _end(state, draft, lambda _, invite: invite.maker_node == command.node_id)
    owner = state.tracker_owners.get(command.node_id)
    if owner is not None and owner.user is not None and not owner.is_founder:
        state.tracker_owners.put(command.node_id, replace(owner, user=None))
        draft.touch()


def nodes_with_rights(state: State) -> set[str]:
    """Return the nodes for which `ForgetNode` would change something."""
    makers = {invite.maker_node for _, invite in state.node_invites.items() if invite.maker_node is not None}
    return makers | {
        node for node, owner in state.tracker_owners.items() if owner.user and not owner.is_founder
    }


def _end(state: State, draft: Draft, ends: Callable[[str, NodeInvite], bool]) -> int:
    count = state.node_invites.drop_where(ends)
    if count:
        draft.touch()
    return count
