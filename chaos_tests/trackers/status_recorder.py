"""Records the trackers' roles, terms, readiness and state digests in the history, from their status endpoints and logs."""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Iterator
from itertools import takewhile
from pathlib import Path

from chaos_tests.history import Recorder, Sample
from chaos_tests.trackers.api_client import Api

POLL_SECONDS = 0.2


async def ask(recorder: Recorder, api: Api, node_id: str) -> None:
    """Poll a tracker's status and record its role, until cancelled."""
    try:
        while True:
            reply = await api.call(node_id, "GET", "/v1/status", seconds=1)
            if reply.end == "ok":
                own_entry = next((node for node in reply.body["nodes"] if node["id"] == node_id), None)
                recorder.add(
                    Sample(
                        at_ns=recorder.now_ns(), node=node_id, role=own_entry["role"] if own_entry else "removed",
                        term=reply.body["term"], revision=reply.body["revision"], leader=reply.body["leader"],
                        is_ready=reply.body["ready"], disk=own_entry["disk"] if own_entry else "",
                    )
                )  # fmt: skip
            await asyncio.sleep(POLL_SECONDS)
    finally:
        await api.close()


async def follow(recorder: Recorder, log: Path, node_id: str) -> None:
    """Tail a tracker's log and record its digests and leadership terms, until cancelled."""
    offset = 0
    while True:
        await asyncio.sleep(0.2)
        if not log.exists():
            continue
        with log.open("rb") as file:
            file.seek(offset)
            for line in file:
                if not line.endswith(b"\n"):
                    break
                offset += len(line)
                if line.startswith(b"RIG "):
                    fields = json.loads(line[4:])
                    recorder.add(Sample(at_ns=recorder.now_ns(), node=node_id, **fields))


async def leader(recorder: Recorder) -> str | None:
    """Return the node that recently reported itself as leader in the highest term, or None after three seconds."""
    until = time.monotonic() + 3
    while time.monotonic() < until:
        leaders = [sample for sample in _recent(recorder, 2.5 * POLL_SECONDS) if sample.role == "leader"]
        if leaders:
            return max(leaders, key=lambda sample: sample.term).node
        await asyncio.sleep(0.05)
    return None


def latest(recorder: Recorder, node_id: str) -> Sample | None:
    """Return a tracker's latest status, or None if it has not responded within the last two seconds."""
    statuses = (sample for sample in _recent(recorder, 2.0) if sample.is_ready is not None)
    return next((sample for sample in statuses if sample.node == node_id), None)


def _recent(recorder: Recorder, seconds: float) -> Iterator[Sample]:
    begin = recorder.now_ns() - int(seconds * 1e9)
    return takewhile(lambda sample: sample.at_ns >= begin, reversed(recorder.history.samples))
