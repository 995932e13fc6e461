"""RPC handlers with which a member's device offers to run a tracker, an operator approves that, and the device stops."""

from __future__ import annotations

import asyncio
import logging
import time
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import Final

from cluster.api import certificates
from cluster.api import types as t
from cluster.client.client import FoundNode, TrackerClient
from cluster.client.errors import Unavailable
from cluster.node.config import NodeConfig, load_config
from cluster.node.errors import ConfigError, NodeError
from peer.embedded_tracker import offer as saved_offer
from peer.embedded_tracker.node import tracker_loopback_url, tracker_node_id
from peer.embedded_tracker.operator import home_operator, issue_operator_certificate, require_operator
from peer.errors import as_sentence, translated_errors
from peer.home.account import signed_in_user, tracker_client
from peer.rpc.admin import config
from peer.rpc.admin.groups import list_groups
from peer.rpc.admin.redundancy import read_tracker_redundancy
from peer.rpc.admin.replication import device_label, device_name
from peer.rpc.host import Host, call_daemon, handles
from state_machine import commands as c
from state_machine.schema.names import is_peer_id
from state_machine.schema.views import TrackerOfferView
from trimaran import reports as r
from trimaran.client import Client
from trimaran.errors import ConflictError, NotFoundError, UnavailableError, usage_error
from trimaran.hints import SWITCH_LABEL, command_line
from trimaran.home import has_tracker, tracker_folder
from trimaran.rpc.devices import Devices
from trimaran.spelling import closest_name

log = logging.getLogger("trimaran.peer")

PROPOSAL_SETTING: Final = "closed-tracker-proposal"
POLL_SECONDS: Final = 1.0
NODE_SECONDS_MAX: Final = 5.0
REMOVAL_SECONDS_MAX: Final = 60.0
APPROVAL_SECONDS: Final = 86_400  # How long an approved device may take to come online and join the cluster.


@handles(Devices.offer_tracker)
async def offer_tracker(host: Host, group: str) -> t.Done:
    home = host.options.home_folder
    if has_tracker(home):
        raise ConflictError(
            "This device already runs a tracker.", code="conflict", hint="Run this on another device."
        )
    engine = await host.engine()
    await engine.agent.ensure_token(group)
    async with host.account() as account:
        await saved_offer.check_can_join(account.trackers)
    host.tracker_offer_failure = ""
    secret_hash = await asyncio.to_thread(saved_offer.offer_hash, home)
    done = await host.write(c.PutTrackerOffer(group, engine.peer_id, secret_hash))
    if not host.is_persistent:  # Only a daemon that keeps running acts on the approval.
        await call_daemon(host.options, Client.start)
    return done


@handles(Devices.approve_tracker)
async def approve_tracker(host: Host, group: str, device: str) -> t.Done:
    require_operator(host.options.home_folder)
    offer = await _find_offer(host, group, device)
    if offer.is_approved:
        return t.Done()
    async with home_operator(host.options) as operator:
        grant = t.TrackerGrantBody(peer_id=offer.peer_id)
        invite = await operator.create_cluster_invite(grant, offer.secret_hash, APPROVAL_SECONDS)
    return t.Done(revision=invite.revision)


@handles(Devices.reject_tracker)
async def reject_tracker(host: Host, group: str, device: str) -> t.Done:
    offer = await _find_offer(host, group, device)
    done = await host.write(c.RemoveTrackerOffer(group, offer.peer_id))
    if offer.peer_id == (await host.engine()).peer_id:
        await _remove_own_offers(host)
        if not has_tracker(host.options.home_folder):  # Otherwise `start_approved_tracker` cleans up.
            saved_offer.withdraw_offer(host.options.home_folder)
    return done


async def _remove_own_offers(host: Host) -> None:
    """Remove this device's offers and their approval. One secret stands behind its offers in all groups."""
    peer_id = (await host.engine()).peer_id
    for group in await list_groups(host, own=True):
        if group.role:
            await host.write(c.RemoveTrackerOffer(group.name, peer_id))


