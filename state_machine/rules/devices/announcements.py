"""Rules for announcements, in which a peer reports its addresses and the versions that it has.

A *fact* (`SwarmUpdate`) is the part of an announcement that concerns one version. It states the current
condition rather than a difference, so repeating it is safe.

`plan_announcement` is read-only, and returns the response and the changes. `announce_peers` applies the
changes. A node also calls `plan_announcement` before it proposes a command, because an announcement without
changes needs no log entry. Most of the logic enforces the quotas on swarm entries. The node that proposes an
announcement has already validated its addresses and limited its size.
"""

from __future__ import annotations

import heapq
from collections.abc import Set
from typing import Any, Final

from msgspec import Struct, field
from msgspec.structs import replace

from state_machine import limits
from state_machine.cluster_version import CLUSTER_VERSION_1_1, CLUSTER_VERSION_1_3
from state_machine.commands import Announcement, AnnouncePeers, SwarmUpdate
from state_machine.draft import Draft, WorkBudget
from state_machine.outcomes import AnnounceResult, DroppedUpdate, DropReason
from state_machine.rules.registry import rule
from state_machine.rules.swarms import end_lease
from state_machine.state.meter import metered
from state_machine.state.rows import Peer, SwarmEntry, file_key, swarm_key
from state_machine.state.state import State

from .swarm_events import (
    FEW_PEERS_MAX,
    count_sources_up_to_limit,
    emit_new_source_events,
    emit_peer_online_events,
)

_EXCHANGED_VERSIONS_MAX: Final = 16  # The number of recent versions that `_swarm_to_leave` examines.


class AnnouncementPlan(Struct):
    """The changes that one announcement makes. A plan is falsy if it is empty."""

    has_returned: bool = False  # The peer begins a lease, or has new addresses.
    ends_lease: bool = False  # If set, the plan has no other changes.
    peer: Peer | None = None  # The peer's new row, if it changes.
    # New and changed entries, by swarm key.
    swarm_entries: dict[str, SwarmEntry] = field(default_factory=dict)
    left_swarms: list[str] = field(default_factory=list)  # Swarm keys.

    def __bool__(self) -> bool:
        return self != AnnouncementPlan()


def plan_announcement(state: State, announcement: Announcement) -> tuple[AnnounceResult, AnnouncementPlan]:
    """Return the response to an announcement and the changes that it would make. Does not modify the state."""
    plan = AnnouncementPlan()
    peer = state.peers.get(announcement.peer_id)
    if peer is None or peer.user != announcement.user or _is_logged_out(state, peer):
        return AnnounceResult(known=False, needs_full_announcement=True), plan
    has_lease = announcement.peer_id in state.leases
    if announcement.leaving:
        plan.ends_lease = has_lease
        return AnnounceResult(known=True, needs_full_announcement=False), plan

    addresses = announcement.addresses or peer.addresses
    plan.has_returned = not has_lease or addresses != peer.addresses
    # The trackers know the peer's full list if this announcement is one, or is the last part of a split one
    # (`ends_full_announcement`). An earlier full list stays valid only as long as the lease under which it was sent.
    has_full_list = (
        announcement.is_full
        or announcement.ends_full_announcement
        or (peer.has_full_announcement and has_lease)
    )
    # Items that must wait for a sweep are not lost, because the peer is asked for a full announcement again.
    if has_full_list and any(must_wait(state, announcement, fact.group) for fact in announcement.updates):
        has_full_list = False
    machine = announcement.machine or peer.machine
    changed = replace(peer, addresses=addresses, has_full_announcement=has_full_list, machine=machine)
    # Replaying a log entry of an earlier cluster version must give the state that it gave then.
    if announcement.release and state.cluster_version >= CLUSTER_VERSION_1_1:
        changed = replace(changed, release=announcement.release)
    if changed != peer:
        plan.peer = changed
    dropped: list[DroppedUpdate] = []
    _plan_swarm_entries(state, plan, announcement, dropped)
    return AnnounceResult(known=True, needs_full_announcement=not has_full_list, dropped=tuple(dropped)), plan


def _is_logged_out(state: State, peer: Peer) -> bool:
    """Return whether a person's device has lost its login. An announcement that was on its way must begin no lease."""
    return (
        not peer.login_revision and peer.user in state.users and state.cluster_version >= CLUSTER_VERSION_1_3
    )


def must_wait(state: State, announcement: Announcement, group: str) -> bool:
    """Return whether the user has rejoined a group before the peer's tombstoned entries there were swept."""
    is_tombstoned = state.is_tombstoned(group, announcement.peer_id)
    return is_tombstoned and state.members.get(group, announcement.user) is not None


