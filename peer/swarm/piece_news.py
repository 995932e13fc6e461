"""The news about pieces: when a peer tells a linked peer of its new pieces.

`links.py` sends the news by this rule. In a crowd, a message on each link for each piece would take a fifth of
the processor time. So only a peer that can use the news gets it at once. All others get it later, in one message.
"""

from __future__ import annotations

from typing import Final

from peer.bitfield import PieceSet, without

URGENT_SECONDS: Final = 0.02  # pieces that are verified within this time are announced together
LATER_SECONDS: Final = (
    0.5  # less than a seeder waits for the news of a piece that it sent (`strategy/seed_picker.py`)
)
CHOICE_PIECES: Final = 2  # a peer that can request so many pieces here does not need more yet


def is_urgent(ours: PieceSet, announced: PieceSet, theirs: PieceSet) -> bool:
    """Return whether a linked peer needs the news now: it lacks a new piece, and knows of few others to request here.

    `announced` are those of our pieces that the peer has been told of.
    """
    lacking = without(ours, theirs)
    return bool(without(lacking, announced)) and (lacking & announced).bit_count() < CHOICE_PIECES