async def _find_offer(host: Host, group: str, device: str) -> TrackerOfferView:
    # Any member can choose a device's name, and must not get the CA's key in place of the user who was meant.
    if "/" not in device and not is_peer_id(device):
        raise usage_error("Name both the user and the device. Nothing was changed.", "Use USER/DEVICE.")
    offers = (await host.read(t.ListReplicas(group))).tracker_offers
    for offer in offers:
        if device in (offer.peer_id, device_label(offer)):
            return offer
    hint = f"Run on that device: {command_line('cluster offer', group)}"
    if match := closest_name(device, [device_label(offer) for offer in offers]):
        hint = f"Did you mean {match}? {hint}"
    raise NotFoundError(
        f"{device} has not offered to run a tracker. Nothing was changed.",
        code="no-offer",
        hint=hint,
    )


async def start_approved_tracker(host: Host) -> None:
    """Join the cluster and run a tracker, if this device has offered to and an operator has approved.

    If that cannot work, undo it, and keep the reason for the status. Raises `TrimaranError` and `OSError`, after which
    the call can be repeated.
    """
    home = host.options.home_folder
    if host.running_engine is None or not saved_offer.has_offer(home):
        return
    if not has_tracker(home) and not await _is_approved(host):
        return
    try:
        if not has_tracker(home):
            async with host.account() as account:
                await saved_offer.check_can_join(account.trackers)
                await saved_offer.join_with_offer(host.options, account.trackers)
        await host.run_tracker()
        await _wait_until_admitted(host)
    except (ConfigError, ConflictError, NodeError) as error:
        hint = "" if isinstance(error, ConfigError | NodeError) else error.hint
        await _undo_offer(host, f"{as_sentence(str(error))} {hint}".strip())
    else:
        own_url = tracker_loopback_url(load_config(tracker_folder(home)))
        await _use_trackers(host, [own_url, *host.options.tracker_urls])
    saved_offer.withdraw_offer(home)  # This comes last, so that an interrupted start is continued.


async def _undo_offer(host: Host, reason: str) -> None:
    log.warning("the offer to run a tracker has failed: %s", reason)
    await _remove_own_offers(host)  # This comes first, so that the node is not admitted meanwhile.
    if node_id := tracker_node_id(host.options.home_folder):
        nodes = (await host.read(t.Status(linearizable=True))).nodes
        if any(node.id == node_id and node.role != "learner" for node in nodes):
            return  # The tracker has joined, so the failure is not that of the offer.
        await _leave_cluster(host)
    host.tracker_offer_failure = reason


async def _is_approved(host: Host) -> bool:
    peer_id = (await host.engine()).peer_id
    for group in await list_groups(host, own=True):
        offers = (await host.read(t.ListReplicas(group.name))).tracker_offers if group.role else []
        if any(offer.peer_id == peer_id and offer.is_approved for offer in offers):
            return True
    return False


async def _wait_until_admitted(host: Host) -> None:
    """Wait until the home's tracker votes.

    Raises `ConflictError` if it gets no contact with a working cluster, and `NotFoundError` if it is deleted meanwhile.
    """
    node = load_config(tracker_folder(host.options.home_folder))
    url, since = tracker_loopback_url(node), time.monotonic()
    async with TrackerClient([url], ca=node.folder.ca) as client:
        while time.monotonic() - since < host.settings.timings.admission_seconds:
            if await asyncio.to_thread(tracker_node_id, host.options.home_folder) != node.node_id:
                raise NotFoundError("This device's tracker was stopped.", code="not-found")
            status = await client.probe(url, NODE_SECONDS_MAX)
            if status is not None and status.ready:
                return
            engine = host.running_engine
            # Neither an outage nor a long catch-up shows that the tracker cannot work.
            if engine is None or not engine.agent.has_current_views or (status is not None and status.quorum):
                since = time.monotonic()
            await asyncio.sleep(POLL_SECONDS)
    raise ConflictError(
        "This device's tracker got no connection to the other trackers, and was deleted again.",
        code="conflict",
        hint="A firewall may block it. Offer this device again from another network.",
    )


async def _use_trackers(host: Host, urls: list[str]) -> None:
    await config.change(host, {"trackers": ",".join(dict.fromkeys(urls))})


@handles(Devices.stop_tracker)
async def stop_tracker(host: Host) -> r.StoppedTracker:
    if not has_tracker(host.options.home_folder):
        raise ConflictError("This device runs no tracker.", code="conflict")
    if saved_offer.has_offer(host.options.home_folder):
        await _remove_own_offers(host)
    result = await _leave_cluster(host)
    saved_offer.withdraw_offer(host.options.home_folder)
    return result


