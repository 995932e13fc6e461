"""Finds the devices that may have content of a file's versions, whether they are online or not.

The result errs towards naming a device, because peers conclude from it that content is gone.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from itertools import islice
from typing import Final

from .schema.views import SourceView
from .state.rows import File, Peer, swarm_key
from .state.state import State

SOURCES_MAX: Final = 64
PEERS_SCANNED_MAX: Final = 2_000


def possible_sources(state: State, group: str, name: str) -> list[SourceView] | None:
    """Return the devices with indexes into the file's history, or None if there are too many. The file must exist."""
    history = state.history(group, name)
    peer_ids = (
        peer_id for user in state.members.rows(group) for peer_id in state.peers_by_user.get(user, ())
    )
    scanned = sorted(islice(peer_ids, PEERS_SCANNED_MAX + 1))
    if len(scanned) > PEERS_SCANNED_MAX:
        return None
    announced: defaultdict[str, set[int]] = defaultdict(set)
    published: defaultdict[tuple[str, str], set[int]] = defaultdict(set)  # By user and machine id.
    for index, version in enumerate(history):
        published[version.shared_by, version.publisher_device_id].add(index)
        for peer_id, _ in state.holders(swarm_key(group, name, version.manifest_id)):
            announced[peer_id].add(index)
            if len(announced) > SOURCES_MAX:
                return None
    sources = []
    for peer_id in scanned:
        peer = state.peers[peer_id]
        # A publisher may have gone offline before its announcement.
        indexes = announced[peer_id] | published[peer.user, peer.machine] | published[peer.user, ""]
        if state.timelines.era_revision and not peer.has_full_announcement:
            indexes = set(range(len(history)))  # The trackers may have lost its announcements.
        elif _may_download(state, group, name, peer_id, is_held=bool(indexes)):
            seen_count = _count_seen(history, peer, is_online=peer_id in state.leases)
            indexes.update(range(max(announced[peer_id], default=0), seen_count))
        if indexes:
            addresses = list(peer.addresses) if peer_id in state.leases else []
            sources.append(SourceView(peer_id=peer_id, addresses=addresses, versions=sorted(indexes)))
        if len(sources) > SOURCES_MAX:
            return None
    return sources


def _may_download(state: State, group: str, name: str, peer_id: str, *, is_held: bool) -> bool:
    """Whether a device has announced or published a file, stores a replica, or reports that it syncs the file."""
    if is_held or state.replicas.get(group, peer_id) is not None:
        return True
    row, file = state.sync_reports.get(group, peer_id), state.files.get(group, name)
    assert file is not None
    return row is not None and row.report.status_of(name, file.first_revision, is_held=False)[0] != "unwanted"


def _count_seen(history: Sequence[File], peer: Peer, *, is_online: bool) -> int:
    """Return the number of versions, from the oldest on, whose content a device may have received.

    The swarm entries of a pruned version are dropped, so the first version after a gap stands for the pruned ones.
    """
    if is_online:
        return len(history)
    count = max(
        (number for number, version in enumerate(history, 1) if version.shared_ms <= peer.last_seen_ms),
        default=0,
    )
    previous_id = history[count - 1].revision if count else 0
    return count + 1 if count < len(history) and history[count].parent_id != previous_id else count
