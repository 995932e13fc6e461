"""Version numbering, and the retention policy for a file's history.

A file name and version number must never refer to two different contents. A group therefore remembers the
last number of each name that is no longer in use. When there are too many such names, the lowest numbers are
merged into one floor for all new names.

docs/design/sync.md has the rules. Versions are pruned only when
a new version is published.

Times come from the clocks of the nodes that proposed the versions, and may be out of order.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from itertools import pairwise
from typing import Final

from msgspec.structs import replace

from state_machine import limits
from state_machine.cluster_version import CLUSTER_VERSION_1_2
from state_machine.errors import Error, RuleError
from state_machine.limits import DAY_MS, HOUR_MS
from state_machine.schema.names import is_key_user
from state_machine.state.rows import File, author_key, file_key, swarm_key
from state_machine.state.state import State

_KEY_VERSIONS_PER_DAY_BEFORE_1_2: Final = 10


def last_version_number(state: State, group: str, name: str) -> int:
    """Return the highest version number that this name may ever have had."""
    row, file = state.groups[group], state.files.get(group, name)
    if file is not None:
        return max(file.number, row.restored_floor)
    return max(state.last_numbers.get(group, name) or 0, row.number_floor, row.restored_floor)


def mark_name_used(state: State, group: str, name: str) -> None:
    """Record that a name is in use. The file's current version then carries the name's last number."""
    state.last_numbers.discard(group, name)


def mark_name_unused(state: State, group: str, name: str, number: int) -> None:
    """Remember the last version number of a name that is no longer in use."""
    state.last_numbers.put(group, name, number)
    remembered = state.last_numbers.rows(group)
    if len(remembered) <= limits.FREE_NAMES_PER_GROUP_MAX:
        return
    # Merge half of the names into the floor at once, so that this scan is rare.
    floor = sorted(remembered.values())[len(remembered) // 2]
    for forgotten in [old_name for old_name, last in remembered.items() if last <= floor]:
        state.last_numbers.drop(group, forgotten)
    row = state.groups[group]
    state.groups.put(group, replace(row, number_floor=max(row.number_floor, floor)))


def renumbered(versions: Iterable[File], numbers: Mapping[int, int], revision: int) -> list[File]:
    """Return a history under a new name. `numbers` maps the old version numbers to the new ones."""
    return [
        replace(
            version,
            number=numbers[version.number],
            renamed_revision=revision,
            tags=tuple(replace(tag, number=numbers.get(tag.number, 0)) for tag in version.tags),
        )
        for version in versions
    ]


def plan_pruning(
    state: State, group: str, name: str, new: File, redundant_stamps: set[int], *, manages: bool
) -> tuple[list[File], int]:
    """Return the earlier versions to prune when `new` is published. Does not modify the state.

    The second result is 0, or if a limit evicts a version, the time up to which that version was current.
    `manages` is whether the author may evict the versions of others. Raises `RuleError` if the history is
    full and no version can be evicted.
    """
    *earlier, head = state.history(group, name)
    # Tags have their own limit, so that no number of them can block a publish.
    numbers = {tag.number for tag in head.tags}
    tagged = [version for version in earlier if version.number in numbers]
    listed = [*(version for version in earlier if version.number not in numbers), head]
    now_ms = min(new.shared_ms, listed[-1].shared_ms)  # Using the earlier time tolerates one fast clock.
    # A state that outlives the day on which it was written is also in that day's last version. Any other state was
    # replaced within a day.
    cutoff_ms = now_ms - limits.HISTORY_RETENTION_MS - DAY_MS
    prunable = _prunable_versions(listed, new, now_ms)
    pruned = [
        version
        for version in prunable
        if version.shared_by == new.shared_by
        if version.kind == "file"
        or version.lineage.stamp in redundant_stamps
        or version.shared_ms < cutoff_ms
    ]
    if pruned or not (
        evicted := _plan_eviction(state, group, name, listed, tagged, prunable, new, manages=manages)
    ):
        return pruned, 0
    return [evicted], listed[listed.index(evicted) + 1].shared_ms


def _plan_eviction(
    state: State,
    group: str,
    name: str,
    listed: list[File],
    tagged: list[File],
    prunable: list[File],
    new: File,
    *,
    manages: bool,
) -> File | None:
    """Return the version that must make way for `new`, or None if `new` fits. Raises `RuleError` if none may."""
    author, prunable_numbers = new.shared_by, {version.number for version in prunable}
    protected = [version for version in listed if version.number not in prunable_numbers]
    own = [version for version in protected if version.shared_by == author]
    own_tagged = [version for version in tagged if version.shared_by == author]
    has_key_limits = _has_key_limits(state, author)
    if has_key_limits:
        file_max, author_max = limits.KEY_HISTORY_PER_FILE_MAX, limits.HISTORY_PER_FILE_AND_KEY_MAX
    else:
        file_max, author_max = limits.HISTORY_PER_FILE_MAX, limits.HISTORY_PER_FILE_AND_MEMBER_MAX
    listed_counts = Counter(version.shared_by for version in listed)
    # Access keys compete for space only with other keys, and members only with other members.
    competitors = {user for user in listed_counts if _has_key_limits(state, user) == has_key_limits}

    has_too_many = len(own) >= author_max
    is_author_full = (
        has_too_many
        # The prunable versions of a key count too. Otherwise a thief could take the space of all keys with
        # them, and then exchange them for protected ones.
        or (has_key_limits and listed_counts[author] >= author_max)
        or state.version_counts.get(author_key(group, author), 0) >= limits.HISTORY_PER_GROUP_AND_MEMBER_MAX
    )
    is_file_full = sum(listed_counts[user] for user in competitors) >= file_max and not is_author_full
    is_group_full = state.version_counts.get(group, 0) >= limits.HISTORY_PER_GROUP_MAX
    if not (is_author_full or is_file_full or is_group_full):
        return None

    # These are the authors whose automatic versions, and whose expired versions, may be evicted.
    automatic_authors = competitors if is_file_full and not has_key_limits else {author}
    if manages and not is_author_full:
        expired_authors = competitors if is_file_full else set(listed_counts)
    else:
        expired_authors = {author}
    if not has_too_many and (evicted := _automatic_version_to_evict(prunable, author, automatic_authors)):
        return evicted
    # A version's age counts from its replacement. Using the later of the two times tolerates one slow clock.
    expired = [
        version
        for version, successor in pairwise(protected)
        if new.shared_ms - max(version.shared_ms, successor.shared_ms) > limits.HISTORY_RETENTION_MS
        and version.shared_by in expired_authors
    ]
    if expired:
        _check_key_eviction_rate(state, [*own, *own_tagged], new)
        return min(expired, key=lambda version: (not version.is_automatic, version.number))
    # Skipping versions protects them, which can put a member over the limit. The excess must not block a publish.
    counts = Counter(version.shared_by for version in protected)
    candidates = [
        version for version in protected[:-1] if new.is_automatic or counts[version.shared_by] > author_max
    ]
    if evicted := _automatic_version_to_evict(candidates, author, automatic_authors):
        _check_key_eviction_rate(state, [*own, *own_tagged], new)
        return evicted
    removable = [version for version in protected[:-1] if version.shared_by in expired_authors]
    raise RuleError(
        Error.HISTORY_FULL, group=group, name=name, removable=removable[0].number if removable else 0
    )


def _has_key_limits(state: State, user: str) -> bool:
    """Return whether a user's versions count towards the limits for access keys. The key may have been revoked.

    Earlier cluster versions have no such limits, and their log entries must replay as they were applied.
    """
    return state.cluster_version >= CLUSTER_VERSION_1_2 and is_key_user(user)


def _automatic_version_to_evict(versions: list[File], author: str, members: set[str]) -> File | None:
    """Return the oldest file watcher version of the one of `members` who has the most, so that two-way sync can go on.

    This is max-min fairness: `author` evicts the versions of others only while they have more than `author`.
    """
    candidates = [version for version in versions if version.is_automatic and version.shared_by in members]
    counts = Counter(version.shared_by for version in candidates)
    largest = max(counts, key=lambda member: (counts[member], member == author, member), default=None)
    return next((version for version in candidates if version.shared_by == largest), None)


def _check_key_eviction_rate(state: State, own: list[File], new: File) -> None:
    """Limit how fast an access key evicts versions, so that a stolen key cannot erase a history at once.

    `own` are the author's versions of the file.
    """
    today = sum(new.shared_ms - version.shared_ms < DAY_MS for version in own)
    # Entries of an earlier cluster version are replayed with the limit under which they were applied.
    is_upgraded = state.cluster_version >= CLUSTER_VERSION_1_2
    daily_max = limits.KEY_VERSIONS_PER_DAY_MAX if is_upgraded else _KEY_VERSIONS_PER_DAY_BEFORE_1_2
    if state.access_key(new.shared_by) is not None and today >= daily_max:
        raise RuleError(Error.TOO_MANY_KEY_VERSIONS, count=today)


def _prunable_versions(listed: list[File], new: File, now_ms: int) -> list[File]:
    """Return the versions from file watchers that their age does not protect, oldest first.

    Each member's newest `AUTOMATIC_VERSIONS_RETAINED` versions stay. Of the others, the last version of each hour stays for a
    day, and after that the last version of each day. A skipped version stays until it has been merged.
    """
    automatic = [version for version in listed if version.is_automatic]
    counts: Counter[str] = Counter()
    periods: set[tuple[str, int, int]] = set()
    pruned = []
    for version in reversed(automatic):
        counts[version.shared_by] += 1
        period_ms = HOUR_MS if now_ms - version.shared_ms < DAY_MS else DAY_MS
        period = (version.shared_by, period_ms, version.shared_ms // period_ms)
        if (
            period in periods
            and counts[version.shared_by] > limits.AUTOMATIC_VERSIONS_RETAINED
            and version.lineage.stamp in new.lineage
        ):
            pruned.append(version)
        periods.add(period)
    # A revert keeps its source. Peers would take its removal for a withdrawal, and stop serving the content.
    return [version for version in reversed(pruned) if version.manifest_id != new.manifest_id]


def intermediate_versions(listed: list[File]) -> list[int]:
    """Return the numbers of the intermediate versions from a file watcher.

    Such a version is neither the first nor the last of its hour, and no other version has the same content. It has no tag.
    """
    tagged = {tag.number for tag in listed[-1].tags}
    uses = Counter(version.manifest_id for version in listed)
    return [
        version.number
        for before, version, after in zip(listed, listed[1:], listed[2:], strict=False)
        if version.is_automatic
        and version.number not in tagged
        and uses[version.manifest_id] == 1
        and before.shared_ms // HOUR_MS == version.shared_ms // HOUR_MS == after.shared_ms // HOUR_MS
    ]


def remove_from_history(state: State, group: str, name: str, versions: list[File]) -> list[str]:
    """Remove earlier versions. Return the manifest ids that the file lost, and remove their swarms."""
    for version in versions:
        state.versions.drop(file_key(group, name), str(version.number))
    manifest_ids = sorted({version.manifest_id for version in versions})
    lost = [
        manifest_id
        for manifest_id in manifest_ids
        if state.newest_version_with_manifest(group, name, manifest_id) is None
    ]
    for manifest_id in lost:
        state.swarm_entries.drop_all(swarm_key(group, name, manifest_id))
    return lost
