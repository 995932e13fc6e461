"""Directory listings that the web UI requests on demand, for shared folders and for local folders.

Listing a shared folder needs its manifest, which may have to be fetched from another peer. These handlers
wait only briefly, and then raise the error `still-fetching` so that the browser can retry. The local
listing serves the file picker, and reveals only names.

`shared` is `GROUP/NAME[@VERSION][/PATH]`, with a version's number, tag or hash. The local listing is not confined to
any folder: it shows whatever the daemon's OS user can read.
"""

from __future__ import annotations

import itertools
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Final

from msgspec import Meta, Struct

from peer.paths import is_utf8
from peer.rpc.host import Count, Host
from peer.rpc.shares import browse, versions, working_copies
from trimaran.errors import NotFoundError
from trimaran.reports import Difference, Entry, Kind, SortKey
from trimaran.system import paths as system_paths
from trimaran.system.entries import scan_folder

WAIT_SECONDS_MAX: Final = 5.0  # The wait for a manifest is short, because the user sees an empty list.
LISTED_MAX: Final = 500  # Entries per response.
READ_MAX: Final = 50_000  # Entries of a local folder that are scanned.


class LocalEntry(Struct, frozen=True):
    name: str
    path: str
    kind: Kind


async def stat(host: Host, shared: str) -> Entry:
    """Like the RPC method `files.stat`, but with a short wait for the manifest."""
    return await (await browse.resolve_version(host, shared, WAIT_SECONDS_MAX)).stat()


async def diff(host: Host, shared: str, other: str | None = None) -> list[Difference]:
    """Like the RPC method `client.diff`, but with a short wait for the manifests."""
    return await versions.compare(host, shared, other, WAIT_SECONDS_MAX)


async def list_shared(
    host: Host,
    shared: str,
    recursive: bool = False,
    search: str = "",
    sort: SortKey = "name",
    descending: bool = False,
    offset: Count = 0,
    limit: Annotated[int, Meta(ge=0, le=LISTED_MAX)] = LISTED_MAX,
) -> object:
    """Return one page of a shared folder as `{entries, total, marks}`.

    `marks` is parallel to `entries`, and gives the local state of each entry.
    """
    version = await browse.resolve_version(host, shared, WAIT_SECONDS_MAX)
    listing = await version.browse(recursive, search, sort, descending, offset, limit)
    marks = await working_copies.local_states(host, listing.entries)
    return {"entries": listing.entries, "total": listing.total, "marks": marks}


def list_local(path: str, search: str, with_files: bool) -> object:
    """List a local folder, without hidden entries. Blocks. Raises NotFoundError if it cannot be read.

    `path` is absolute, or relative to the user's home directory.
    The result has `entries` (folders first), `above` (the breadcrumb from the root to this folder),
    `is_cut` (whether the listing is truncated) and `has_home` (whether the folder is or contains the home
    directory).
    """
    home, search = Path.home(), search.casefold()
    folder, found = home / path, []
    try:
        if problem := system_paths.location_problem(folder):
            raise ValueError(problem)
        with scan_folder(folder) as names:
            scanned = list(itertools.islice(names, READ_MAX))
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        raise NotFoundError(
            f"The folder {str(folder)!r} cannot be read: {reason}.",
            code="folder-unusable",
            hint="Choose another folder.",
        ) from error
    for entry in scanned:
        if system_paths.is_hidden(entry) or not is_utf8(entry.name) or search not in entry.name.casefold():
            continue
        with suppress(OSError):
            if entry.is_dir():
                found.append(LocalEntry(entry.name, entry.path, "folder"))
            elif with_files and entry.is_file():
                found.append(LocalEntry(entry.name, entry.path, "file"))
    found.sort(key=lambda entry: (entry.kind != "folder", entry.name.casefold()))
    found += [LocalEntry(root.drive, root.as_posix(), "folder") for root in system_paths.other_roots(folder)]
    above = [*reversed(folder.parents), folder]
    return {
        "above": [
            LocalEntry(path.name or path.drive or "This device", path.as_posix(), "folder") for path in above
        ],
        "entries": found[:LISTED_MAX],
        "is_cut": len(found) > LISTED_MAX or len(scanned) == READ_MAX,
        "has_home": home.is_relative_to(folder),  # The picker does not let the user select such a folder.
    }
