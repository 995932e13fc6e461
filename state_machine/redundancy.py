"""Read-only reports on a group's redundancy: its replicas, its files at risk, and its removed files.

A file is *at risk* if at most one device that counts has its current version. A version is *weak* if online
replicas store it on fewer than two devices. `CopyCounter` decides which devices count.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterator
from dataclasses import dataclass, field
from itertools import islice
from operator import itemgetter
from typing import Final, NamedTuple

from trimaran.reports import CopyCount, Device, TrackerCandidate

from . import limits
from .copies import CopyCounter
from .rules.content.removed_files import may_see_removed
from .schema.invites import TrackerGrant
from .schema.timestamps import rfc3339
from .schema.views import RemovedView, ReplicaView, ShareAtRisk, TrackerOfferView, WeakVersion
from .state.rows import File, RemovedFile, replica_key
from .state.state import State

NAMES_SHOWN_MAX: Final = 5


def tracker_offer_views(
    state: State, copy_counter: CopyCounter, group: str, node_ids: Container[str], now_ms: int
) -> list[TrackerOfferView]:
    """Return the offers of the devices that have not joined the cluster yet. `node_ids` are the cluster's members."""
    members = {device.peer_id for node_id, device in state.tracker_devices.items() if node_id in node_ids}
    invites = state.invites_in_scope(TrackerGrant).values()
    approved = {invite.grant.peer_id for invite in invites if invite.expires_ms > now_ms}
    return [
        TrackerOfferView(
            **copy_counter.device_fields(peer_id), is_approved=peer_id in approved, secret_hash=secret_hash
        )
        for peer_id, secret_hash in state.tracker_offers.rows(group).items()
        if peer_id not in members and (secret_hash or peer_id in approved)
    ]


def tracker_candidates(
    state: State, copy_counter: CopyCounter, group: str, node_ids: Collection[str]
) -> list[TrackerCandidate]:
    """Return some devices that could run a tracker, if the cluster is in homes and needs more nodes."""
    taken = {device.peer_id for node_id in node_ids if (device := state.tracker_devices.get(node_id))}
    if not taken or len(node_ids) >= 3:
        return []
    roles = {user: member.role for user, member in state.human_members(group).items()}
    candidates = (
        TrackerCandidate(**copy_counter.device_fields(peer_id), is_admin=roles[user] != "member")
        for user in sorted(roles, key=lambda user: (roles[user] == "member", user))
        for peer_id, peer in state.user_peers(user).items()
        if peer_id not in taken and peer.login_revision and copy_counter.is_available(peer_id)
    )
    return list(islice(candidates, NAMES_SHOWN_MAX))


def replica_views(state: State, copy_counter: CopyCounter, group: str) -> list[ReplicaView]:
    """Return a view of each replica of the group, including pending replicas."""
    return [
        ReplicaView(
            **copy_counter.device_fields(peer_id),
            accepted=replica.is_accepted,
            counts=peer_id in copy_counter.replicas,
            full=replica.is_full,
            stopped=replica.is_stopped,
            files=0 if replica.is_stopped else len(state.claims.rows(replica_key(group, peer_id))),
        )
        for peer_id, replica in state.replicas.rows(group).items()
    ]


def removed_view(
    state: State, copy_counter: CopyCounter, group: str, key: str, row: RemovedFile, now_ms: int
) -> RemovedView:
    """Return the view of a removed file. `key` is the row's key: the revision of the removal."""
    retained_until_ms = row.removed_ms + limits.REMOVED_RETENTION_MS
    head = row.versions[-1]
    return RemovedView(
        name=row.name,
        file_id=row.file_id,
        size_bytes=head.size_bytes,
        versions=len(row.versions),
        version=head.number,
        removed_by=row.removed_by,
        removed_at=rfc3339(row.removed_ms),
        retained_until=rfc3339(retained_until_ms),
        expired=retained_until_ms < now_ms,
        purged=row.is_purged,
        removal=int(key),
        replicas=[
            Device(**copy_counter.device_fields(peer_id))
            for peer_id in state.replicas_storing_removed(group, row)
        ],
    )


def count_removed_only_on(
    state: State, copy_counter: CopyCounter, group: str, user: str, peer_ids: set[str]
) -> int:
    """Count the removed files that the user may see, and that only the given peers store."""
    return sum(
        copy_counter.are_only_holders(peer_ids, set(state.replicas_storing_removed(group, row)))
        for key, row in state.removed_files.rows(group).items()
        if not row.is_purged and may_see_removed(state, group, user, key, row)
    )


class _Severity(NamedTuple):
    """A sort key for weak versions, compared field by field. The greatest value is the worst.

    A version that is gone is thus worse than one that is offline, which is worse than one that merely lacks
    replicas. Within each class, a current version is worse than an earlier one.
    """

    is_gone: bool = False  # The version has no holder. Only a current version is reported as gone.
    is_off: bool = False  # The version has holders, but none of them serves it now.
    is_current: bool = False


