"""How far the followers of a group are with one version. `cluster/http/followers.py` asks. It changes nothing.

A follower does not report each file. It names the revision at which it saw the group's files, a few files with their
standing, ranges of further files, and the standing of all others (`FollowerReport`). So a version that came after that revision is still to be
fetched, and a report stays true however the group changes. A follower that has a later version is done, too.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Collection, Iterator
from typing import Literal

from . import limits
from .follower_reports import FollowerReport, Standing
from .rules.access_keys import rivals_of, spare_peers
from .state.rows import File, swarm_key
from .state.state import State


def is_list_full(state: State, group: str, key: str = "") -> bool:
    """Whether followers may be missing: the group lists no more, or one of its access keys takes no more computers.

    With `key`, the other access keys do not matter.
    """
    seen: list[Collection[str]] = []  # the keys of one maker have the same rivals
    for user, row in state.access_keys.rows(group).items():
        if key in ("", row.name) and (rivals := rivals_of(state, user)) is not None and rivals not in seen:
            if not any(spare_peers(state, rivals)):
                return True
            seen.append(rivals)
    return len(state.followers.rows(group)) >= limits.FOLLOWERS_PER_GROUP_MAX


def standings(
    state: State, group: str, name: str, version: File, key: str = ""
) -> Iterator[tuple[str, Standing | Literal["off"], str]]:
    """Yield the id of each follower, its standing, and why it has that. With `key`, only of that access key."""
    versions = [each for each in state.history(group, name) if each.number >= version.number]
    revisions = [max(each.revision, each.renamed_revision or 0) for each in versions]
    members: Collection[str] = state.members.rows(group).keys()
    if key:
        members = [user for user, each in state.access_keys.rows(group).items() if each.name == key]
    for peer_id, follower in state.followers.rows(group).items():
        if (peer := state.peers.get(peer_id)) is None or peer.user not in members:
            continue  # it is not asked for, or its access key has ended
        if peer_id not in state.leases:
            yield peer_id, "off", ""
        elif seen := bisect_right(revisions, follower.report.seen_revision):
            latest = versions[seen - 1]
            holding = state.holding(swarm_key(group, name, latest.manifest_id), peer_id)
            is_part = follower.report.has_patterns and latest.kind == "folder"
            is_held = holding is not None and (holding.complete or is_part)
            standing, why = _standing(follower.report, name, latest.first_revision, is_held=is_held)
            # A missing holding says nothing: there may have been no room for it.
            if standing == "done" and holding is not None and not is_held:
                standing, why = "fetching", ""
            yield peer_id, standing, why
        else:
            yield peer_id, "fetching", ""


def _standing(report: FollowerReport, name: str, file_id: int, *, is_held: bool) -> tuple[Standing, str]:
    for note in report.notes:
        if note.name == name:
            return note.standing, note.why
    for span in report.spans:
        if span.first_file_id <= file_id <= span.last_file_id:
            return span.standing, ""
    return ("done", "") if report.others == "unwanted" and is_held else (report.others, report.why)
