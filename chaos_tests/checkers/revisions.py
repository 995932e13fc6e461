"""Checks reads and writes against their revision numbers, which is much cheaper than a linearizability search.

The log (the events of each revision) is reconstructed from the watch streams. Every response carries a revision, so
the following must hold:

- An acknowledged write is in the log at its revision, and no other write has that revision.
- No operation has a lower revision than an operation that ended before it began.
- A read at revision r returns the state after the first r revisions of the log.
- A request id has one revision, however often the request was sent.
- A write is in the log at most once, whatever response its client received.
"""

from __future__ import annotations

import heapq
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from chaos_tests.checkers.verdict import Verdict, held, violated
from chaos_tests.history import History, Operation, WatchRecord

Log = dict[int, list[dict[str, Any]]]  # Events by revision.
# These operations output the state at their revision. A tag's write is among them, because its response does not say
# whether it has changed anything, and so whether the revision is its own.
READS = frozenset({"read", "tag"})


def log_of(history: History) -> tuple[Log, list[Verdict]]:
    """Merge all watch streams into one log, and check that they agree.

    Streams are filtered by permission and prefix, so only events with the same revision and path are compared.
    """
    by_path: dict[tuple[int, str], tuple[str, Any]] = {}
    log: Log = defaultdict(list)
    for message in sorted(history.watched, key=lambda message: message.at_ns):
        for event in message.events:
            key = (message.revision, event["path"])
            content = (event["type"], event["value"])
            if key not in by_path:
                by_path[key] = content
                log[message.revision].append(event)
            elif by_path[key] != content:
                return dict(log), [
                    violated(
                        "log agreement", len(by_path),
                        f"revision {message.revision} {event['path']}: {by_path[key]} and {content} (from {message.node})",
                        message.at_ns,
                    )
                ]  # fmt: skip
    return dict(log), [held("log agreement", len(by_path))]


def check_order(operations: list[Operation]) -> Verdict:
    """Check that no operation has a lower revision than an operation that ended before it began."""
    name = "real-time order"
    done = [operation for operation in operations if operation.end == "ok" and operation.revision is not None]
    revision_of = {operation.id: operation.revision or 0 for operation in done}
    ended: list[tuple[int, int]] = []  # A min-heap of (end_ns, id).
    highest, highest_id = -1, -1
    for operation in sorted(done, key=lambda operation: operation.call_ns):
        while ended and ended[0][0] < operation.call_ns:
            _, ended_id = heapq.heappop(ended)
            if revision_of[ended_id] > highest:
                highest, highest_id = revision_of[ended_id], ended_id
        heapq.heappush(ended, (operation.end_ns, operation.id))
        if revision_of[operation.id] < highest:
            return violated(
                name, len(done),
                f"operation {operation.id} ({operation.name} {operation.key} on {operation.node}) returned revision "
                f"{operation.revision}, after operation {highest_id} had ended at revision {highest}",
                operation.call_ns, [highest_id, operation.id],
            )  # fmt: skip
    return held(name, len(done))


def check_request_ids(operations: list[Operation]) -> Verdict:
    """Check that each request id has one revision, and each revision one request id."""
    name = "request ids applied once"
    by_request_id: dict[str, Operation] = {}
    by_revision: dict[int, Operation] = {}
    checked = 0
    for operation in operations:
        if operation.end != "ok" or not operation.request_id or operation.revision is None:
            continue
        checked += 1
        known = by_request_id.setdefault(operation.request_id, operation)
        if known.revision != operation.revision:
            return violated(
                name, checked,
                f"request {operation.request_id} was answered at revisions {known.revision} and {operation.revision}",
                operation.call_ns, [known.id, operation.id],
            )  # fmt: skip
    for operation in by_request_id.values():
        if operation.output == "unchanged" or operation.name in READS:
            continue  # A no-op write reports the revision of an earlier write.
        other = by_revision.setdefault(operation.revision or 0, operation)
        if other is not operation:
            return violated(
                name, checked,
                f"revision {operation.revision} was given to requests {other.request_id} and {operation.request_id}",
                operation.call_ns, [other.id, operation.id],
            )  # fmt: skip
    return held(name, checked)


# Returns the (path, event type) that an acknowledged write must have left in the log, or None if that is unknown.
Trace = Callable[[Operation], tuple[str, str] | None]


def check_applied_once(operations: list[Operation], log: Log) -> Verdict:
    """Check that each manifest id is published at most once, even if the client got no response."""
    name = "writes applied at most once"
    revisions_by_manifest: dict[str, list[int]] = defaultdict(list)
    for revision in sorted(log):
        for event in log[revision]:
            if event["type"] in ("file.published", "file.replaced"):
                revisions_by_manifest[event["value"]["manifest_id"]].append(revision)
    sent = [operation for operation in operations if operation.name in ("publish", "replace")]
    for operation in sent:
        if len(revisions := revisions_by_manifest.get(operation.input, [])) > 1:
            return violated(
                name, len(sent),
                f"operation {operation.id} ({operation.name} {operation.key}, {operation.end}) took effect at revisions "
                f"{revisions}",
                operation.call_ns, [operation.id],
            )  # fmt: skip
    return held(name, len(sent))


