"""Checks that trackers which report health can do their job, whatever the fault.

When a majority has said "ready" for `READY_SECONDS`, a write must have succeeded. A tracker is ready only while it
has a quorum, so such a majority is connected.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from itertools import pairwise

from chaos_tests.checkers.verdict import Verdict, held, violated
from chaos_tests.history import History, Sample

NAME = "a ready majority accepts writes"
READY_SECONDS = 30.0
# A tracker that has not responded for this long no longer counts as ready.
SILENCE_SECONDS = 5.0


def check_ready_majority(history: History, nodes: Collection[str]) -> Verdict:
    """Check each period of `READY_SECONDS` in which writes were tried, and none was acknowledged."""
    writes = [operation for operation in history.operations if operation.request_id]
    acknowledged_ns = sorted(write.end_ns for write in writes if write.end == "ok")
    window_ns = int(READY_SECONDS * 1e9)
    for gap_begin_ns, gap_end_ns in pairwise([0, *acknowledged_ns, history.end_ns]):
        if gap_end_ns - gap_begin_ns < window_ns:
            continue
        samples = [sample for sample in history.samples if gap_begin_ns < sample.at_ns < gap_end_ns]
        periods = [period for node in nodes for period in _ready_periods(samples, node)]
        # If any window has a ready majority, then so has one that begins with a period.
        for _, begin_ns, _ in periods:
            end_ns = begin_ns + window_ns
            ready = [node for node, from_ns, to_ns in periods if from_ns <= begin_ns and to_ns >= end_ns]
            tried = [write.id for write in writes if begin_ns <= write.call_ns and write.end_ns <= end_ns]
            if len(ready) > len(nodes) / 2 and tried:
                message = (
                    f"{', '.join(sorted(ready))} were ready for {READY_SECONDS:g} s, "
                    f"but none of {len(tried)} writes was acknowledged"
                )
                return violated(NAME, len(writes), message, begin_ns, tried)
    return held(NAME, len(writes))


def _ready_periods(samples: list[Sample], node: str) -> Iterator[tuple[str, int, int]]:
    """Yield (node, begin, end) for each period in which a node kept saying that it was ready."""
    begin_ns: int | None = None
    latest_ns = 0
    for sample in samples:
        if sample.node != node or sample.is_ready is None:
            continue
        is_interrupted = not sample.is_ready or sample.at_ns - latest_ns > SILENCE_SECONDS * 1e9
        if begin_ns is not None and is_interrupted:
            yield node, begin_ns, latest_ns
            begin_ns = None
        if begin_ns is None and sample.is_ready:
            begin_ns = sample.at_ns
        latest_ns = sample.at_ns
    if begin_ns is not None:
        yield node, begin_ns, latest_ns
