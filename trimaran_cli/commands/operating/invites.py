"""The `invite` commands for the types that need an operator's certificate: tracker invites and account invites.

Without `valid_seconds`, an invite gets the default lifetime of its type.
"""

from __future__ import annotations

import secrets
from contextlib import AbstractAsyncContextManager

import msgspec

from cluster.api.invite_links import hash_secret
from cluster.api.types import ClusterInviteType, TrackerGrantBody
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from cluster.client.link_addresses import new_invite_link, reachability_warning
from cluster.node.config import host_port
from cluster.node.data_folder import DataFolder
from peer.errors import as_sentence
from peer.home.account import tracker_client
from peer.rpc.admin.accounts import add_device_grant
from state_machine.schema.invites import ALL, AccountGrant
from trimaran.daemon.lifecycle import restart_daemon
from trimaran.errors import TrimaranError
from trimaran.hints import command_line
from trimaran.home import has_tracker, tracker_folder
from trimaran.reports import Invite
from trimaran.structs import convert_struct
from trimaran_cli.commands.common.invite_output import print_invite, print_invites, print_revoked
from trimaran_cli.common_options import CommonOptions
from trimaran_cli.operator_access import operator_client


def _client(common: CommonOptions, operator: str) -> AbstractAsyncContextManager[TrackerClient]:
    """Return a client with an operator's certificate. A home's tracker that has none uses its node certificate."""
    # The home's tracker runs only while its daemon does.
    restart_daemon(common)
    if operator or not has_tracker(common.home_folder):
        return operator_client(common, operator)
    node = DataFolder(tracker_folder(common.home_folder))
    if node.operator.exists():
        return operator_client(common, str(node.path))
    return tracker_client(common, certificate=(node.certificate, node.key))


async def create(
    common: CommonOptions,
    operator: str,
    invite_type: ClusterInviteType,
    valid_seconds: int | None,
    node_id: str,
    raft: str,
) -> None:
    """Create an account invite or a tracker invite. The cluster gets only the hash of its secret.

    `node_id` and `raft` restrict a tracker invite to the node with that id and Raft address. Both are given,
    or both are empty. An account invite is the bare secret, whereas a tracker invite is a link that also has
    the cluster's addresses and identifies its CA.
    """
    if invite_type == "account":
        secret = secrets.token_hex(16)  # It never begins with a dash, so it can be the value of an option.
        async with _client(common, operator) as client:
            response = await client.create_cluster_invite(AccountGrant(), hash_secret(secret), valid_seconds)
        print_invite(common, convert_struct(response.invite, Invite, link=secret))
        return
    out = common.output
    node = (node_id, str(host_port(raft, field="raft", source="--raft"))) if node_id else None
    async with _client(common, operator) as client:
        link = (await new_invite_link(client, "tracker"))._replace(node=node)
        grant = TrackerGrantBody(only_for=node)
        response = await client.create_cluster_invite(grant, hash_secret(link.secret), valid_seconds)
        invites_second_node = len((await client.status()).nodes) == 1
    # The invite is probably for another device of this user. The same secret therefore also becomes a device
    # invite, which logs that device in. `subject` is the user's name.
    if node is None and has_tracker(common.home_folder):
        try:
            link = link._replace(subject=await add_device_grant(common, link.secret))
        except (TrackerError, TrimaranError) as error:
            out.note(f"This invite cannot log in the other device as you. {as_sentence(error.message)}")
    warning = reachability_warning(link)
    print_invite(
        common, convert_struct(response.invite, Invite, link=str(link), user=link.subject, warning=warning)
    )
    if invites_second_node:
        out.note(
            "Two nodes are worse than one: if either fails, nothing can be changed. Add a third one soon."
        )


async def list_invites(common: CommonOptions, operator: str, invite_type: ClusterInviteType) -> None:
    async with _client(common, operator) as client:
        invites = (await client.list_cluster_invites(invite_type)).invites
    print_invites(common.output, msgspec.convert(invites, list[Invite], from_attributes=True))


async def revoke(
    common: CommonOptions, operator: str, invite_type: ClusterInviteType, invite_id: str
) -> None:
    """Revoke one invite, or with `ALL` every one of the type."""
    async with _client(common, operator) as client:
        # The list is fetched first for the warning below. `invite.node` is the node that has redeemed an
        # invite.
        invites = (await client.list_cluster_invites(invite_type)).invites
        done = await client.revoke_cluster_invite(invite_type, invite_id)
    print_revoked(common.output, done.invites_revoked, done.revision)
    for invite in invites:
        if invite.node and invite_id in (ALL, invite.id):
            common.output.note(
                f"{invite.node} had used its invite, and has the CA's key. "
                f"Replace that key: {command_line('cluster rotate-ca', stolen=True)}"
            )
