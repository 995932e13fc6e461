"""Range reads of a shared file without downloading all of it, for the streaming RPC methods and web UI previews."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing

from peer.download.readings import Span
from peer.home.records import GroupKey
from peer.rpc.host import Host
from trimaran import reports as r


async def read_range(
    host: Host,
    entry: r.Entry,
    start: int,
    end: int,
    *,
    reads_whole_range: bool = False,
    upcoming: Sequence[Span] | None = None,
) -> AsyncGenerator[bytes | memoryview]:
    """Yield the verified bytes in `[start, end)` in order, in blocks of at most a few MiB. The caller closes the
    generator.

    `end` may be past the end of the file. A failed read raises `TrimaranError` or `OSError`, and is never cut short silently.
    `reads_whole_range` increases the read-ahead for callers that, unlike a browser, will probably consume the whole range.
    A caller that knows its next reads passes them as `upcoming`, each once. Otherwise they are predicted.
    """
    engine = await host.engine()
    answered = engine.downloads.responders((GroupKey(entry.group, entry.group_id), entry.manifest_id))
    reading = engine.readings.read(
        Span(entry, start, end), reads_whole_range=reads_whole_range, upcoming=upcoming, answered=answered
    )
    async with aclosing(reading) as blocks:
        async for block in blocks:
            yield block


def read_bytes_per_second(host: Host) -> int:
    """Return the current download rate of range reads, which the transfer list does not include."""
    engine = host.running_engine
    return engine.readings.bytes_per_second() if engine else 0
