"""Bounds the size of a new version's lineage.

Closing a gap claims the stamps in it, which discards the changes of any version that has one of them. A gap is
*presumed empty* if it spans a change of timeline, no listed version is in it, and nothing is known to have been lost
there. The trackers close the oldest of those gaps. Only a person may close the others.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from itertools import pairwise
from operator import attrgetter

from msgspec.structs import replace

from state_machine import limits
from state_machine.errors import Error, RuleError
from state_machine.schema.lineage import Lineage
from state_machine.state.rows import File
from state_machine.state.state import State
from state_machine.state.timelines import Timelines


def bounded(state: State, group: str, name: str, new: File, *, is_by_person: bool) -> Lineage:
    """Return the lineage to store for a version that is about to replace the head. Raises `RuleError`."""
    lineage = new.lineage
    if len(lineage.ranges) <= min(limits.LINEAGE_TIMELINE_GAPS_MAX, limits.LINEAGE_RANGES_MAX):
        return lineage
    head = state.files.get(group, name)
    listed_stamps = sorted(version.lineage.stamp for version in state.history(group, name)) if head else []
    empty_gaps = _presumed_empty(lineage, state.timelines, listed_stamps)

    range_count, ranges_max = len(lineage.ranges) - len(empty_gaps), limits.LINEAGE_RANGES_MAX
    if head is not None and range_count > ranges_max:
        # A head that is at the limit may still get a successor, also across a loss.
        head_gaps = _presumed_empty(head.lineage, state.timelines, listed_stamps)
        head_count = len(head.lineage.ranges) - len(head_gaps)
        ranges_max = max(ranges_max, head_count + (head.era != new.era))
    if range_count > ranges_max:
        if not is_by_person:
            raise RuleError(Error.TOO_MANY_SKIPS, name=name)
        # Forged gaps must not block a repair.
        return replace(lineage, ranges=((lineage.ranges[0][0], lineage.stamp),))

    closed = set(empty_gaps[: -limits.LINEAGE_TIMELINE_GAPS_MAX])
    ranges: list[tuple[int, int]] = []
    for first, last in lineage.ranges:
        if first in closed:
            ranges[-1] = ranges[-1][0], last
        else:
            ranges.append((first, last))
    return replace(lineage, ranges=tuple(ranges))


def _presumed_empty(lineage: Lineage, timelines: Timelines, listed_stamps: list[int]) -> list[int]:
    """Return the first stamp after each gap that is presumed empty, in ascending order."""
    first_revision = attrgetter("first_revision")
    found = []
    for (_, before), (after, _) in pairwise(lineage.ranges):
        start = bisect_right(timelines.listed, before, key=first_revision)
        end = bisect_right(timelines.listed, after, key=first_revision)
        spanned = timelines.listed[start:end]
        is_forgotten = end == 0 and len(timelines.listed) == limits.TIMELINES_MAX
        has_loss = any(timeline.follows_loss for timeline in spanned)
        has_listed_version = bisect_right(listed_stamps, before) < bisect_left(listed_stamps, after)
        if (spanned or is_forgotten) and not has_loss and not has_listed_version:
            found.append(after)
    return found
