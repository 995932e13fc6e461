"""The history of a chaos run: client operations, faults and observations, which the checkers examine afterwards.

Records are written as JSON Lines while the run proceeds, so that an aborted run leaves a history too. All times are
nanoseconds on one monotonic clock, counted from the start of the run.

An operation ends in one of four ways:

- `ok`: acknowledged.
- `rejected`: denied for a reason that reflects the state, such as a conflict.
- `fail`: certainly had no effect.
- `unknown`: may have taken effect, or may still do so.
"""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Literal

import msgspec
import orjson

End = Literal["ok", "rejected", "fail", "unknown"]
FOREVER_NS = 1 << 62


class Operation(msgspec.Struct, kw_only=True):
    """One client call, from invocation to completion."""

    id: int
    client: str
    name: str
    key: str  # The file or membership, such as "file:GROUP:NAME".
    node: str
    input: Any
    call_ns: int
    deadline_ns: int
    end: End = "unknown"
    end_ns: int = FOREVER_NS
    output: Any = None
    revision: int | None = None
    request_id: str = ""  # The idempotency key. Only writes have one.
    detail: str = ""

    @property
    def open(self) -> bool:
        """Whether the operation may take effect at any time after its call."""
        return self.end == "unknown"


class Fault(msgspec.Struct, kw_only=True):
    """One injected fault."""

    kind: str
    target: str
    begin_ns: int
    end_ns: int
    had_effect: bool = False  # An effect was observed.
    detail: str = ""
    outage_ns: tuple[int, int] = (
        0,
        0,
    )  # The interval in which the targets were down, if the fault records it.
    violation: str = ""  # Describes incorrect behaviour that the fault exposed.


class Sample(msgspec.Struct, kw_only=True, gc=False):
    """One observation of a tracker, taken from its status endpoint or its log."""

    at_ns: int
    node: str
    role: str
    term: int
    revision: int = 0
    # A hash of the latest idempotency keys. Rejected commands change the state without raising the revision.
    idempotency_hash: str = ""
    digest: str = ""
    leader: str | None = None
    is_ready: bool | None = None  # None for a sample from the log.
    disk: str = ""  # "ok", "slow" or "stalled", as the tracker sees its own disk. Empty if unknown.


class WatchRecord(msgspec.Struct, kw_only=True):
    """One message of one watch stream."""

    at_ns: int
    watcher: str
    node: str
    prefix: str
    revision: int
    events: list[dict[str, Any]]
    resumed: bool = False  # The first message after a relist, so a gap before it is allowed.


class Transfer(msgspec.Struct, kw_only=True):
    """One download, including its retries."""

    peer: str
    group: str
    name: str
    begin_ns: int
    end_ns: int = FOREVER_NS
    size_bytes: int = 0
    wanted_sha256: str = ""
    got_sha256: str = ""
    exit_code: int | None = None
    can_finish: bool = True
    progress: list[tuple[int, int]] = []  # (at_ns, done_bytes)


class Presence(msgspec.Struct, kw_only=True, gc=False):
    """Whether a linearizable read of a swarm, sent at `call_ns` and completed at `at_ns`, listed a peer."""

    at_ns: int
    call_ns: int
    peer_id: str
    seen: bool


class Uptime(msgspec.Struct, kw_only=True, gc=False):
    """An interval in which a peer could announce itself: from its start until it was killed, paused or partitioned."""

    peer_id: str
    from_ns: int
    to_ns: int
    peer: str = ""  # The peer's name in the harness.


class Load(msgspec.Struct, kw_only=True, gc=False):
    """One sample of the test machine's load."""

    at_ns: int
    runnable: float  # The one-minute load average.
    late_seconds: float  # How late the harness woke from a short sleep.