def _plan_swarm_entries(
    state: State, plan: AnnouncementPlan, announcement: Announcement, dropped: list[DroppedUpdate]
) -> None:
    peer_id = announcement.peer_id
    joined = state.peer_swarms(peer_id).keys()
    announced = _announced_swarm_entries(state, announcement, joined, dropped)
    for key, swarm_entry in announced.items():
        if swarm_entry is None:
            if key in joined:
                plan.left_swarms.append(key)
        elif key not in joined or _differs(state.swarm_entries.get(key, peer_id), swarm_entry):
            plan.swarm_entries[key] = swarm_entry
    if announcement.is_full:
        plan.left_swarms.extend(sorted(joined - announced.keys()))
        return
    # The peer is reachable again, so unhide it also in the swarms that it did not mention.
    keys = state.hidden_swarms_by_peer.get(peer_id, ())
    for key in heapq.nsmallest(limits.SWARM_ENTRIES_PER_COMMAND_MAX, metered(keys)):
        if key not in announced:
            hidden = state.swarm_entries.get(key, peer_id)
            assert hidden is not None
            plan.swarm_entries[key] = SwarmEntry(hidden.complete, is_in_replica=hidden.is_in_replica)


def _differs(current: SwarmEntry | None, announced: SwarmEntry) -> bool:
    """Return whether an announcement changes a swarm entry. Unhiding is a change, but pending reports are not."""
    return (
        current is None
        or current.hidden
        or (current.complete, current.is_in_replica) != (announced.complete, announced.is_in_replica)
    )


def _announced_swarm_entries(
    state: State, announcement: Announcement, joined: Set[str], dropped: list[DroppedUpdate]
) -> dict[str, SwarmEntry | None]:
    """Return the announced entries by swarm key. A value of None means that the peer leaves the swarm.

    `joined` has the keys of the peer's current swarms. Each item has one of three results:

    - Accepted: it is in the returned dictionary.
    - Dropped: it is appended to `dropped`, and the peer stops serving it. This applies to invalid items, and
      to a replica's items over a quota.
    - Omitted silently: it is not listed, but the peer keeps serving it, so peer exchange can still find it.
      This applies to other peers' items over a quota, and to items that must wait for a sweep.
    """
    announced: dict[str, SwarmEntry | None] = {}
    # Swarms that are left in exchange for newer versions. They override other items.
    given_up: dict[str, None] = {}
    added = 0  # The accepted new entries, which the counts in the state do not include yet.
    budget = WorkBudget(limits.ROWS_SCANNED_PER_COMMAND_MAX)
    for fact in announcement.updates:
        key = swarm_key(fact.group, fact.name, fact.manifest_id)
        is_new = not fact.gone and key not in joined and announced.get(key) is None
        reason = _item_drop_reason(state, announcement.user, fact)
        if reason is None and state.is_tombstoned(fact.group, announcement.peer_id):
            continue  # The sweep must remove the old entries first; see `must_wait`.
        if reason is None and is_new:
            reason = _quota_drop_reason(state, announcement, fact, key, added, budget)
            if reason is not None and (old_key := _swarm_to_leave(state, announcement, fact)) is not None:
                # Accept the item despite the quota, in exchange for the entry of an earlier version.
                given_up[old_key] = None
                reason = None
            if reason is not None and not _is_replica(state, announcement, fact):
                continue  # Omitted silently.
        if reason is not None:
            dropped.append(DroppedUpdate(fact.group, fact.name, fact.manifest_id, reason))
            continue
        if is_new:
            added += 1
        announced[key] = (
            None
            if fact.gone
            else SwarmEntry(fact.complete, is_in_replica=fact.is_in_replica and fact.complete)
        )
    return announced | given_up


def _item_drop_reason(state: State, user: str, fact: SwarmUpdate) -> DropReason | None:
    """Return why an item of an announcement is invalid, or None."""
    if state.members.get(fact.group, user) is None:
        return DropReason.NOT_A_MEMBER
    if state.newest_version_with_manifest(fact.group, fact.name, fact.manifest_id) is None:
        return DropReason.VERSION_NOT_LISTED
    return None


def _quota_drop_reason(
    state: State, announcement: Announcement, fact: SwarmUpdate, key: str, added: int, budget: WorkBudget
) -> DropReason | None:
    """Return which quota prevents a peer from joining a swarm, or None.

    `added` is the number of swarms that the peer has already joined in this announcement. The limits named
    `_FREE` are soft: a replica may exceed them. The publisher's first seeder may exceed every limit but
    `SWARM_ENTRIES_PER_FILE_MAX`.
    """
    swarms = len(state.peer_swarms(announcement.peer_id)) + added
    version = state.newest_version_with_manifest(fact.group, fact.name, fact.manifest_id)
    is_publisher = version is not None and version.shared_by == announcement.user
    is_replica = _is_replica(state, announcement, fact)
    user_entries = state.swarm_quota_used(announcement.user) + added
    file_entries = state.entry_counts_by_file.get(file_key(fact.group, fact.name), 0)
    if file_entries >= limits.SWARM_ENTRIES_PER_FILE_MAX:
        return DropReason.FILE_QUOTA
    # Readers and access keys get half of the quota, which reserves entries for trusted copies. The last
    # quarter of a quota is reserved for swarms with few peers.
    is_trusted = state.is_trusted_member(fact.group, announcement.user)
    file_quota = limits.SWARM_ENTRIES_PER_FILE_FREE // (1 if is_trusted else 2)
    is_nearly_full = user_entries >= limits.SWARM_ENTRIES_PER_USER_FREE or 4 * file_entries >= 3 * file_quota
    if file_entries >= file_quota and not is_replica:
        reason = DropReason.FILE_QUOTA
    elif swarms >= limits.SWARM_ENTRIES_PER_PEER_MAX:
        reason = DropReason.PEER_QUOTA
    elif user_entries >= limits.SWARM_ENTRIES_PER_USER_MAX:
        reason = DropReason.USER_QUOTA
    elif (
        is_nearly_full
        and not is_replica
        and _has_enough_peers(state, key, budget, only_seeders=fact.complete)
    ):
        reason = DropReason.ENOUGH_PEERS
    else:
        return None
    # The publisher's first seeder is exempt from these quotas, or a new version would have no source.
    if is_publisher and fact.complete and _lacks_seeder_of(state, key, announcement.user, budget):
        return None
    return reason


