"""RPC handlers that stream the bytes of a shared file to a client, for `open`, `cat` and fsspec.

Group names and version numbers can be reused, so the group id and the manifest id identify the version of an `Entry`.
"""

from __future__ import annotations

from contextlib import aclosing

from peer.download.errors import share_label
from peer.rpc.host import Count, Host, SendData, handles
from peer.rpc.shares import browse
from peer.rpc.shares.range_reads import read_range
from trimaran import reports as r
from trimaran.errors import NotFoundError
from trimaran.rpc.files import Files


@handles(Files._read)
async def read(host: Host, entry: r.Entry, start: Count, end: Count, on_data: SendData) -> None:
    async with aclosing(read_range(host, entry, start, end, reads_whole_range=True)) as parts:
        async for part in parts:
            await on_data(part)


@handles(Files._find_file)
async def find_file(host: Host, shared: str) -> r.Entry:
    return await (await browse.resolve_version(host, shared)).find_file()


@handles(Files._follow)
async def resolve_symlink(host: Host, entry: r.Entry) -> r.Entry:
    """Resolve a symbolic link to its target file, within the version that `entry` came from."""
    version = await browse.resolve_version(host, entry.shared)
    if (version.group_id, version.manifest.id) != (entry.group_id, entry.manifest_id):
        raise NotFoundError(f"This version of {share_label(entry)} no longer exists.", code="not-found")
    return await version.find_file()
