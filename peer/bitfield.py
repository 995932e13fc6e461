"""Sets of pieces (`PieceSet`), and the number of copies of each piece (`PieceCounts`).

Downloads, connections and the piece server use them.

A `PieceSet` is an `int` in which bit i stands for piece i. So Python's `&`, `|` and `~` combine sets, and no loop over
the pieces is needed: one operation takes 0.1 µs for 4,096 pieces, and 2 to 6 µs for 262,144. Parameters of this type
are called `mask`; `pieces` is the number of pieces of a file, and `index` is one piece. In messages and on the disk, a
set is a bitmap as in BEP 3: piece i is a bit of byte i // 8, and the first piece is the most significant bit.

`PieceCounts` also needs no loop. It stores the counts in *planes*: plane k is a `PieceSet` of the pieces whose count
has bit k set.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from typing import Final, TypeAlias

PieceSet: TypeAlias = int

_REVERSED_BYTES: Final = bytes(int(f"{byte:08b}"[::-1], 2) for byte in range(256))


class BitfieldError(ValueError):
    """A bitmap that does not fit the number of pieces."""


def full_mask(pieces: int) -> PieceSet:
    """Return the set of all pieces."""
    return (1 << pieces) - 1


def mask_of(indices: Iterable[int]) -> PieceSet:
    """Return the set of some pieces: in any order, repeats allowed, none negative."""
    listed = list(indices)
    if len(listed) < 8:
        mask = 0
        for index in listed:
            mask |= 1 << index
        return mask
    bits = bytearray(max(listed) // 8 + 1)
    for index in listed:
        bits[index >> 3] |= 1 << (index & 7)
    return int.from_bytes(bits, "little")


def indices_of(mask: PieceSet) -> list[int]:
    """Return the pieces of a set, ascending."""
    if not mask:
        return []
    digits = bin(mask)[:1:-1]
    indices = []
    index = digits.find("1")
    while index >= 0:
        indices.append(index)
        index = digits.find("1", index + 1)
    return indices


def without(mask: PieceSet, removed: PieceSet) -> PieceSet:
    """Return `mask & ~removed`, five times faster for many pieces."""
    return mask ^ (mask & removed)


def density_map(mask: PieceSet, pieces: int, parts_max: int) -> str:
    """Divide the pieces into at most so many parts. Return a digit for each: from 0, if the set has no piece of the
    part, to 9, if it has all."""
    parts = min(pieces, parts_max)
    digits = []
    for part in range(parts):
        start, end = part * pieces // parts, (part + 1) * pieces // parts
        count = (mask >> start & full_mask(end - start)).bit_count()
        digits.append(min(8, 1 + count * 8 // (end - start)) if 0 < count < end - start else 9 * bool(count))
    return "".join(map(str, digits))


def to_wire(mask: PieceSet, pieces: int) -> bytes:
    """Encode a set as a bitmap of ceil(pieces / 8) bytes (BEP 3)."""
    return mask.to_bytes((pieces + 7) // 8, "little").translate(_REVERSED_BYTES)


def from_wire(bitmap: bytes, pieces: int) -> PieceSet:
    """Decode a bitmap (BEP 3). Raises BitfieldError for a wrong length, or a bit past the last piece."""
    if len(bitmap) != (pieces + 7) // 8:
        raise BitfieldError(
            f"a bitmap of {pieces} pieces has {(pieces + 7) // 8} bytes, this one {len(bitmap)}"
        )
    mask = int.from_bytes(bitmap.translate(_REVERSED_BYTES), "little")
    if mask >> pieces:
        raise BitfieldError(f"a bitmap names a piece past the last of {pieces}")
    return mask


def any_of(mask: PieceSet, rng: random.Random) -> int:
    """Return a random piece of a set that is not empty. Halves the set until one bit is left."""
    width = mask.bit_length()
    position = int(rng.random() * mask.bit_count())
    base = 0
    while width > 1:
        half = width >> 1
        low = mask & ((1 << half) - 1)
        low_count = low.bit_count()
        if position < low_count:
            mask, width = low, half
        else:
            position -= low_count
            mask >>= half
            base += half
            width -= half
    return base


class PieceCounts:
    """The number of copies of each piece. `remove` may only be called for copies that were added."""

    __slots__ = ("_planes",)

    def __init__(self) -> None:
        self._planes: list[PieceSet] = []

    def add(self, mask: PieceSet) -> None:
        """Count one more copy of each piece of a set."""
        planes = self._planes
        for level, plane in enumerate(planes):
            if not mask:
                return
            planes[level] = plane ^ mask
            mask &= plane
        if mask:
            planes.append(mask)

    def remove(self, mask: PieceSet) -> None:
        """Count one copy fewer of each piece of a set."""
        planes = self._planes
        for level, plane in enumerate(planes):
            if not mask:
                break
            planes[level] = plane ^ mask
            mask ^= mask & plane
        assert not mask, "a copy was removed that was never counted"
        while planes and not planes[-1]:
            planes.pop()

    def of(self, index: int) -> int:
        """Return the copies of one piece."""
        return sum(((plane >> index) & 1) << level for level, plane in enumerate(self._planes))

    def at_least_one(self) -> PieceSet:
        """Return all pieces that have a copy."""
        mask = 0
        for plane in self._planes:
            mask |= plane
        return mask

    def fewest(self, among: PieceSet) -> tuple[int, PieceSet]:
        """Return the lowest count in a set that is not empty, and the pieces of the set that have it."""
        count, mask = 0, among
        for level in range(len(self._planes) - 1, -1, -1):
            with_bit = mask & self._planes[level]
            if with_bit == mask:
                count |= 1 << level
            else:
                mask ^= with_bit
        return count, mask