class History(msgspec.Struct, kw_only=True):
    seed: int = 0
    operations: list[Operation] = []
    faults: list[Fault] = []
    samples: list[Sample] = []
    watched: list[WatchRecord] = []
    transfers: list[Transfer] = []
    presences: list[Presence] = []
    lives: list[Uptime] = []
    loads: list[Load] = []
    end_ns: int = 0
    healed_ns: int = 0  # When all faults were healed, or 0 if the run never got there.


_KINDS: dict[str, tuple[str, type]] = {
    "operation": ("operations", Operation),
    "fault": ("faults", Fault),
    "sample": ("samples", Sample),
    "watched": ("watched", WatchRecord),
    "transfer": ("transfers", Transfer),
    "presence": ("presences", Presence),
    "life": ("lives", Uptime),
    "load": ("loads", Load),
}
_NAMES = {kind: name for name, (_, kind) in _KINDS.items()}


class Recorder:
    """Collects a history in memory, and also writes it to `path` if one is given."""

    def __init__(self, path: Path | None, seed: int) -> None:
        self.history = History(seed=seed)
        self._start_ns = time.monotonic_ns()
        self._file = path.open("wb") if path else None
        self._next_id = 0
        self._write("run", {"seed": seed})

    def now_ns(self) -> int:
        return time.monotonic_ns() - self._start_ns

    def call(
        self,
        client: str,
        name: str,
        key: str,
        node: str,
        value: Any,
        deadline_seconds: float,
        request_id: str = "",
    ) -> Operation:
        """Record the invocation of an operation. `end` records its completion."""
        now = self.now_ns()
        operation = Operation(
            id=self._next_id, client=client, name=name, key=key, node=node, input=value, call_ns=now,
            deadline_ns=now + int(deadline_seconds * 1e9), request_id=request_id,
        )  # fmt: skip
        self._next_id += 1
        self.history.operations.append(operation)
        self._write("call", operation)
        return operation

    def end(
        self,
        operation: Operation,
        end: End,
        output: Any = None,
        revision: int | None = None,
        detail: str = "",
    ) -> None:
        """Record the completion of an operation. An `unknown` operation gets an end time too, but stays open."""
        operation.end, operation.output, operation.revision, operation.detail = end, output, revision, detail
        operation.end_ns = self.now_ns()
        self._write("operation", operation)

    def add(self, record: Fault | Sample | WatchRecord | Transfer | Presence | Uptime | Load) -> None:
        kind = _NAMES[type(record)]
        getattr(self.history, _KINDS[kind][0]).append(record)
        self._write(kind, record)

    def close(self) -> History:
        self.history.end_ns = self.now_ns()
        self._write("end", {"end_ns": self.history.end_ns, "healed_ns": self.history.healed_ns})
        if self._file:
            self._file.close()
            self._file = None
        return self.history

    def _write(self, kind: str, record: Any) -> None:
        if self._file:
            self._file.write(orjson.dumps({"record": kind, **msgspec.to_builtins(record)}) + b"\n")


def read(path: Path) -> History:
    """Load a history file. Calls that never completed are `unknown`. Raises `ValueError` if the file is corrupt."""
    history = History()
    open_calls: dict[int, Operation] = {}
    for record in _lines(path):
        kind = record.pop("record")
        if kind == "run":
            history.seed = record["seed"]
        elif kind == "call":
            operation = msgspec.convert(record, Operation)
            open_calls[operation.id] = operation
        elif kind == "end":
            history.end_ns, history.healed_ns = record["end_ns"], record["healed_ns"]
        else:
            name, struct = _KINDS[kind]
            value: Any = msgspec.convert(record, struct)
            if isinstance(value, Operation):
                open_calls.pop(value.id, None)
            getattr(history, name).append(value)
    history.operations.extend(open_calls.values())
    history.operations.sort(key=lambda operation: operation.id)
    return history


def _lines(path: Path) -> Iterator[dict[str, Any]]:
    with path.open("rb") as file:
        for line in file:
            try:
                yield orjson.loads(line)
            except orjson.JSONDecodeError:
                if line.endswith(b"\n"):
                    raise
                return  # A run that crashed can leave a truncated last line.
