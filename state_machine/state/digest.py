"""Computes a digest of the state incrementally, so that nodes can detect divergence (like etcd's hash check).

`StateMachine` starts a digest once per round of `Prune` commands, which all nodes apply at the same log
position. The digest reads a frozen snapshot, so commands continue meanwhile. It is a sum of row hashes, and
therefore does not depend on the order of rows in memory.

The digest is only reported, in the status and the metrics. It is local to the node, and never affects the
replicated state.
"""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import blake2b
from itertools import islice
from typing import Final, NamedTuple

import msgspec

from .snapshot import StateSnapshot

_ROWS_PER_STEP: Final = 500  # Rows per step. A step takes about a millisecond.
_encoder: Final = msgspec.msgpack.Encoder()


class StateDigest(NamedTuple):
    at_ms: int  # The time in the `Prune` command that started the digest. It is the same on all nodes.
    revision: int
    value: int  # Limited to 53 bits, so that it is exact in JSON and in a metric.


class StateComparison:
    """An incremental digest computation. `latest` is the last complete digest, or None before the first."""

    def __init__(self) -> None:
        self.latest: StateDigest | None = None
        self._at_ms = self._revision = self._sum = 0
        self._rows: Iterator[object] | None = None

    def begin(self, at_ms: int, state: StateSnapshot) -> None:
        """Start a digest of a snapshot, and abandon any unfinished digest."""
        self._at_ms, self._revision, self._sum = at_ms, state.revision, 0
        self._rows = state.rows()

    def work(self) -> bool:
        """Digest some rows. Return False when there is nothing left to do."""
        if self._rows is None:
            return False
        rows = list(islice(self._rows, _ROWS_PER_STEP))
        for row in rows:
            self._sum += int.from_bytes(blake2b(_encoder.encode(row), digest_size=8).digest())
        if not rows:
            self._rows = None
            self.latest = StateDigest(self._at_ms, self._revision, self._sum % (1 << 53))
        return bool(rows)
