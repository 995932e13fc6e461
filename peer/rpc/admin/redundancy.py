"""The redundancy report of a group. The trackers compute the counts, and this module words them.

It answers two independent questions. The files are safe if the current version of each share is complete on two
devices. Sync continues if the trackers keep their Raft majority without any one device. A group with replicas also
learns whether they have its whole history.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final, NamedTuple
from urllib.parse import urlsplit

import msgspec

from cluster.api import types as t
from cluster.client.faults import Location, Reader, diagnose_cluster, name_trackers, working_voters
from cluster.client.survey import ClusterStatus, NodeStatus, fetch_status
from peer.embedded_tracker.node import tracker_node_id
from peer.rpc.admin.replication import device_label, device_name
from peer.rpc.host import Host, handles
from peer.sync.status.public_reasons import AHEAD, NO_SPACE, UNSTORABLE
from state_machine.schema.names import is_key_user
from state_machine.schema.views import ShareAtRisk
from trimaran import reports as r
from trimaran.errors import (
    TrimaranError,
)
from trimaran.formatting import add_replica_command, format_count, format_device, format_names, printable
from trimaran.hints import SWITCH_LABEL, command_line
from trimaran.rpc.replicas import Replicas

GROUPS_CHECKED_MAX: Final = 50  # The most groups whose redundancy `status` checks.
RISK_SECONDS_MAX: Final = 5.0
NODE_SECONDS_MAX: Final = 2.0


class _Fault(NamedTuple):
    """Why there is no redundancy (a lowercase phrase), and how to fix that (a sentence)."""

    reason: str
    fix: str
    # How many members' devices can help by offering to run a tracker. That is not offered if the trackers are servers.
    missing_trackers: int = 0
    is_degraded: bool = False  # Whether the trackers are already making up for one that is offline.


def tracker_redundancy_problem(cluster: ClusterStatus, reader: Reader) -> _Fault | None:
    """Return why the trackers would lose their majority if one device failed, or None if they would keep it."""
    voters, running = [node for node in cluster.nodes if node.is_voter], working_voters(cluster)
    devices = _devices_of(running)
    busiest = max(devices, key=devices.count, default="")
    colocated = [node for node, device in zip(running, devices, strict=True) if device == busiest]
    if len(running) - len(colocated) > len(voters) // 2:
        return _connectivity_problem(cluster, reader)
    where = "" if reader.node_id else " on a device with a tracker"
    invite = command_line("invite create", tracker=True)
    if failed := next((node for node in voters if node not in running), None):
        problem = next(
            problem for problem in diagnose_cluster(cluster, reader) if failed.id in problem.trackers
        )
        return _Fault(f"{problem.cause[0].lower()}{problem.cause[1:-1]}", problem.remedy, is_degraded=True)
    if len(voters) < 3:
        return _Fault(
            f"that needs a tracker on 3 devices, and the team has {len(voters)}",
            f"Add one{where}: {invite}",
            missing_trackers=3 - len(voters) if any(node.is_in_home for node in voters) else 0,
        )
    spare = min(reversed(colocated), key=lambda node: node.role == "leader")  # The leader cannot be removed.
    device = f" ({format_device(spare.user, spare.device)})" if spare.user else ""
    return _Fault(
        f"trackers {format_names([node.id for node in colocated])} run on the same device{device}",
        f"Run `{invite}`{where}, use the invite on another device, and then run: {command_line('cluster remove', spare.id)}",
    )


def _connectivity_problem(cluster: ClusterStatus, reader: Reader) -> _Fault | None:
    public = [Location.of(node) for node in cluster.nodes if node.id == cluster.only_public_node]
    if not public:
        return None
    return _Fault(
        f"only {name_trackers(public, reader)} accepts connections from other networks, so the others cannot connect without it",
        f"On another device with a tracker, turn on “{SWITCH_LABEL}”, or run: {command_line('config', 'map_port', 'true')}",
    )


def _devices_of(nodes: list[NodeStatus]) -> list[str]:
    """Return the machine id of each node. A server that reports none is identified by the host in its address."""
    # Many homes have the same address.
    hosts = [node.id if node.is_in_home else urlsplit(node.address).hostname or node.id for node in nodes]
    at_host = {host: node.machine for host, node in zip(hosts, nodes, strict=True) if node.machine}
    return [node.machine or at_host.get(host, host) for host, node in zip(hosts, nodes, strict=True)]


@handles(Replicas.redundancy)
async def group_redundancy(host: Host, group: str) -> r.RedundancyStatus:
    risk = await host.read(t.ShowRisk(group), timeout_seconds=RISK_SECONDS_MAX)
    folders = await (await host.current_session()).synced_folders()
    return await _redundancy(host, group, risk, await read_tracker_redundancy(host), folders)


async def read_tracker_redundancy(host: Host) -> _Fault | None:
    """Ask the trackers, and return their `tracker_redundancy_problem`. Raises `TrimaranError`."""
    node_id = await asyncio.to_thread(tracker_node_id, host.options.home_folder)
    async with host.account() as account:
        trackers = account.trackers.with_timeout(RISK_SECONDS_MAX)
        cluster = await fetch_status(trackers, node_seconds_max=NODE_SECONDS_MAX)
    return tracker_redundancy_problem(cluster, Reader(account.user, node_id))


async def redundancy_by_group(
    host: Host, names: list[str], of_trackers: _Fault | None
) -> list[r.RedundancyStatus]:
    """Return the redundancy of each group. `of_trackers` is the result of `tracker_redundancy_problem`."""
    found = []
    with suppress(TrimaranError):  # The rest of the status is useful without this report.
        folders = await (await host.current_session()).synced_folders()
        async with host.account() as account:
            for group in names[:GROUPS_CHECKED_MAX]:
                risk = await account.trackers.with_timeout(RISK_SECONDS_MAX).show_risk(group)
                found.append(await _redundancy(host, group, risk, of_trackers, folders))
    return found


async def _redundancy(
    host: Host, group: str, risk: t.RiskResponse, of_trackers: _Fault | None, folders: list[r.SyncFolder]
) -> r.RedundancyStatus:
    missing_trackers = of_trackers.missing_trackers if of_trackers is not None else 0
    if of_trackers is not None and missing_trackers:
        of_trackers = of_trackers._replace(fix=_add_tracker_hint(group, risk, missing_trackers))
    which = "one more" if of_trackers is not None and of_trackers.is_degraded else "a"
    durability = await _durability(host, group, risk, folders)
    if missing_trackers == 2 and durability.answer == "yes":
        reason = (
            "they are on at least two devices, but the lists of members and versions "
            "are only on the device that runs the tracker"
        )
        durability = msgspec.structs.replace(durability, reason=reason)
    return r.RedundancyStatus(
        group=group,
        files=risk.files,
        at_risk=risk.at_risk,
        durability=durability,
        availability=_answer(f"Does sync continue if {which} device is off?", of_trackers),
        replication=_replication(group, risk) if risk.replicas else None,
        replicas=msgspec.convert(risk.replicas, list[r.Replica], from_attributes=True),
        tracker_offers=msgspec.convert(risk.tracker_offers, list[r.TrackerOffer], from_attributes=True),
        needs_tracker=missing_trackers > 0,
        missing_trackers=missing_trackers,
        tracker_candidates=risk.tracker_candidates,
        offer_failure=host.tracker_offer_failure,
    )


def _answer(question: str, fault: _Fault | None) -> r.SafetyAnswer:
    if fault is None:
        return r.SafetyAnswer(question=question, answer="yes")
    return r.SafetyAnswer(question=question, answer="no", reason=fault.reason, next_step=fault.fix)


async def _durability(
    host: Host, group: str, risk: t.RiskResponse, folders: list[r.SyncFolder]
) -> r.SafetyAnswer:
    question = f"Are the files of {group} safe if a device is lost?"
    for folder in folders:
        # The trackers know nothing of unpublished changes. In the other states, those are about to be published.
        is_delayed = folder.sync_state not in (
            r.SyncState.UP_TO_DATE,
            r.SyncState.SYNCING,
            r.SyncState.WAITING,
        )
        if folder.group == group and folder.publishes and folder.unpublished and is_delayed:
            reason = f"this device has changes to {folder.name} that are not shared yet"
            return _answer(
                question, _Fault(reason, f"Its synced folder says why: {command_line('sync list')}")
            )
    share = risk.most_at_risk
    if share is None:
        return _answer(question, None)
    if share.copies.is_copying:
        reason = f"the latest changes to {share.name} are being copied"
        return r.SafetyAnswer(question=question, answer="soon", reason=reason)
    if share.copies.has_unverified_spare:
        others = format_count(share.copies.uncounted, "device")
        reason = f"{share.name} is on {others} of readers or servers, which Trimaran cannot verify"
        return r.SafetyAnswer(question=question, answer="probably", reason=reason)
    fault = await _failed_download(host, group, share) or _copy_problem(group, share)
    if risk.at_risk > 1:
        fault = fault._replace(reason=f"{fault.reason} ({risk.at_risk} files and folders are at risk)")
    return _answer(question, fault)


async def _failed_download(host: Host, group: str, share: ShareAtRisk) -> _Fault | None:
    """Return why an online device that syncs a share cannot download it, if there is such a device."""
    if all(holder.offline_since for holder in share.holders):
        return None  # Then every download fails, and the cause is not on the downloading device.
    response = await host.read(t.ShowRollout(group, share.name), timeout_seconds=RISK_SECONDS_MAX)
    for device in response.rollout.devices:
        if device.sync_status == "failed" and device.reason and not is_key_user(device.user):
            remedies = {
                NO_SPACE: f"Ask {device.user} to free up space on that disk.",
                UNSTORABLE: "Rename them on another device, whose synced folder lists them.",
                AHEAD: "Start the device that published that version, so that it can publish it again.",
            }
            return _Fault(
                f"{device_name(device)} lacks the latest changes to {share.name}: {printable(device.reason)}",
                remedies.get(device.reason, f"Open Trimaran on {device_name(device)} to see what it needs."),
            )
    return None


def _copy_problem(group: str, share: ShareAtRisk) -> _Fault:
    """Return why a share would not survive the loss of a device."""
    name = share.name
    sync_it = f"Sync it on another device: {command_line('sync add', f'{group}/{name}')}"
    if share.has_parts:
        sync_it = "Select all of its files on a device that leaves some out, or sync it on one more device."
    if awaited := format_names([device_name(device) for device in share.awaited]):
        return _Fault(
            f"the latest changes to {name} wait for {awaited}",
            "They are copied when such a device is online again.",
        )
    if absent := [device_name(holder) for holder in share.holders if not holder.counts]:
        devices = format_names(absent)
        return _Fault(f"{name} depends on {devices}, not seen for over a day", f"Start {devices}.")
    if len(share.holders) > 1:
        return _Fault(f"the devices that have {name} are all on the same computer", sync_it)
    if share.holders:
        what = f"all of {name}" if share.has_parts else name
        holder = device_name(share.holders[0])
        if share.holders[0].offline_since:
            return _Fault(
                f"only {holder} has {what}, and it is offline",
                f"Start {holder}. Other devices can copy the files only while it is online.",
            )
        return _Fault(f"only {holder} has {what}", sync_it)
    if share.copies.uncounted:
        return _Fault(f"only one device has {name}, and it belongs to a reader or a server", sync_it)
    if share.has_parts:
        return _Fault(f"no single device has all of {name}", sync_it)
    return _Fault(
        f"no device has the latest version of {name}",
        f"Add it again, or choose an earlier version to restore: {command_line('log', f'{group}/{name}')}",
    )


def _replication(group: str, risk: t.RiskResponse) -> r.SafetyAnswer:
    question = f"Do two replicas of {group} have all its versions?"
    of_replicas, of_files = _replica_problem(group, risk), _file_problem(group, risk)
    # A version that no replica can download comes first, because more replicas would not help.
    is_unavailable = risk.weakest is not None and (risk.weakest.is_claimed or not risk.weakest.holder)
    if is_unavailable and risk.most_at_risk is not None and risk.most_at_risk.copies.is_copying:
        return (
            _answer(question, of_replicas)
            if of_replicas
            else r.SafetyAnswer(question=question, answer="soon")
        )
    fault = (of_files if is_unavailable else None) or of_replicas or of_files
    if fault is None and risk.lost:
        reason = f"except for {format_count(risk.lost, 'earlier version')} that no device has any more"
        return r.SafetyAnswer(question=question, answer="yes", reason=reason)
    return _answer(question, fault)


def _replica_problem(group: str, risk: t.RiskResponse) -> _Fault | None:
    """Return why a group lacks two online replicas on different devices, or None if it has them."""
    counting = [replica for replica in risk.replicas if replica.counts]
    if len({replica.machine for replica in counting}) < 2:
        fault = f"1 of 2 replicas, on {device_name(counting[0])}" if counting else "0 of 2 replicas"
        if pending := [device_name(replica) for replica in risk.replicas if not replica.accepted]:
            fault += f"; awaiting approval: {format_names(pending)}"
        if stopped := format_names([device_name(replica) for replica in risk.replicas if replica.stopped]):
            fix = f"To see why, run on {stopped}: {command_line('replica list')}"
            return _Fault(f"{fault}; stopped: {stopped}", fix)
        return _Fault(fault, _add_replica_hint(group, risk))
    if risk.copies < 2:
        return _Fault(
            "the replication factor is 1",
            f"An admin can raise it: {command_line('group config', group, 'replication_factor', '2')}",
        )
    running = {replica.machine for replica in counting if not replica.offline_since}
    if len(running) < 2:
        off = [replica for replica in counting if replica.machine not in running]
        return _Fault(f"{len(running)} of 2 replicas online", _start_or_remove_hint(group, off))
    return None


def _file_problem(group: str, risk: t.RiskResponse) -> _Fault | None:
    """Return the problem of the least replicated version, or None if every version is on two online replicas."""
    if (weak := risk.weakest) is None:
        return None
    counting = [replica for replica in risk.replicas if replica.counts]
    if weak.is_claimed:
        step = "Share it again if no replica downloads it." if counting else _add_replica_hint(group, risk)
        return _Fault(f"{weak.name} is only on devices of readers or access keys, which do not count", step)
    if not weak.holder:
        return _Fault(
            f"no device has all of the latest version of {weak.name}",
            f"Share it again, or {_give_up_hint(group, weak)}",
        )
    holder = weak.holder
    what = weak.name if weak.is_current else f"version {weak.version} of {weak.name}"
    more = f" and {format_count(risk.weak - 1, 'other file')}" if risk.weak > 1 else ""
    fault = f"fewer than 2 online replicas have {what}{more}"
    # The other replicas download the version from any online holder, unless they are waiting for an offline replica
    # that still counts.
    awaited = {peer.peer_id for peer in weak.offline if peer.is_in_replica or holder.offline_since}
    if off := [replica for replica in risk.replicas if replica.accepted and replica.peer_id in awaited]:
        return _Fault(fault, _start_or_remove_hint(group, off))
    if holder.offline_since:
        lost = "If it is permanently lost" if len(weak.offline) < 2 else "If they are all permanently lost"
        names = format_names(sorted(map(device_name, weak.offline or [holder])))
        return _Fault(fault, f"Start {names}. {lost}, an admin can {_give_up_hint(group, weak)}")
    if len({replica.machine for replica in counting if not replica.full and not replica.offline_since}) >= 2:
        return _Fault(
            fault,
            f"Replication is in progress. If it stalls, run on each replica: {command_line('replica list')}",
        )
    if full := next((replica for replica in counting if replica.full), None):
        raise_quota = command_line("replica add", group, quota="SIZE")
        return _Fault(
            fault, f"{device_name(full)} is full. Free disk space there, or raise its quota: {raise_quota}"
        )
    return _Fault(fault, _add_replica_hint(group, risk))


def _start_or_remove_hint(group: str, off: list[t.ReplicaView]) -> str:
    off = sorted(off, key=device_name)
    names = [device_name(replica) for replica in off]
    first = names[0] if len(names) > 1 else "it"
    removal = command_line("replica remove", group, device_label(off[0]))
    return f"Start {format_names(names)}. If {first} is permanently lost, an admin can remove it: {removal}"


def _give_up_hint(group: str, weak: t.WeakVersion) -> str:
    """Return the step with which the group gives up a lost version, as the end of a sentence."""
    shared = f"{group}/{weak.name}"
    if not weak.is_current:
        return f"remove that version: {command_line('rm', f'{shared}@{weak.version}')}"
    if weak.last_held:
        return f"restore an earlier version: {command_line('restore', f'{shared}@{weak.last_held}')}"
    return f"remove the share: {command_line('rm', shared)}"


def _add_replica_hint(group: str, risk: t.RiskResponse) -> str:
    """Return the step that gains a replica. A replica helps only on a device that has none yet."""
    taken = {replica.machine for replica in risk.replicas if replica.counts}
    for replica in risk.replicas:
        if not replica.accepted and not replica.offline_since and replica.machine not in taken:
            return f"An admin can approve a pending one: {command_line('replica approve', group, device_label(replica))}"
    off = sorted(
        device_name(replica) for replica in risk.replicas if replica.accepted and replica.offline_since
    )
    adding = add_replica_command(group)
    if off:
        return f"Start {format_names(off)}, or add one on another device: {adding}"
    if taken:
        return f"Add one on another device: {adding}"
    return f"Add one: {adding}"


def _add_tracker_hint(group: str, risk: t.RiskResponse, missing_trackers: int) -> str:
    """Return the next step towards a tracker on one more member's device."""
    for offer in risk.tracker_offers:
        if not offer.is_approved and not offer.offline_since:
            approval = command_line("cluster approve", group, device_label(offer))
            return f"{device_name(offer)} offers to run one. To give it full control, run on a device with a tracker: {approval}"
    if joining := [device_name(offer) for offer in risk.tracker_offers if offer.is_approved]:
        return f"Wait for {format_names(joining)} to join."
    offering = command_line("cluster offer", group)
    if missing_trackers == 2 and len(risk.tracker_candidates) == 1:
        return (
            "With two devices, a second tracker lets one of them travel, but sync then needs both to be on. "
            f"To add it, run on {device_name(risk.tracker_candidates[0])}: {offering}"
        )
    return f"Run on another device: {offering}"
