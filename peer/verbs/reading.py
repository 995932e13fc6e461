"""Reading a part of a file without downloading the file. `peer/download/readings.py` does the work."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from contextlib import aclosing

from peer.errors import translate_system_error
from peer.verbs.host import Host
from trimaran import reports as r
from trimaran.errors import UsageError


async def read_range(
    host: Host, entry: r.Entry, start: int, end: int, *, takes_all: bool = False
) -> AsyncGenerator[bytes | memoryview]:
    """Yield the verified bytes from `start` up to `end` of a file, in order, a few MiB at most at once. Close it after use.

    `end` may lie behind the end of the file. Raises TrimaranError rather than yield less. For a caller that most
    likely `takes_all`, unlike a browser, more is fetched ahead.
    """
    if start < 0:
        raise UsageError(f"A read cannot begin at byte {start}.", code="usage", hint="Begin at 0 or later.")
    try:
        async with aclosing(
            (await host.engine()).readings.read(entry, start, end, takes_all=takes_all)
        ) as blocks:
            async for block in blocks:
                yield block
    except OSError as error:
        raise translate_system_error(error) or error from None


def read_bytes_per_second(host: Host) -> int:
    """Return how fast other peers send for reads now. `ps` has no row for them."""
    return engine.readings.bytes_per_second() if (engine := host.running_engine) else 0
