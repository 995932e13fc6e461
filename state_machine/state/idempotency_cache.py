"""The idempotency cache, which gives a retried request its original response instead of executing it twice.

`StateMachine` checks the cache before it executes a command with a request id, and stores the outcome
afterwards. The cache is limited in entries and in bytes. Eviction is fair, as in stochastic fairness
queueing: each user is hashed to one of several FIFO queues, and the largest queue loses its oldest request. A
flood therefore evicts only the requests in the flooder's queue.

After eviction, a retry looks like a new request. To stay safe, the cache keeps a watermark for each caller:
the latest timestamp among the caller's evicted request ids, which are UUIDv7. A request at or below the
watermark may have been executed, and is rejected as too old. Watermarks are per caller so that one user's
fast clock cannot invalidate the requests of other users.

The cache is replicated state, so eviction must be deterministic.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Iterator
from itertools import chain
from typing import Final
from zlib import crc32

import msgspec

from state_machine import limits
from state_machine.errors import Error
from state_machine.outcomes import Applied, Outcome, RuleRejection

from .tables import Table
from .undo_log import UndoLog

HASH_BYTES: Final = 32
_ID_BYTES: Final = 16
_ID_TIME_BYTES: Final = 6  # The timestamp at the start of a UUIDv7 (RFC 9562, section 5.7).
_QUEUES: Final = 64
_ROW_BYTES: Final = 256  # The memory overhead of an entry, in addition to its two byte strings.

_encoder: Final = msgspec.msgpack.Encoder()
_decoder: Final = msgspec.msgpack.Decoder(Applied | RuleRejection)


class CachedOutcome(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A cached request and its outcome, packed into two byte strings to save memory."""

    key: bytes  # The 16 bytes of the request id, followed by the caller in UTF-8.
    hash_and_outcome: bytes  # The SHA-256 of the request, followed by the encoded outcome.
    queue: int  # The index of the queue that holds the request.

    @classmethod
    def pack(cls, key: bytes, request_hash: bytes, outcome: Outcome, owner: str) -> CachedOutcome:
        """Pack a request. `owner` selects its queue: the caller, or the user who created the caller's access key."""
        return cls(key, request_hash + _encoder.encode(outcome), crc32(owner.encode()) % _QUEUES)

    @property
    def caller(self) -> str:
        return self.key[_ID_BYTES:].decode()

    @property
    def created_ms(self) -> int:
        return int.from_bytes(self.key[:_ID_TIME_BYTES], "big")

    @property
    def memory_bytes(self) -> int:
        return _ROW_BYTES + len(self.key) + len(self.hash_and_outcome)

    def replay(self, request_hash: bytes, revision: int) -> Outcome:
        """Return the original outcome, or a rejection if the id was used for a different request."""
        if self.hash_and_outcome[:HASH_BYTES] != request_hash:
            return RuleRejection(Error.REQUEST_ID_REUSED, revision=revision)
        first: Outcome = _decoder.decode(memoryview(self.hash_and_outcome)[HASH_BYTES:])
        return msgspec.structs.replace(first, replayed=True)


def request_key(caller: str, request_id: str) -> bytes:
    """Return the key of a request whose id is a UUID in canonical form."""
    return bytes.fromhex(request_id.replace("-", "")) + caller.encode()


class IdempotencyCache:
    """The cached outcomes by request key, and the eviction watermarks."""

    def __init__(self, undo: UndoLog) -> None:
        self._undo = undo
        # The watermark of each caller, in Unix milliseconds.
        self.watermarks = Table(int, undo, shards=64)
        # The global watermark, which covers the callers that `prune` has removed from `watermarks`.
        self.floor_ms = 0
        self._by_key: dict[bytes, CachedOutcome] = {}
        self._queues = [deque[CachedOutcome]() for _ in range(_QUEUES)]
        self._queue_bytes = [0] * _QUEUES

    @property
    def cached_bytes(self) -> int:
        return sum(self._queue_bytes)

    def __len__(self) -> int:
        return len(self._by_key)

    def __iter__(self) -> Iterator[CachedOutcome]:
        return chain(*self._queues)

    def find(self, key: bytes) -> CachedOutcome | None:
        return self._by_key.get(key)

    def is_too_old(self, caller: str, created_ms: int) -> bool:
        """Return whether a request with this timestamp may have been executed and then evicted."""
        return created_ms <= max(self.watermarks.get(caller) or 0, self.floor_ms)

    def add(self, request: CachedOutcome) -> None:
        """Evict requests until the new one fits within the limits, and add it.

        The queues bypass the undo log, so call this only after the command's transaction has ended.
        """
        bytes_max = limits.CACHED_REQUESTS_BYTES_MAX - request.memory_bytes
        while self._by_key and (len(self) >= limits.CACHED_REQUESTS_MAX or self.cached_bytes > bytes_max):
            self._evict_oldest()
        self.append(request)

    def append(self, request: CachedOutcome) -> None:
        """Add a request without enforcing the limits. `SnapshotLoader` calls this directly."""
        assert request.key not in self._by_key, "a request is cached only once"
        self._by_key[request.key] = request
        self._queues[request.queue].append(request)
        self._queue_bytes[request.queue] += request.memory_bytes

    def prune(self, before_ms: int, partitions: Container[int]) -> None:
        """Merge the watermarks of inactive callers into the global watermark.

        The global watermark affects every caller, so it stays at least `REQUEST_WATERMARK_RETENTION_MS` behind
        `before_ms`.
        """
        before_ms -= limits.REQUEST_WATERMARK_RETENTION_MS
        old = [
            (caller, watermark_ms)
            for caller, watermark_ms in self.watermarks.items_in(partitions)
            if watermark_ms < before_ms
        ]
        self._undo.on_rollback(self, "floor_ms", self.floor_ms)
        for caller, watermark_ms in old:
            self.watermarks.drop(caller)
            self.floor_ms = max(self.floor_ms, watermark_ms)

    def _evict_oldest(self) -> None:
        """Evict the oldest request of the largest queue, and raise its caller's watermark."""
        # Of equally large queues, `index` finds the first, so all nodes evict the same request.
        request = self._queues[self._queue_bytes.index(max(self._queue_bytes))].popleft()
        del self._by_key[request.key]
        self._queue_bytes[request.queue] -= request.memory_bytes
        forgotten_ms = self.watermarks.get(request.caller)
        if forgotten_ms is None or request.created_ms > forgotten_ms:
            self.watermarks.put(request.caller, request.created_ms)
