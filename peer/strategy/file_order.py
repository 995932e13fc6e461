"""Orders the files of a download, so that small changes overtake large transfers.

Files are given by their numbers in the manifest, in ascending order.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Sequence
from itertools import accumulate, batched
from typing import Final

from peer.bitfield import PieceSet, mask_from_indices
from peer.manifest import Manifest

# The first round takes about a second on a link of 1 MiB/s.
FIRST_ROUND_BYTES: Final = 1 << 20
FIRST_ROUND_FILES: Final = 100
# A download's memory grows with the files of a round, and each round ends with a pass over all files.
BATCH_FILES_MIN: Final = 20_000
BATCHES_MAX: Final = 20
# Rarest first needs a choice, or the downloaders would have no pieces to exchange.
PRIORITY_PIECES_MIN: Final = 32
PRIORITIES_MAX: Final = 64  # Each request searches the priorities in order.


def early_rounds(manifest: Manifest, numbers: Sequence[int]) -> list[Sequence[int]]:
    """Return the sets of files to fetch and place one after another, before a last round takes all that remain.

    They are the newest small files, and then batches of the small files if there are very many.
    """
    files = zip(numbers, manifest.files.pick(numbers), strict=True)
    small = [number for number, file in files if file.size_bytes <= FIRST_ROUND_BYTES]
    batches = list(batched(small, max(BATCH_FILES_MIN, len(small) // BATCHES_MAX + 1)))
    first = _first_round(manifest, small)
    return [] if first == numbers else [first, *batches[:-1]]


def _first_round(manifest: Manifest, numbers: Sequence[int]) -> list[int]:
    """Return the most recently modified of these small files, which are fetched before all others.

    A priority would not do, because a small file can share its piece with megabytes of a large one.
    """
    files = zip(numbers, manifest.files.pick(numbers), strict=True)
    newest = heapq.nlargest(
        FIRST_ROUND_FILES, ((file.mtime_ns, file.size_bytes, number) for number, file in files)
    )
    totals = accumulate(size_bytes for _, size_bytes, _ in newest)
    return sorted(
        number for (*_, number), total in zip(newest, totals, strict=True) if total <= FIRST_ROUND_BYTES
    )


def piece_priorities(manifest: Manifest, numbers: Iterable[int]) -> list[PieceSet]:
    """Group the pieces of files into sets, those of the smallest files first.

    Without an order, rarest first would complete almost no file until the end of the download.
    """
    pieces_min = max(PRIORITY_PIECES_MIN, manifest.pieces // PRIORITIES_MAX)
    groups: list[set[int]] = [set()]
    for pieces in sorted(dict.fromkeys(manifest.pieces_of_files(numbers)), key=len):
        # A file starts a new set if it would more than double the wait of the smaller ones.
        if not len(pieces) <= len(groups[-1]) < pieces_min:
            groups.append(set())
        groups[-1].update(pieces)
    return list(map(mask_from_indices, groups))
