"""The RPC handler that moves a cluster's only tracker to this device.

1. This device finds an address at which the old node can reach it, and joins with a tracker invite. Raft replicates
   the state to it.
2. The old node signs the new node's key (the *handover*), which convinces the members who are offline now.
3. The new node removes the old one, whose daemon then stops it.

A repeated call skips the steps that are done. Between the first and the last, a change needs both devices.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from cluster.api import types as t
from cluster.api.invite_links import parse_invite_link
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from cluster.node.config import NodeConfig, load_config
from cluster.node.data_folder import ClusterIdentity
from peer.embedded_tracker.address_check import find_reachable_address
from peer.embedded_tracker.node import tracker_loopback_url
from peer.embedded_tracker.operator import home_operator
from peer.errors import translated_errors
from peer.home.home import load_cluster
from peer.rpc.admin.daemon import TRACKER_SECONDS_MAX
from peer.rpc.admin.join import join_at
from peer.rpc.admin.redemption import inviter_client, matches_ca_pin
from peer.rpc.host import Host, Port, call_daemon, handles
from trimaran.client import Client
from trimaran.errors import ConflictError, UnavailableError, usage_error
from trimaran.hints import command_line
from trimaran.home import has_tracker, tracker_folder
from trimaran.reports import OnNote, TakeOverResult
from trimaran.settings import load_home_options
from trimaran.system.durable_files import write_durably

VOTER_SECONDS_MAX: Final = 30.0
POLL_SECONDS: Final = 0.2
_RESUME_HINT: Final = f"Keep both devices on, and continue with: {command_line('cluster take-over')}"


@handles(Client.take_over)
async def take_over(host: Host, link: str, tracker_port: Port | None, on_note: OnNote) -> TakeOverResult:
    home = host.options.home_folder
    if link or not has_tracker(home):
        _check_invite(host, link)
    if has_tracker(home):
        await call_daemon(host.options, Client.start)
    else:
        on_note("Checking that the old tracker can connect to this device.")
        parsed = parse_invite_link(link)
        with translated_errors():
            async with inviter_client(host.options, parsed) as inviter:
                _require_single_tracker(len((await inviter.status()).nodes))
                address = await find_reachable_address(host.options, inviter, parsed.secret, tracker_port)
        on_note("Adding a tracker on this device.")
        await join_at(host, link, None, False, address, on_note)
    config = load_config(tracker_folder(home))
    status = await _wait_until_voter(config)
    others = [node for node in status.nodes if node.id != config.node_id]
    _require_single_tracker(len(others))
    if others and others[0].id not in {node.node_id for node in ClusterIdentity.load(config.folder).members}:
        raise ConflictError(
            f"This device has the older tracker, and {others[0].id} has joined later. Nothing was changed.",
            code="conflict",
            hint=f"Run the command on that device. To cancel the move instead: {command_line('cluster remove', others[0].id)}",
        )
    options = load_home_options(home)
    async with home_operator(options) as operator:
        # An operator also learns the addresses that the open status withholds.
        for old in (node for node in (await operator.list_nodes()).nodes if node.id != config.node_id):
            on_note(f"Taking over from {old.id}.")
            await operator.pin([node.key_fingerprint for node in status.nodes])
            await _replace_node(operator, config, status.cluster_id, old, options.tracker_urls)
        access = (await operator.list_access()).entries
    return TakeOverResult(
        tracker=config.node_id,
        addresses=status.addresses,
        access_keys=[entry.removeprefix("key:") for entry in access if entry.startswith("key:")],
    )


def _require_single_tracker(other_count: int) -> None:
    if other_count > 1:
        raise ConflictError(
            f"The cluster has {other_count} other trackers, and only a single tracker can be taken over.",
            code="conflict",
            hint=f"On all but one of their devices, first run: {command_line('cluster leave')}",
        )


def _check_invite(host: Host, link: str) -> None:
    parsed = parse_invite_link(link)
    if parsed.type != "tracker":
        raise usage_error(
            "That is not a tracker invite. Nothing was changed.",
            f"On the device that has the tracker, run: {command_line('invite create', tracker=True)}",
        )
    if load_cluster(host.options.home_folder) is not None and not matches_ca_pin(host.options, parsed):
        raise ConflictError(
            "This home belongs to another cluster than the invite. Nothing was changed.",
            code="other-cluster",
            hint="Choose another home with --home.",
        )


async def _wait_until_voter(config: NodeConfig) -> t.StatusResponse:
    """Return the status of this home's node, once it has caught up and votes. Raises `UnavailableError`."""
    url = tracker_loopback_url(config)
    with suppress(TimeoutError):
        async with asyncio.timeout(VOTER_SECONDS_MAX), TrackerClient([url], ca=config.folder.ca) as client:
            while True:
                status = await client.probe(url, TRACKER_SECONDS_MAX)
                if (
                    status is not None
                    and status.ready
                    and all(node.role != "learner" for node in status.nodes)
                ):
                    return status
                await asyncio.sleep(POLL_SECONDS)
    raise UnavailableError(
        f"The old tracker has not connected to this device's at {config.raft}, so the move is not complete.",
        code="cluster-unavailable",
        hint=f"Open that port in the firewall. {_RESUME_HINT}",
    )


async def _replace_node(
    operator: TrackerClient, config: NodeConfig, cluster_id: str, old: t.NodeView, known_urls: tuple[str, ...]
) -> None:
    try:
        # Behind a NAT, the old node is reachable only at the address with which this device has joined.
        found = await operator.find_node(cluster_id, old.id, [*old.urls, *known_urls], TRACKER_SECONDS_MAX)
        response = await operator.send_to(found.url, t.HandOver(config.node_id))
        await asyncio.to_thread(write_durably, config.folder.handover_file, response.handover.encode())
        await operator.remove_node(old.id)
    except TrackerError as error:
        raise UnavailableError(
            f"The old tracker may not be removed yet: {error.message}", code=error.code, hint=_RESUME_HINT
        ) from error
