"""RPC handlers with which a member's device offers to run a tracker, and an operator approves that."""

from __future__ import annotations

import asyncio
from typing import Final

from cluster.api import types as t
from peer.embedded_tracker import offer as saved_offer
from peer.embedded_tracker.operator import home_operator, require_operator
from peer.rpc.admin.groups import list_groups
from peer.rpc.admin.redundancy import tracker_redundancy_problem
from peer.rpc.admin.replication import device_label
from peer.rpc.host import Host, call_daemon, handles
from state_machine import commands as c
from state_machine.schema.names import is_peer_id
from state_machine.schema.views import TrackerOfferView
from trimaran.client import Client
from trimaran.errors import ConflictError, NotFoundError, usage_error
from trimaran.hints import command_line
from trimaran.home import has_tracker
from trimaran.rpc.devices import Devices
from trimaran.spelling import closest_name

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
        # One secret stands behind this device's offers in all groups.
        for other in await list_groups(host, own=True):
            if other.role and other.name != group:
                await host.write(c.RemoveTrackerOffer(other.name, offer.peer_id))
        saved_offer.withdraw_offer(host.options.home_folder)
    return done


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

    Raises `TrimaranError`, `NodeError` and `OSError`, after which the call can be repeated.
    """
    home, engine = host.options.home_folder, host.running_engine
    if engine is None or not saved_offer.has_offer(home):
        return
    for group in await list_groups(host, own=True):
        if not group.role or has_tracker(home):
            continue
        offers = (await host.read(t.ListReplicas(group.name))).tracker_offers
        if any(offer.peer_id == engine.peer_id and offer.is_approved for offer in offers):
            async with host.account() as account:
                await saved_offer.join_with_offer(host.options, account.trackers)
    if has_tracker(home):
        await host.run_tracker()
        saved_offer.withdraw_offer(home)  # This comes last, so that a failed start is retried.


async def pending_approvals(host: Host, group: str, role: str | None) -> list[str]:
    """Return a sentence for each replica and tracker offer in a group that this user can approve on this device."""
    is_admin, is_operator = role in ("owner", "admin"), has_tracker(host.options.home_folder)
    if not role or not (is_admin or is_operator):
        return []
    listed = await host.read(t.ListReplicas(group))
    sentences = [
        f"{device_label(replica)} offers to store a replica of {group}."
        for replica in listed.replicas
        if is_admin and not replica.accepted
    ]
    offers = [offer for offer in listed.tracker_offers if is_operator and not offer.is_approved]
    if offers:
        # A member must not be able to prompt an operator for the CA's key when no tracker is needed.
        async with host.account() as account:
            problem = await tracker_redundancy_problem(host, (await account.trackers.status()).nodes)
        if problem is not None and problem.needs_tracker:
            sentences += [f"{device_label(offer)} offers to keep {group} online." for offer in offers]
    return sentences