@dataclass
class RiskAssessment:
    """Accumulates a group's redundancy report file by file, so that the caller can yield between files."""

    replicated_since_ms: int  # When the group's first replica was accepted, or 0 if none was.
    files: int = 0
    # Files whose current version is on at most one device.
    names_at_risk: list[str] = field(default_factory=list)
    most_at_risk: ShareAtRisk | None = None
    lost: int = 0  # Earlier versions, published after `replicated_since_ms`, that no peer has.
    weak: int = 0  # Files that have a `WeakVersion`.
    weakest: WeakVersion | None = None
    _worst: _Severity = field(default_factory=_Severity)  # The severity of `weakest`.

    def add(self, copy_counter: CopyCounter, name: str, history: list[File]) -> None:
        """Add one file to the report. `history` has its versions, oldest first."""
        *earlier, current = history
        self.files += 1
        if copy_counter.is_at_risk(name, current):
            self.names_at_risk.append(name)
            self._consider_at_risk(copy_counter, name, current)
        held = [version for version in history if any(copy_counter.holders(name, version))]
        missing = set(earlier).difference(held)
        if self.replicated_since_ms:
            self.lost += sum(version.shared_ms >= self.replicated_since_ms for version in missing)
        worst = max(_weak_versions(copy_counter, name, current, held), key=itemgetter(0), default=None)
        if worst is None:
            return
        self.weak += 1
        severity, version = worst
        # Building the view reads all copies, so it is built only for a new worst case.
        if self.weakest is None or severity > self._worst:
            self.weakest = _weak_view(copy_counter, name, version, severity, held)
            self._worst = severity

    def _consider_at_risk(self, copy_counter: CopyCounter, name: str, version: File) -> None:
        """Keep the first share that needs the user, or else the first that is not about to be copied."""
        if self.most_at_risk is not None and all(_urgency(self.most_at_risk.copies)):
            return
        swarm = copy_counter.swarm_count(name, version)
        copies = copy_counter.count(name, version, swarm.seeders)
        if self.most_at_risk is None or _urgency(copies) > _urgency(self.most_at_risk.copies):
            holders = sorted(copy_counter.holders(name, version), key=copy_counter.offline_ms)
            self.most_at_risk = ShareAtRisk(
                name=name,
                copies=copies,
                holders=[
                    copy_counter.holder_view(peer_id, name, version) for peer_id in holders[:NAMES_SHOWN_MAX]
                ],
                awaited=[
                    Device(**copy_counter.device_fields(peer_id))
                    for peer_id in copy_counter.awaited_peers(name, version)[:NAMES_SHOWN_MAX]
                ],
                has_parts=swarm.leechers > 0,
            )


def _urgency(copies: CopyCount) -> tuple[bool, bool]:
    return not copies.is_copying, not copies.has_unverified_spare


def _weak_versions(
    copy_counter: CopyCounter, name: str, current: File, held: list[File]
) -> Iterator[tuple[_Severity, File]]:
    """Yield the weak versions of a file with their severity, newest first, so that the newest wins a tie.

    `held` are the versions that have a holder, oldest first.
    """
    # A missing current version is reported if nothing else is left, or if an earlier version is online to
    # revert to. Otherwise an offline earlier version is reported first.
    is_current_missing = not held or held[-1] != current
    if is_current_missing and (not held or any(copy_counter.is_online(name, version) for version in held)):
        yield _Severity(is_gone=True, is_current=True), current
    for version in reversed(held):
        if len(copy_counter.online_replica_devices(name, version)) < 2:
            is_off = not copy_counter.is_online(name, version)
            yield _Severity(is_off=is_off, is_current=version is current), version


def _weak_view(
    copy_counter: CopyCounter, name: str, version: File, severity: _Severity, held: list[File]
) -> WeakVersion:
    """Describe a weak version. Unless it is gone, it must be one of the `held` versions."""
    # This is the newest version that can be downloaded now, or 0 if there is none.
    last_held = max(
        (candidate.number for candidate in held if copy_counter.is_online(name, candidate)), default=0
    )
    # `offline_ms` is 0 for an online peer, so online holders sort first and are not in `offline`.
    holders = sorted(copy_counter.holders(name, version), key=copy_counter.offline_ms)
    offline = [peer_id for peer_id in holders if copy_counter.offline_ms(peer_id)]
    offline.sort(key=lambda peer_id: peer_id not in copy_counter.replicas)  # Replicas first.
    return WeakVersion(
        name=name,
        version=version.number,
        is_current=severity.is_current,
        holder=None if severity.is_gone else copy_counter.holder_view(holders[0], name, version),
        last_held=last_held,
        offline=[copy_counter.holder_view(peer_id, name, version) for peer_id in offline[:NAMES_SHOWN_MAX]],
        # Unrelated to a replica's claim: a peer that is not a holder says that it has the version.
        is_claimed=severity.is_gone and copy_counter.has_seeder(name, version),
    )
