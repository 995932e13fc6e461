"""Checks availability while trackers are down.

With a minority down, writes must succeed. With a majority down, no write may be acknowledged, but running downloads
must continue.
"""

from __future__ import annotations

from collections.abc import Collection

from chaos_tests.checkers.verdict import Verdict, held, violated
from chaos_tests.history import History, Operation

FAILOVER_SECONDS = 5.0  # A new leader must have been elected after this long.
PROGRESS_LAG_SECONDS = 4.0  # How far the recorded progress of a download may lag.
RECOVERED_SECONDS = 5.0  # Downloads resume within this time after a peer fault.


def check_minority_outage(history: History, kind: str) -> Verdict:
    """Check that some write succeeds while a minority is down, once `FAILOVER_SECONDS` have passed."""
    name = "writes succeed with a minority down"
    checked = 0
    for fault in history.faults:
        if fault.kind != kind or not fault.had_effect:
            continue
        begin, end = fault.outage_ns[0] + int(FAILOVER_SECONDS * 1e9), fault.outage_ns[1]
        writes = [
            write for write in _writes(history.operations) if write.call_ns >= begin and write.end_ns <= end
        ]
        checked += len(writes)
        if writes and not any(write.end == "ok" for write in writes):
            return violated(
                name,
                checked,
                f"none of {len(writes)} writes was acknowledged with {fault.target} down",
                begin,
            )
    return held(name, checked)


def check_majority_outage(
    history: History, kind: str, peers_faults: Collection[str] = (), must_see_downloads: bool = False
) -> Verdict:
    """Check that while a majority is down, no write succeeds, live trackers respond with 5xx, and downloads
    continue.

    Downloads are judged only during outages that overlap no fault of the kinds in `peers_faults`. With
    `must_see_downloads`, the verdict is `unknown` if no outage could be judged.
    """
    name = "writes fail and downloads continue with a majority down"
    checked = judged = 0
    for fault in history.faults:
        if fault.kind != kind or not fault.had_effect:
            continue
        begin, end = fault.outage_ns
        writes = [
            write for write in _writes(history.operations) if write.call_ns >= begin and write.end_ns <= end
        ]
        checked += len(writes)
        for operation in writes:
            if operation.end == "ok":
                return violated(
                    name, checked, f"operation {operation.id} was acknowledged with {fault.target} down",
                    operation.call_ns, [operation.id],
                )  # fmt: skip
        sent_to_live_nodes = [write for write in writes if write.node not in fault.target.split()]
        if sent_to_live_nodes and not any(write.detail.startswith("5") for write in sent_to_live_nodes):
            return violated(
                name,
                checked,
                f"no live node responded to any of {len(sent_to_live_nodes)} writes with {fault.target} down",
                begin,
            )
        moved = None
        if not _overlaps_peer_fault(history, peers_faults, begin, end):
            moved = _downloaded_bytes(history, begin, end)
        if moved == 0:
            return violated(name, checked, f"no download made progress with {fault.target} down", begin)
        if moved is not None:
            judged += 1
    if must_see_downloads and not judged:
        message = "no download was running, free of peer faults, while a majority was down"
        return Verdict(name=name, result="unknown", checked=checked, message=message)
    return held(name, checked, f"downloads continued during {judged} outages")


def _overlaps_peer_fault(history: History, kinds: Collection[str], begin_ns: int, end_ns: int) -> bool:
    recovered_ns = int(RECOVERED_SECONDS * 1e9)
    return any(
        fault.kind in kinds and fault.begin_ns < end_ns and fault.end_ns + recovered_ns > begin_ns
        for fault in history.faults
    )


def _writes(operations: list[Operation]) -> list[Operation]:
    return [operation for operation in operations if operation.request_id]


def _downloaded_bytes(history: History, begin_ns: int, end_ns: int) -> int | None:
    """Return the bytes downloaded during an interval, or None if no download spanned the whole interval."""
    gained: list[int] = []
    late = end_ns + int(PROGRESS_LAG_SECONDS * 1e9)
    for transfer in history.transfers:
        if transfer.begin_ns > begin_ns or transfer.end_ns < end_ns:
            continue
        before = [done for at, done in transfer.progress if at <= begin_ns]
        after = [done for at, done in transfer.progress if begin_ns < at <= late]
        if before and after and before[-1] < transfer.size_bytes:
            gained.append(after[-1] - before[-1])
    return sum(gained) if gained else None
