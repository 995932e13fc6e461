"""RPC handlers that stream the bytes of a shared file to a client, for `open`, `cat` and fsspec.

Group names and version numbers can be reused, so the group id and the manifest id identify the version of an `Entry`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from contextlib import aclosing

from peer.download.errors import share_label
from peer.download.read_ahead import AHEAD_BYTES_MAX, charged_bytes
from peer.download.readings import Span
from peer.rpc.host import Count, Host, SendData, handles
from peer.rpc.shares import browse
from peer.rpc.shares.range_reads import read_range
from trimaran import reports as r
from trimaran.errors import ErrorDocument, NotFoundError, TrimaranError
from trimaran.rpc.files import FileRange, Files, RangeHeader


@handles(Files._read)
async def read(host: Host, entry: r.Entry, start: Count, end: Count, on_data: SendData) -> None:
    async with aclosing(read_range(host, entry, start, end, reads_whole_range=True)) as parts:
        async for part in parts:
            await on_data(part)


@handles(Files._read_ranges)
async def read_ranges(
    host: Host,
    shared: str,
    ranges: list[FileRange],
    on_header: Callable[[RangeHeader], None],
    on_data: SendData,
) -> None:
    version, unresolved = await browse.resolve_version(host, shared), deque(ranges)
    # The resolved ranges that are not sent yet. Each has the bytes that it takes of the window.
    window: deque[tuple[Span | TrimaranError, int]] = deque()
    window_bytes = 0
    upcoming: list[Span] = []  # The part of the window that is not being prefetched yet.
    while window or unresolved:
        is_refilling = window_bytes <= AHEAD_BYTES_MAX // 2
        while is_refilling and unresolved and window_bytes < AHEAD_BYTES_MAX:
            found, size_bytes = await _resolve_range(version, unresolved.popleft()), 0
            if isinstance(found, Span):  # The rest of a long range has its own read-ahead.
                size_bytes = min(found.end - found.start, AHEAD_BYTES_MAX // 2)
                upcoming.append(found._replace(end=found.start + size_bytes))
            window.append((found, charged_bytes(size_bytes)))
            window_bytes += charged_bytes(size_bytes)
            if unresolved:
                await asyncio.sleep(0)  # Each lookup may decode a page of the manifest.
        found, size_bytes = window.popleft()
        window_bytes -= size_bytes
        if isinstance(found, TrimaranError):
            on_header(RangeHeader(error=(ErrorDocument.from_error(found), found.exit_code)))
            continue
        on_header(RangeHeader(found.end - found.start))
        # A single range may be one of a series of calls, so what follows it is predicted.
        reading = read_range(host, *found, reads_whole_range=True, upcoming=upcoming if ranges[1:2] else None)
        async with aclosing(reading) as parts:
            async for part in parts:
                await on_data(part)
        upcoming = []


async def _resolve_range(version: browse.Version, wanted: FileRange) -> Span | TrimaranError:
    try:
        entry = await version._replace(path=wanted.path.strip("/")).find_file()
    except TrimaranError as error:
        return error
    start, end, _ = slice(wanted.start, wanted.end).indices(entry.size_bytes)
    return Span(entry, start, max(start, end))


@handles(Files._find_file)
async def find_file(host: Host, shared: str) -> r.Entry:
    return await (await browse.resolve_version(host, shared)).find_file()


@handles(Files._follow)
async def resolve_symlink(host: Host, entry: r.Entry) -> r.Entry:
    """Resolve a symbolic link to its target file, within the version that `entry` came from."""
    version = await browse.resolve_version(host, entry.shared)
    if (version.top.group_id, version.manifest.id) != (entry.group_id, entry.manifest_id):
        raise NotFoundError(f"This version of {share_label(entry)} no longer exists.", code="not-found")
    return await version.find_file()
