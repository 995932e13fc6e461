"""Rules for invites and tracker links, with which a machine becomes a node. `machine.py` calls one for each command.

Whoever uses one gets the key of the cluster's CA. So an invite ends when it expires or is revoked, when the CA is replaced,
and when its maker is no longer an operator or a node. The state knows only the hash of its secret.

An invite admits one key. With the same key it works again, because the first answer may have been lost.
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from state_machine import limits
from state_machine.commands import CreateNodeInvite, EndNodeInvites, ForgetNode, UseNodeInvite
from state_machine.draft import Draft
from state_machine.errors import Error, RuleError
from state_machine.rules.registry import rule
from state_machine.state.rows import OperatorAct, group_link_id
from state_machine.state.state import State

from .operators import add_act, is_listed
from .users import add_user, check_new_user
from .validation import check_hash


@rule
def create_node_invite(state: State, command: CreateNodeInvite, draft: Draft) -> None:
    invite = command.invite
    check_hash(command.secret_hash, "secret_hash")
    if invite.maker_key is not None and not is_listed(state, invite.maker_key):
        raise RuleError(Error.OPERATOR_NOT_LISTED)
    if command.secret_hash in state.node_invites:
        raise RuleError(Error.INVITE_EXISTS)
    if len(state.node_invites) >= limits.NODE_INVITES_MAX:
        raise RuleError(Error.TOO_MANY_INVITES, limit=limits.NODE_INVITES_MAX)
    state.node_invites.put(command.secret_hash, invite)


@rule
def use_node_invite(state: State, command: UseNodeInvite, draft: Draft) -> None:
    invite, node = state.node_invites.get(command.secret_hash), command.node
    if invite is None or command.at_ms >= invite.expires_ms or invite.ca_pin != command.ca_pin:
        raise RuleError(Error.INVITE_INVALID)
    if invite.used_by is not None and invite.used_by.key_fingerprint != node.key_fingerprint:
        raise RuleError(Error.INVITE_INVALID)
    if invite.only_for is not None and invite.only_for != (node.node_id, node.raft):
        raise RuleError(Error.INVITE_FOR_OTHER_NODE, node=invite.only_for[0], address=invite.only_for[1])
    if invite.used_by is None and command.account is not None:
        check_new_user(state, *command.account)
        add_user(state, draft, *command.account, command.at_ms)
    state.node_invites.put(command.secret_hash, replace(invite, used_by=node))
    parameters = {"link_id": group_link_id(command.secret_hash), "invited_by": invite.made_by}
    who = f"node {node.node_id}"
    act = OperatorAct(state.next_act, command.at_ms, who, "", command.address, "join_node", parameters)
    add_act(state, act)
    state.acts_done.put(str(act.number), True)


@rule
def end_node_invites(state: State, command: EndNodeInvites, draft: Draft) -> Any:
    return {
        "links_ended": state.node_invites.drop_where(
            lambda key, _: command.link_id in (None, group_link_id(key))
        )
    }


@rule
def forget_node(state: State, command: ForgetNode, draft: Draft) -> None:
    state.node_invites.drop_where(lambda _, invite: invite.maker_node == command.node_id)
    owner = state.tracker_owners.get(command.node_id)
    if owner is not None and owner.user is not None and not owner.is_founder:
        state.tracker_owners.put(command.node_id, replace(owner, user=None))


def nodes_with_rights(state: State) -> set[str]:
    """Return the nodes for which `ForgetNode` would change something."""
    makers = {invite.maker_node for _, invite in state.node_invites.items() if invite.maker_node is not None}
    return makers | {
        node for node, owner in state.tracker_owners.items() if owner.user and not owner.is_founder
    }
