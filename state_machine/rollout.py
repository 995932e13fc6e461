"""Computes the rollout of a version: which of a group's syncing devices have received it.

A device does not report every file. Its `SyncReport` has the revision at which it read the group's files, the
status of a few named files, the status of ranges of file ids, and a default for all other files. A version
that was published after that revision counts as still to be downloaded, so a report stays correct however the
group changes. A device that has a later version also counts as done.
"""

from __future__ import annotations

import heapq
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from typing import Final, Literal

from trimaran.reports import DeviceSyncStatus, Rollout

from . import limits
from .copies import CopyCounter
from .rules.content.files import find_file
from .rules.devices.access_keys import evictable_peers, eviction_candidates
from .schema.invites import KeyGrant
from .schema.sync_reports import PRECEDENCE, SyncStatus
from .state.rows import File, swarm_key
from .state.state import State

SYNCING_PEERS_SHOWN_MAX: Final = 100
LONG_OFF_MS: Final = 3_600_000
_KEY_EXPIRED: Final = "its access key has expired, and it cannot sync until it has a new one"
# Devices that need attention come first.
_ORDER: Final = ("failed", "offline", "fetching", "long_offline", "done", "unwanted")


def summarize(
    state: State,
    copy_counter: CopyCounter,
    group: str,
    name: str,
    version: File,
    *,
    key: str,
    tag: str = "",
    now_ms: int,
    is_locked_out: Callable[[str], bool],
) -> Rollout:
    """Count the devices by sync status, and list first the devices that need attention.

    If `key` is not empty, only the devices of the access key with that name count. `is_locked_out(peer_id)`
    returns whether a rate limit blocks a device. Such a device is still trying to connect, so it never counts
    as long offline.
    """
    counts, rows = Counter[str](), []
    expired = {
        row.key_user for row in state.invites_in_scope(KeyGrant, group).values() if row.has_expired(now_ms)
    }
    for peer_id, sync_status, reason in sync_statuses(state, group, name, version, key, tag):
        if sync_status != "unwanted" and copy_counter.peer(peer_id).user in expired:
            sync_status, reason = "failed", _KEY_EXPIRED
        is_long_off = sync_status == "offline" and copy_counter.offline_ms(peer_id) >= LONG_OFF_MS
        kind = "long_offline" if is_long_off and not is_locked_out(peer_id) else sync_status
        counts[kind] += 1
        rows.append(
            (_ORDER.index(kind), not reason, copy_counter.peer(peer_id).name, peer_id, sync_status, reason)
        )
    return Rollout(
        group=group,
        name=name,
        key=key,
        tag=tag,
        version=version.number,
        current_version=find_file(state, group, name).number,
        done=counts["done"],
        fetching=counts["fetching"],
        failed=counts["failed"],
        offline=counts["offline"] + counts["long_offline"],
        long_offline=counts["long_offline"],
        unwanted=counts["unwanted"],
        is_list_full=is_list_full(state, group, key),
        devices=[
            DeviceSyncStatus(
                **copy_counter.device_fields(peer_id),
                sync_status=sync_status,
                reason=reason,
            )
            for *_, peer_id, sync_status, reason in heapq.nsmallest(SYNCING_PEERS_SHOWN_MAX, rows)
        ],
    )


def is_list_full(state: State, group: str, key: str = "") -> bool:
    """Return whether devices may be missing from a rollout, because the group or an access key is at its limit.

    If `key` is not empty, other access keys are ignored.
    """
    checked: list[Collection[str]] = []  # The keys of one creator can have the same eviction candidates.
    for access_key in state.invites_in_scope(KeyGrant, group).values():
        if key not in ("", access_key.id):
            continue
        candidates = eviction_candidates(state, access_key.key_user)
        if candidates is None or candidates in checked:
            continue
        if not any(evictable_peers(state, candidates)):
            return True
        checked.append(candidates)
    return len(state.sync_reports.rows(group)) >= limits.SYNCING_PEERS_PER_GROUP_MAX


def sync_statuses(
    state: State, group: str, name: str, version: File, key: str = "", tag: str = ""
) -> Iterator[tuple[str, SyncStatus | Literal["offline"], str]]:
    """Yield (peer id, sync status, reason) for each syncing device, or only for those of the access key `key`.

    With `tag`, only the mirrors that follow one of the version's tags want it.
    """
    tags = {
        row.name: row.revision
        for row in find_file(state, group, name).tags
        if (row.number == version.number if tag else row.number >= version.number)
    }
    versions = [listed for listed in state.history(group, name) if listed.number >= version.number]
    revisions = [max(listed.revision, listed.renamed_revision or 0) for listed in versions]
    members: Collection[str] = state.members.rows(group).keys()
    if key:
        members = [row.key_user for row in state.invites_in_scope(KeyGrant, group).values() if row.id == key]
    for peer_id, device in state.sync_reports.rows(group).items():
        if (peer := state.peers.get(peer_id)) is None or peer.user not in members:
            continue  # The device is filtered out, or its access key was revoked.
        report = device.report
        statuses: list[tuple[SyncStatus, str]] = [
            (note.sync_status, note.reason) if report.seen_revision >= tags[note.tag] else ("fetching", "")
            for note in report.notes
            if note.name == name and note.tag in tags
        ]
        if tag and not statuses:
            yield peer_id, "unwanted", "it does not follow the tag"
            continue
        if peer_id not in state.leases:
            yield peer_id, "offline", ""
            continue
        if not tag:
            seen = bisect_right(revisions, report.seen_revision)
            statuses.append(
                _status(state, group, name, peer_id, versions[seen - 1]) if seen else ("fetching", "")
            )
        yield peer_id, *min(statuses, key=lambda pair: PRECEDENCE.index(pair[0]))


def _status(state: State, group: str, name: str, peer_id: str, latest: File) -> tuple[SyncStatus, str]:
    """Return what a device has reported about the latest version that it has seen."""
    report = state.sync_reports.rows(group)[peer_id].report
    swarm_entry = state.swarm_entry(swarm_key(group, name, latest.manifest_id), peer_id)
    is_part = report.has_patterns and latest.kind == "folder"
    is_held = swarm_entry is not None and (swarm_entry.complete or is_part)
    return report.status_of(name, latest.first_revision, is_held=is_held)
