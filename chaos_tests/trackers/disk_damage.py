"""Corrupts the journal of a stopped tracker, as a failing disk or a power failure would.

Each corrupting function returns whether it found anything to corrupt.
"""

from __future__ import annotations

import os
import random
from pathlib import Path


def _segments(folder: Path) -> list[Path]:
    """Return the journal segments in a node's data directory, oldest first."""
    return sorted(folder.rglob("journal-*"), key=lambda path: path.name)


def has_middle_segment(folder: Path) -> bool:
    return len(_segments(folder)) > 2


def tear(folder: Path, rng: random.Random) -> bool:
    """Append garbage to the last segment, like a torn write."""
    segments = _segments(folder)
    if not segments:
        return False
    with segments[-1].open("ab") as file:
        file.write(rng.randbytes(rng.randint(1, 200)))
    return True


def lose_segment(folder: Path, rng: random.Random) -> bool:
    """Delete a middle segment. A snapshot may cover the oldest segment, and the newest may still be empty."""
    segments = _segments(folder)[1:-1]
    if segments:
        rng.choice(segments).unlink()
    return bool(segments)


def flip_bit(folder: Path, rng: random.Random) -> bool:
    """Flip one bit in any segment but the last, where a node could not tell corruption from a torn write."""
    segments = _segments(folder)[:-1]
    if not segments:
        return False
    with rng.choice(segments).open("r+b") as file:
        offset = rng.randrange(file.seek(0, os.SEEK_END))
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ (1 << rng.randrange(8))]))
    return True