class LogGaps:
    """The revisions missing from the reconstructed log, because all watchers of a prefix had to relist (HTTP 410)."""

    def __init__(self, watched: Sequence[WatchRecord]) -> None:
        last: dict[str, int] = {}
        gaps: dict[str, dict[str, list[tuple[int, int]]]] = defaultdict(lambda: defaultdict(list))
        for message in sorted(watched, key=lambda message: message.at_ns):
            own = gaps[message.prefix][message.watcher]
            if message.resumed:
                own.append((last.get(message.watcher, 0), message.revision))
            last[message.watcher] = message.revision
        self._spans = {prefix: _intersect_gaps(list(watchers.values())) for prefix, watchers in gaps.items()}

    def between(self, path: str, low: int, high: int) -> bool:
        """Return whether any revision in (`low`, `high`] is missing for this path."""
        return any(
            max(gap_start, low) < min(gap_end - 1, high)
            for prefix, spans in self._spans.items()
            if path.startswith(f"{prefix}/")
            for gap_start, gap_end in spans
        )

    def __contains__(self, key: tuple[str, int]) -> bool:
        """Return whether the (path, revision) is missing."""
        path, revision = key
        return self.between(path, revision - 1, revision)


def _intersect_gaps(watchers: list[list[tuple[int, int]]]) -> list[tuple[int, int]]:
    """Return the gaps that all watchers share. A gap is a pair of revisions that excludes both ends."""
    common, *others = watchers
    for gaps in others:
        pairs = [(max(a, c), min(b, d)) for a, b in common for c, d in gaps]
        common = [(a, b) for a, b in pairs if a + 1 < b]
    return common


def check_acknowledged(
    operations: list[Operation], log: Log, trace: Trace, watched: Sequence[WatchRecord] = ()
) -> Verdict:
    """Check that every acknowledged write is in the log, except in gaps that no watcher saw."""
    name = "acknowledged writes kept"
    checked = 0
    unseen = LogGaps(watched)
    for operation in operations:
        if operation.end != "ok" or operation.name in READS or operation.output == "unchanged":
            continue
        expected = trace(operation)
        if expected is None or operation.revision is None:
            continue
        if (expected[0], operation.revision) in unseen:
            continue
        checked += 1
        found = {(event["path"], event["type"]) for event in log.get(operation.revision, [])}
        if expected not in found:
            return violated(
                name, checked,
                f"operation {operation.id} ({operation.name} {operation.key}) was acknowledged at revision "
                f"{operation.revision}, where the log has {sorted(found) or 'nothing'}",
                operation.call_ns, [operation.id],
            )  # fmt: skip
    return held(name, checked)


# Returns the key that an event changes and its new value, or None if the event changes no checked key.
Fold = Callable[[dict[str, Any]], tuple[str, Any] | None]


def check_reads(
    operations: list[Operation],
    log: Log,
    fold: Fold,
    absent: Mapping[str, Any],
    path_of: Callable[[str], str],
    watched: Sequence[WatchRecord] = (),
) -> Verdict:
    """Check that every read returns the state of the log at its revision, except across gaps that no watcher saw.

    `absent` maps each kind of key to its initial value. `path_of` maps a key to its path in the log.
    """
    name = "reads match the log"
    reads = [
        operation
        for operation in operations
        if operation.name in READS and operation.end == "ok" and operation.revision is not None
    ]
    changes: dict[str, tuple[list[int], list[Any]]] = defaultdict(lambda: ([], []))
    for revision in sorted(log):
        for event in log[revision]:
            folded = fold(event)
            if folded is not None:
                revisions, values = changes[folded[0]]
                revisions.append(revision)
                values.append(folded[1])
    unseen = LogGaps(watched)
    checked = 0
    for operation in reads:
        revisions, values = changes[operation.key]
        until = operation.revision or 0
        count = bisect_right(revisions, until)
        if unseen.between(path_of(operation.key), revisions[count - 1] if count else 0, until):
            continue
        checked += 1
        value = values[count - 1] if count else absent[operation.key.partition(":")[0]]
        if value != operation.output:
            return violated(
                name, checked,
                f"operation {operation.id} read {operation.key} as {operation.output!r} as of revision {operation.revision}; "
                f"the log says {value!r}",
                operation.call_ns, [operation.id],
            )  # fmt: skip
    return held(name, checked)
