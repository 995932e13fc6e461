"""Checks that watch streams deliver events in order, exactly once and without gaps, even across tracker failovers."""

from __future__ import annotations

from collections import defaultdict

from chaos_tests.checkers.revisions import Log
from chaos_tests.checkers.verdict import Verdict, held, violated
from chaos_tests.history import WatchRecord


def check(messages: list[WatchRecord], log: Log) -> list[Verdict]:
    """Check that each watcher saw increasing revisions, and all events under its prefix between its first and last
    one.

    A gap is allowed if the tracker announced it with HTTP 410, which `WatchRecord.resumed` records.
    """
    by_watcher: dict[str, list[WatchRecord]] = defaultdict(list)
    for message in messages:
        by_watcher[message.watcher].append(message)
    verdicts = []
    for watcher, stream in sorted(by_watcher.items()):
        verdicts.append(_check_stream(watcher, stream, log))
    return verdicts


def _check_stream(watcher: str, stream: list[WatchRecord], log: Log) -> Verdict:
    name = f"watch {watcher}"
    last = 0
    received: set[int] = set()
    gaps: list[tuple[int, int]] = []
    for message in stream:
        if message.revision <= last:
            what = "twice" if message.revision in received else "out of order"
            return violated(
                name, len(stream), f"revision {message.revision} arrived {what}, after {last}", message.at_ns
            )
        if message.resumed:
            gaps.append((last, message.revision))
        received.add(message.revision)
        last = message.revision
    if not stream:
        return held(name, 0)
    prefix, first = stream[0].prefix, stream[0].revision
    for revision in sorted(log):
        if not first <= revision <= last or revision in received:
            continue
        if any(low < revision < high for low, high in gaps):
            continue
        missed = [event["path"] for event in log[revision] if _under(event["path"], prefix)]
        if missed:
            return violated(
                name, len(stream), f"revision {revision} never arrived: {missed[:3]}", stream[-1].at_ns
            )
    return held(name, len(stream))


def _under(path: str, prefix: str) -> bool:
    return path == prefix or path.startswith(prefix.rstrip("/") + "/")