def _has_enough_peers(state: State, key: str, budget: WorkBudget, *, only_seeders: bool) -> bool:
    """Return whether a swarm has enough online peers. Assume so if the swarm is too large for the budget."""
    swarm = state.swarm_entries.rows(key)
    if len(swarm) < FEW_PEERS_MAX:
        return False
    if not budget.take(len(swarm)):
        return True
    return (
        count_sources_up_to_limit(state, key, swarm.newest_first(), only_seeders=only_seeders)
        >= FEW_PEERS_MAX
    )


def _swarm_to_leave(state: State, announcement: Announcement, fact: SwarmUpdate) -> str | None:
    """Return the swarm of an earlier version that the peer can leave to join the current version's, or None.

    Syncing devices offer old versions from their trash, which would otherwise use up the quota that the fleet
    needs for the current version. Trusted copies are never exchanged, and neither are the last few peers of a
    swarm.
    """
    group, name = fact.group, fact.name
    file = state.files.get(group, name)
    if file is None or file.manifest_id != fact.manifest_id:
        return None
    if state.is_trusted_member(group, announcement.user):
        return None
    for number in range(file.number - _EXCHANGED_VERSIONS_MAX, file.number):
        if (version := state.version(group, name, number)) is not None:
            key = swarm_key(group, name, version.manifest_id)
            peers = state.swarm_entries.rows(key)
            if announcement.peer_id in peers and len(peers) > FEW_PEERS_MAX:
                return key
    return None


def _is_replica(state: State, announcement: Announcement, fact: SwarmUpdate) -> bool:
    replica = state.replicas.get(fact.group, announcement.peer_id)
    return replica is not None and replica.is_accepted


def _lacks_seeder_of(state: State, key: str, user: str, budget: WorkBudget) -> bool:
    """Return whether the user has no seeder and at most a few leechers in the swarm.

    The limit on leechers prevents a user from bypassing the quota by repeatedly turning a new seeder into a
    leecher.
    """
    swarm, own_peers = state.swarm_entries.rows(key), state.peers_by_user.get(user, {})
    # Find the user's peers in the swarm by scanning the smaller set. Without the budget, deny the exemption.
    candidates = swarm if len(swarm) < len(own_peers) else own_peers
    if len(candidates) > FEW_PEERS_MAX and not budget.take(len(candidates)):
        return False
    group = key.partition("/")[0]
    own = [
        swarm_entry
        for peer_id, swarm_entry in swarm.select(candidates).items()
        if peer_id in own_peers and not state.is_tombstoned(group, peer_id)
    ]
    return len(own) <= FEW_PEERS_MAX and not any(swarm_entry.complete for swarm_entry in own)


@rule
def announce_peers(state: State, command: AnnouncePeers, draft: Draft) -> Any:
    values = []
    for announcement in command.announcements:
        value, plan = plan_announcement(state, announcement)
        if plan:
            _apply_plan(state, draft, announcement.peer_id, plan, command.at_ms)
        values.append(value)
    return tuple(values)


def _apply_plan(state: State, draft: Draft, peer_id: str, plan: AnnouncementPlan, at_ms: int) -> None:
    if plan.ends_lease:
        end_lease(state, peer_id, at_ms)
        return
    if plan.peer is not None:
        state.peers.put(peer_id, plan.peer)
    # Begin or renew the lease. Its value is the revision of the latest renewal.
    state.leases.put(peer_id, draft.revision)
    for key in plan.left_swarms:
        state.swarm_entries.drop(key, peer_id)
    offers = []  # The swarms in which the peer is a new source: it joined, was unhidden or became a seeder.
    for key, planned in plan.swarm_entries.items():
        before = state.swarm_entries.get(key, peer_id)
        swarm_entry = planned
        # Keep ignoring the members who last reported the peer, so that they cannot hide it again at once.
        if before is not None and before.ignored:
            swarm_entry = replace(planned, ignored=before.ignored, ignored_until_ms=before.ignored_until_ms)
        state.swarm_entries.put(key, peer_id, swarm_entry)
        if before is None or before.hidden or (swarm_entry.complete and not before.complete):
            offers.append(key)
    if plan.has_returned:
        emit_peer_online_events(state, draft, peer_id)
    else:
        emit_new_source_events(state, draft, peer_id, offers)
