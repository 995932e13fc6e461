"""The timelines of a cluster: the ranges of revisions that its history consists of.

A tracker cannot tell that its data directory was replaced by an earlier copy. Every start of a node therefore begins a
timeline, whose first revision is derived from the clock. Whatever a lost continuation of the state has assigned
(revisions, ids and stamps) then falls into the gap between two timelines, and is never assigned again. PostgreSQL's
timelines and Active Directory's invocation ids serve the same purpose.
"""

from __future__ import annotations

from bisect import bisect_right
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from state_machine import limits

from .rows import Row

CLOCK_ORIGIN_MS: Final = 1_767_225_600_000  # 2026-01-01T00:00:00Z
# The first revision of a timeline grows with the time since the era began, faster than any cluster commits on average.
_TIMELINE_REVISIONS_PER_MS: Final = 20
# Eras advance much faster, so that a new one comes after all lost timelines even if some clocks were wrong. At this
# rate, revisions stay exact as JavaScript numbers for 140 years.
_ERA_REVISIONS_PER_MS: Final = 2_000
# If the clock is behind the state, between one and two times this many revisions are skipped instead. A lost timeline
# has used few of them, so a random choice almost certainly avoids it.
_TIMELINE_SKIP: Final = 1_000_000
_ERA_SKIP: Final = 1_000_000_000
_REVISION_MAX: Final = 2**53  # A clock that leads beyond this is wrong.


class Timeline(Row):
    """A run of consecutive revisions, which lasts until the next timeline begins."""

    first_revision: int
    previous_revision: int  # The last revision before this timeline. The gap lies between the two.
    start_id: int  # The random id of the node start that began the timeline, or 0 if an era did.
    follows_loss: bool = False  # Revisions in the gap are known to have been assigned and lost.


class Timelines(Row):
    """The latest timelines, oldest first, and the current era."""

    listed: tuple[Timeline, ...] = ()
    era_revision: int = 0  # The first revision of the current era.
    era_began_ms: int = CLOCK_ORIGIN_MS
    # When a rollback began the current era, or 0 if an operator has reviewed the access list since.
    unconfirmed_rollback_ms: int = 0

    @property
    def current(self) -> int:
        """The first revision of the current timeline. It is also the lowest stamp of a new version."""
        return self.listed[-1].first_revision if self.listed else 0

    def after(self, revision: int) -> Timeline | None:
        """Return the first listed timeline that begins after a revision, if there is one."""
        index = bisect_right(self.listed, revision, key=attrgetter("first_revision"))
        return self.listed[index] if index < len(self.listed) else None

    def is_lost(self, revision: int, latest_revision: int) -> bool:
        """Return whether the current era lacks a revision that a tracker has reported.

        The revisions of earlier eras do not count, because their loss has been dealt with. Neither do those that are
        older than all listed timelines.
        """
        return revision >= self.era_revision and self._lacks(revision, latest_revision)

    def _lacks(self, revision: int, latest_revision: int) -> bool:
        following = self.after(revision)
        return revision > (following.previous_revision if following else latest_revision)

    def unrecorded_losses(self, revision: int, latest_revision: int) -> list[Timeline]:
        """Return the timelines that must get `follows_loss` because a tracker has reported a revision, of any era.

        Besides the gap of the revision itself, that concerns the gap before it. A restored device may first start
        with a clock that is behind, so that its first timeline precedes the last lost ones.
        """
        if not self._lacks(revision, latest_revision):
            return []
        index = bisect_right(self.listed, revision, key=attrgetter("first_revision"))
        return [
            timeline for timeline in self.listed[max(0, index - 1) : index + 1] if not timeline.follows_loss
        ]

    def with_timeline(self, timeline: Timeline) -> Timelines:
        return replace(self, listed=(*self.listed, timeline)[-limits.TIMELINES_MAX :])


def first_revision_of_timeline(timelines: Timelines, revision: int, now_ms: int, start_id: int) -> int:
    """Return the first revision of a timeline that begins at `now_ms`, after `revision`."""
    by_clock = timelines.era_revision + (now_ms - timelines.era_began_ms) * _TIMELINE_REVISIONS_PER_MS
    if revision < by_clock < _REVISION_MAX:
        return by_clock
    return revision + _TIMELINE_SKIP + start_id % _TIMELINE_SKIP


def first_revision_of_era(revision: int, now_ms: int) -> int:
    """Return the first revision of an era that begins at `now_ms`, after `revision`."""
    by_clock = (now_ms - CLOCK_ORIGIN_MS) * _ERA_REVISIONS_PER_MS
    if revision < by_clock < _REVISION_MAX:
        return by_clock
    return revision + _ERA_SKIP + now_ms % _ERA_SKIP
