"""How far the followers of a group are with one version. It changes nothing.

A follower does not report each file. It names the revision at which it saw the group's files, a few files with their
standing, ranges of further files, and the standing of all others (`FollowerReport`). So a version that came after that revision is still to be
fetched, and a report stays true however the group changes. A follower that has a later version is done, too.
"""

from __future__ import annotations

import heapq
from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from typing import Final, Literal

from . import limits
from .copies import Census
from .follower_reports import FollowerReport, Standing
from .invites import KeyGrant
from .rules.access_keys import rivals_of, spare_peers
from .rules.files import find_file
from .state.rows import File, swarm_key
from .state.state import State
from .views import FollowerView, RolloutAnswer

FOLLOWERS_SHOWN_MAX: Final = 100
LONG_OFF_MS: Final = 3_600_000
_KEY_EXPIRED: Final = "its access key has expired, so it gets nothing until it has a new one"
_ORDER: Final = ("failed", "off", "fetching", "long_off", "done", "unwanted")


def summarize(
    state: State,
    census: Census,
    group: str,
    name: str,
    version: File,
    *,
    key: str,
    now_ms: int,
    is_locked_out: Callable[[str], bool],
) -> RolloutAnswer:
    """Count the devices by their sync status, and list those first that need attention.

    With `key`, only the devices of the access key with this name count. A device that `is_locked_out` by a rate limit is
    still trying, so it never counts as long offline.
    """
    counts, rows = Counter[str](), []
    expired = {row.key_user for row in state.invites_of(KeyGrant, group).values() if row.has_expired(now_ms)}
    for peer_id, standing, why in standings(state, group, name, version, key):
        if standing != "unwanted" and census.peer(peer_id).user in expired:
            standing, why = "failed", _KEY_EXPIRED
        is_long_off = standing == "off" and census.off_ms(peer_id) >= LONG_OFF_MS
        kind = "long_off" if is_long_off and not is_locked_out(peer_id) else standing
        counts[kind] += 1
        rows.append((_ORDER.index(kind), not why, census.peer(peer_id).name, peer_id, standing, why))
    return RolloutAnswer(
        group=group,
        name=name,
        version=version.number,
        current_version=find_file(state, group, name).number,
        done=counts["done"],
        fetching=counts["fetching"],
        failed=counts["failed"],
        off=counts["off"] + counts["long_off"],
        long_off=counts["long_off"],
        unwanted=counts["unwanted"],
        is_list_full=is_list_full(state, group, key),
        followers=[
            FollowerView(
                **census.device_fields(peer_id),
                standing=standing,
                why=why,
            )
            for *_, peer_id, standing, why in heapq.nsmallest(FOLLOWERS_SHOWN_MAX, rows)
        ],
    )


def is_list_full(state: State, group: str, key: str = "") -> bool:
    """Whether followers may be missing: the group lists no more, or one of its access keys takes no more computers.

    With `key`, the other access keys do not matter.
    """
    seen: list[Collection[str]] = []  # the keys of one maker have the same rivals
    for row in state.invites_of(KeyGrant, group).values():
        if (
            key in ("", row.id)
            and (rivals := rivals_of(state, row.key_user)) is not None
            and rivals not in seen
        ):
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
        members = [row.key_user for row in state.invites_of(KeyGrant, group).values() if row.id == key]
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
