"""A 64-bit hash chain over the log, which shows whether two logs are identical up to an entry.

Raft compares logs by index and term, which is sufficient as long as no node loses data. A node restored from
an old backup can hold different entries with the same index and term. To detect this, the leader sends its
hash in `AppendEntries`, and the follower compares it with its own.

The chain restarts every `WINDOW` entries, so the hash is never persisted: a node whose log starts after a
snapshot can compute it from the next window onwards. The value 0 means unknown, and is never compared.
"""

from __future__ import annotations

from array import array
from hashlib import blake2b
from struct import Struct
from typing import Final

WINDOW: Final = 256
_BEGIN: Final = 1  # The seed of each window. It must not be 0.
_HEAD: Final = Struct("<QQ")


class RunningHash:
    """Lazily computed hashes for a prefix of `log`. The owner must call `truncate` or `compact` when it removes entries."""

    def __init__(self, log: list[tuple[bytes, int, int]]) -> None:
        self._log = log  # The owner's list of (command, index, term), which it must change in place.
        self._hashes = array("Q")  # `_hashes[offset]` belongs to `_log[offset]`.

    def at(self, offset: int) -> int:
        """Return the hash up to the entry at this list offset; 0 if it is unknown."""
        hashes = self._hashes
        for command, index, term in self._log[len(hashes) : offset + 1]:
            previous_hash = hashes[-1] if hashes else 0
            seed = _BEGIN if index % WINDOW == 0 else previous_hash
            if index == 1:
                value = _BEGIN  # Each node writes entry 1 itself, so its contents may differ.
            elif not command:
                value = 0  # An empty command is the placeholder for a snapshot.
            elif seed == 0:
                value = 0  # An unknown hash stays unknown until the next window starts.
            else:
                value = int.from_bytes(blake2b(_HEAD.pack(seed, term) + command, digest_size=8).digest())
            hashes.append(value)
        return hashes[offset]

    def truncate(self, offset: int) -> None:
        """Forget the hashes from `offset` onwards, after the log was truncated."""
        del self._hashes[offset:]

    def compact(self, count: int) -> None:
        """Forget the first `count` hashes, after the log was compacted."""
        del self._hashes[:count]
