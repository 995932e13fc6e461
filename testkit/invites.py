"""Helpers for invites: a builder of `CreateInvite` commands for each type of grant, and views of the state."""

from __future__ import annotations

import msgspec

from cluster.api.invite_links import hash_secret
from cluster.api.types import TrackerGrantBody
from cluster.client.client import TrackerClient
from cluster.client.link_addresses import new_invite_link
from state_machine.commands import CreateInvite, NewDevice
from state_machine.schema.invites import (
    NEVER_MS,
    AccountGrant,
    AnyGrant,
    DeviceGrant,
    GroupGrant,
    Invite,
    Issuer,
    KeyGrant,
    TrackerGrant,
)
from state_machine.state.state import State
from testkit.logins import peer_id


def new_device(name: str) -> NewDevice:
    return NewDevice(peer_id(name), login_key=name, name="")


def group_invite(
    group: str,
    secret_hash: str,
    uses: int,
    expires_ms: int,
    ask: bool,
    actor: str,
    at_ms: int,
    is_read_only: bool = False,
) -> CreateInvite:
    return CreateInvite(GroupGrant(group, uses, ask, is_read_only), secret_hash, expires_ms, actor, at_ms)


def access_key(
    group: str, name: str, secret_hash: str, may_write: bool, expires_ms: int, actor: str, at_ms: int
) -> CreateInvite:
    """Build the command that creates an access key. An `expires_ms` of 0 means that the key never expires."""
    return CreateInvite(KeyGrant(group, name, may_write), secret_hash, expires_ms or NEVER_MS, actor, at_ms)


def device_invite(
    peer_id: str,
    secret_hash: str,
    expires_ms: int,
    is_for_copy: bool,
    actor: str,
    at_ms: int,
) -> CreateInvite:
    grant = DeviceGrant(actor, added_by=peer_id, copy_of=peer_id if is_for_copy else "")
    return CreateInvite(grant, secret_hash, expires_ms, actor, at_ms)


def account_invite(secret_hash: str, expires_ms: int) -> CreateInvite:
    return CreateInvite(AccountGrant(), secret_hash, expires_ms, "", 0, Issuer("operator"))


def tracker_invite(
    secret_hash: str, expires_ms: int, only_for: tuple[str, str] | None = None
) -> CreateInvite:
    """Build a tracker invite issued by node n1 for the CA pin "pin". `only_for` is (node id, Raft address)."""
    return CreateInvite(
        TrackerGrant("pin", only_for), secret_hash, expires_ms, "", 0, Issuer("node n1", None, "n1")
    )


async def new_tracker_invite(operator: TrackerClient, node_id: str, raft: str) -> str:
    """Create a tracker invite for one node through the API, and return its link."""
    link = (await new_invite_link(operator, "tracker"))._replace(node=(node_id, raft))
    await operator.create_cluster_invite(TrackerGrantBody(only_for=link.node), hash_secret(link.secret))
    return str(link)


def key_user_of(value: bytes) -> str:
    """Return the member name of an access key, given the result of the command that created the key."""
    return msgspec.json.decode(value, type=Invite[AnyGrant]).key_user


def access_keys_of(state: State, group: str) -> dict[str, Invite[KeyGrant]]:
    """Return a group's access keys by their member names."""
    return {key.key_user: key for key in state.invites_in_scope(KeyGrant, group).values()}


def group_invites_of(state: State, group: str) -> list[Invite[GroupGrant]]:
    """Return a group's invites, oldest first."""
    return sorted(state.invites_in_scope(GroupGrant, group).values(), key=lambda invite: invite.revision)
