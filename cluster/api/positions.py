"""Positions, by which a device and the trackers find out that the trackers have gone back in time.

A tracker sends its position in the header `Trimaran-Position` of each response to a device, and in a comment of the
event stream. The device sends the latest position that it has seen in the same header of each request.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple

POSITION_HEADER: Final = "Trimaran-Position"
POSITION_COMMENT: Final = "position "  # The prefix of the comment in an event stream.

_FORMAT: Final = re.compile(r"([0-9]{1,18})\.([0-9]{1,18})\.([0-9]{1,18})\.([0-9a-f]{32})")


class Position(NamedTuple):
    """A point in the cluster's history. Its text is the fields, joined with dots."""

    revision: int = 0
    timeline: int = 0  # The first revision of the timeline, which is the lowest stamp of a new version.
    era_revision: int = 0  # The first revision of the era.
    signature: str = ""  # A message authentication code, which only the node that made it can verify.

    def __str__(self) -> str:
        return ".".join(map(str, self))

    @classmethod
    def parse(cls, text: str) -> Position | None:
        """Return the position that a text stands for, or None if the text is malformed."""
        if (match := _FORMAT.fullmatch(text)) is None:
            return None
        return cls(int(match[1]), int(match[2]), int(match[3]), match[4])