async def _leave_cluster(host: Host) -> r.StoppedTracker:
    """Remove the home's node from the cluster, if it is a member, and delete it. Raises `TrimaranError` and `OSError`."""
    node = load_config(tracker_folder(host.options.home_folder))
    own_key = _key_of(node.folder.certificate)
    with translated_errors():
        # The tracker's keys suffice, so this also works after a logout.
        async with host.trackers() as trackers:
            status = await trackers.send(t.Status(linearizable=True))
            others = [view for view in status.nodes if view.key_fingerprint != own_key]
            book = await asyncio.to_thread(node.folder.address_book)
            urls = [*trackers.trackers, *chain(*book.values())]
            other = await _find_any(trackers, status.cluster_id, others, urls)
        if len(others) < len(status.nodes):
            await _remove_node(host, node, other.url)
    await host.delete_tracker(node.node_id)
    if (own_url := tracker_loopback_url(node)) in host.options.tracker_urls:
        await _use_trackers(host, [other.url, *(url for url in host.options.tracker_urls if url != own_url)])
    return r.StoppedTracker(tracker=node.node_id, remaining=[view.id for view in others])


async def _find_any(
    trackers: TrackerClient, cluster_id: str, nodes: list[t.NodeView], known_urls: list[str]
) -> FoundNode:
    """Return one of the other nodes that this device can connect to, as it must without a tracker of its own."""
    if not nodes:
        raise ConflictError(
            "This device runs the only tracker, so sync would end for everyone. Nothing was changed.",
            code="conflict",
            hint=f"Move the tracker instead. Run on the device that is to have it: {command_line('cluster take-over')}",
        )
    for node in sorted(nodes, key=lambda node: not node.reachable):
        with suppress(Unavailable):
            urls = list(dict.fromkeys([*node.urls, *known_urls]))
            return await trackers.find_node(cluster_id, node.id, urls, NODE_SECONDS_MAX)
    raise UnavailableError(
        "This device cannot connect to any other tracker, so it could not sync without its own. Nothing was changed.",
        code="cluster-unavailable",
        hint=f"On another device with a tracker, turn on “{SWITCH_LABEL}”.",
    )


async def _remove_node(host: Host, node: NodeConfig, other_url: str) -> None:
    """Have the node at `other_url` remove the home's, which could not finish that itself. Raises `TrackerError`."""
    folder, options = node.folder, host.options.with_trackers(other_url)
    if not folder.operator.exists():
        name = signed_in_user(options.home_folder) or node.node_id
        await issue_operator_certificate(options, folder.path, name, None)
    operator_key = _key_of(folder.operator)  # The folder is set aside after the removal.
    async with tracker_client(options, certificate=(folder.operator, folder.operator_key)) as client:
        operator = client.with_timeout(REMOVAL_SECONDS_MAX)
        await operator.send_to(other_url, t.RemoveNode(node.node_id))
        # A removal spares the operator who has asked for it.
        await operator.send_to(other_url, c.RevokeOperator(operator_key))


def _key_of(certificate: Path) -> str:
    return certificates.key_fingerprint(certificates.load_certificate(certificate).public_key())


async def is_proposal_closed(host: Host) -> bool:
    """Return whether the user has answered the web UI's proposal to add trackers."""
    return bool(await asyncio.to_thread((await host.engine()).database.setting, PROPOSAL_SETTING))


async def close_proposal(host: Host) -> None:
    await asyncio.to_thread((await host.engine()).database.put_setting, PROPOSAL_SETTING, b"1")


async def pending_approvals(host: Host, group: str, role: str | None) -> list[str]:
    """Return a sentence for each replica and tracker offer in a group that this user can approve on this device."""
    is_admin, is_operator = role in ("owner", "admin"), has_tracker(host.options.home_folder)
    if not role or not (is_admin or is_operator):
        return []
    listed = await host.read(t.ListReplicas(group))
    sentences = [
        f"{device_name(replica)} offers to store all files and versions of {group}."
        for replica in listed.replicas
        if is_admin and not replica.accepted
    ]
    offers = [offer for offer in listed.tracker_offers if is_operator and not offer.is_approved]
    if offers:
        # A member must not be able to prompt an operator for the CA's key when no tracker is needed.
        problem = await read_tracker_redundancy(host)
        if problem is not None and problem.missing_trackers:
            sentences += [f"{device_name(offer)} offers to keep {group} online." for offer in offers]
    return sentences
