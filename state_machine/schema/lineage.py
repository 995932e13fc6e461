"""The set of versions whose changes a version includes. It is the causal context of an observed-remove map.

See Almeida, Shoker and Baquero, "Delta State Replicated Data Types" (2018), in which a stamp is called a dot.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import replace

from state_machine.schema.fields import NonNegativeInt64

Stamp = NonNegativeInt64


class Lineage(Struct, frozen=True, gc=False):
    """The versions of a file whose changes a version includes, identified by their stamps.

    Stamps count the versions of a file. Unlike a version id, a stamp is known before its version is published,
    and unlike a version number, it survives a rename. In each timeline, the count continues from the timeline's first
    revision, so the stamps of versions that the trackers have lost are not used again.

    - `ranges`: ascending, inclusive ranges of stamps, which end with the version's own stamp. A gap between two
      ranges stands for skipped versions, or for a change of timeline, in which versions may have been lost.
    - `revert_stamp`: the stamp of the newest included revert, or 0.
    """

    ranges: Annotated[tuple[tuple[Stamp, Stamp], ...], Meta(min_length=1, max_length=256)] = ((0, 0),)
    revert_stamp: Stamp = 0

    @property
    def stamp(self) -> int:
        return self.ranges[-1][1]

    def __contains__(self, stamp: int) -> bool:
        return any(first <= stamp <= last for first, last in self.ranges)

    def has_predecessors_of(self, other: Lineage) -> bool:
        """Whether this lineage has every stamp of `other`, except perhaps that version's own."""
        return all(
            any(start <= first and last <= end for start, end in self.ranges)
            for first, last in other.without(other.stamp, other.stamp).ranges
        )

    def without(self, first: int, last: int) -> Lineage:
        """Return this lineage without the stamps from `first` to `last`.

        The result is a version's lineage only if those stamps precede its own.
        """
        below = [(start, min(end, first - 1)) for start, end in self.ranges if start < first]
        above = [(max(start, last + 1), end) for start, end in self.ranges if end > last]
        return replace(self, ranges=(*below, *above))


def next_lineage(timeline: int, head: Lineage | None, sources: Iterable[Lineage]) -> Lineage:
    """Return the lineage of the version that replaces `head`, and includes the changes of `sources`.

    `timeline` is the first revision of the current timeline. `head` is None for the first version of a file. Stamps
    after that of the new version are left out.
    """
    stamp = max(timeline, head.stamp + 1 if head else 0)
    spans, revert_stamp = {(stamp, stamp)}, 0
    for source in sources:
        spans.update(span for span in source.ranges if span[0] <= span[1] <= stamp)
        if revert_stamp < source.revert_stamp < stamp:
            revert_stamp = source.revert_stamp
    ranges: list[tuple[int, int]] = []
    for first, last in sorted(spans):
        if ranges and first <= ranges[-1][1] + 1:
            ranges[-1] = ranges[-1][0], max(ranges[-1][1], last)
        else:
            ranges.append((first, last))
    return Lineage(tuple(ranges), revert_stamp)
