"""Bitfields of pieces (`PieceSet`) and per-piece availability counts (`PieceCounts`).

A `PieceSet` is an `int` in which bit i stands for piece i, so `&`, `|` and `~` combine sets without a loop.
One operation takes 0.1 µs for 4,096 pieces, and 2 to 6 µs for 262,144. By convention, `mask` is a `PieceSet`,
`pieces` is a piece count, and `index` is one piece. On the wire and on disk, a set is a BEP 3 bitfield: piece
i is in byte i // 8, and the first piece is the most significant bit.

`PieceCounts` is a bit-sliced counter: plane k is the `PieceSet` of the pieces whose count has bit k set.
"""

from __future__ import annotations

import random
import re
from collections.abc import Iterable
from functools import reduce
from operator import or_
from typing import Final

type PieceSet = int

_REVERSED_BYTES: Final = bytes(int(f"{byte:08b}"[::-1], 2) for byte in range(256))


class BitfieldError(ValueError):
    """A bitfield does not match the piece count."""


def full_mask(pieces: int) -> PieceSet:
    return (1 << pieces) - 1


def mask_from_indices(indices: Iterable[int]) -> PieceSet:
    """Return the set of the given piece indices. They may be unordered or repeated, but not negative."""
    listed = list(indices)
    bits = bytearray(max(listed, default=0) // 8 + 1)
    for index in listed:
        bits[index >> 3] |= 1 << (index & 7)
    return int.from_bytes(bits, "little")


def mask_indices(mask: PieceSet) -> list[int]:
    """Return the piece indices in a set, in ascending order."""
    digits = bin(mask)[:1:-1]  # Reversed and without "0b", so that `digits[i]` is bit i.
    return [match.start() for match in re.finditer("1", digits)]


def without(mask: PieceSet, removed: PieceSet) -> PieceSet:
    """Return `mask & ~removed`. This form is five times faster for large sets."""
    return mask ^ (mask & removed)


def to_wire(mask: PieceSet, pieces: int) -> bytes:
    """Encode a set as a bitmap of ceil(pieces / 8) bytes (BEP 3)."""
    return mask.to_bytes((pieces + 7) // 8, "little").translate(_REVERSED_BYTES)


def from_wire(bitmap: bytes, pieces: int) -> PieceSet:
    """Decode a bitmap (BEP 3). Raises BitfieldError for a wrong length, or a bit past the last piece."""
    size_bytes = (pieces + 7) // 8
    if len(bitmap) != size_bytes:
        raise BitfieldError(f"a bitmap of {pieces} pieces has {size_bytes} bytes, this one {len(bitmap)}")
    mask = int.from_bytes(bitmap.translate(_REVERSED_BYTES), "little")
    if mask >> pieces:
        raise BitfieldError(f"a bitmap names a piece past the last of {pieces}")
    return mask


def random_piece(mask: PieceSet, rng: random.Random) -> int:
    """Return a uniformly random piece of a non-empty set, by binary search on the population count."""
    # Invariant: the result is set bit number `position` among the `width` bits of `mask`, counted from 0.
    # Bit 0 of `mask` is piece `base`.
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
    """The availability of each piece: how many peers have it. `remove` may only undo an earlier `add`."""

    __slots__ = ("_planes",)

    def __init__(self) -> None:
        self._planes: list[PieceSet] = []

    def add(self, mask: PieceSet) -> None:
        """Increment the count of every piece in `mask`."""
        # Binary addition on all counts at once, from the lowest bit.
        planes, carry = self._planes, mask
        for level, plane in enumerate(planes):
            if not carry:
                return
            planes[level] = plane ^ carry
            carry &= plane  # A bit that was 1 carries into the next plane.
        if carry:
            planes.append(carry)

    def remove(self, mask: PieceSet) -> None:
        """Decrement the count of every piece in `mask`. Each of those counts must be positive."""
        planes, borrow = self._planes, mask
        for level, plane in enumerate(planes):
            if not borrow:
                break
            planes[level] = plane ^ borrow
            borrow ^= borrow & plane  # A bit that was 0 borrows from the next plane.
        assert not borrow, "a copy was removed that was never counted"
        while planes and not planes[-1]:
            planes.pop()

    def count(self, index: int) -> int:
        return sum(((plane >> index) & 1) << level for level, plane in enumerate(self._planes))

    def at_least_one(self) -> PieceSet:
        """Return the pieces whose count is not zero."""
        return reduce(or_, self._planes, 0)

    def rarest(self, among: PieceSet) -> tuple[int, PieceSet]:
        """Return the lowest count in the non-empty set `among`, and the pieces with that count (the rarest)."""
        # Determine the lowest count bit by bit, from the highest, and drop the pieces that exceed it.
        count, candidates = 0, among
        for level in reversed(range(len(self._planes))):
            with_bit = candidates & self._planes[level]
            if with_bit == candidates:
                count |= 1 << level  # Every candidate has this bit, so the lowest count has it too.
            else:
                candidates ^= with_bit  # The candidates without this bit are rarer.
        return count, candidates
