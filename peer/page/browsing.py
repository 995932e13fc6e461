"""What the page lists on demand: a shared folder with what this computer has of it, and a folder of this computer.

`actions.py` calls both. The second is for the chooser. It tells only names; its caller may also share the files.
"""

from __future__ import annotations

import itertools
import os
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct
from msgspec.structs import asdict

from peer.errors import translated_errors
from peer.verbs import browse, own_copies, versions
from peer.verbs.host import Host
from trimaran.errors import NotFoundError
from trimaran.reports import Difference, Entry

WAIT_SECONDS_MAX: Final = 5.0  # for a manifest; the user is looking at an empty list
LISTED_MAX: Final = 500
READ_MAX: Final = 50_000  # names of a local folder that are looked at


class BrowseArguments(Struct, frozen=True, forbid_unknown_fields=True):
    shared: str
    recursive: bool = False
    search: str = ""
    sort: Literal["name", "modified", "size"] = "name"
    descending: bool = False
    offset: Annotated[int, Meta(ge=0)] = 0
    limit: Annotated[int, Meta(ge=0, le=LISTED_MAX)] = LISTED_MAX


class DiffArguments(Struct, frozen=True, forbid_unknown_fields=True):
    shared: str
    other: str | None = None


class LocalArguments(Struct, frozen=True, forbid_unknown_fields=True):
    path: str = ""  # without one, the user's home folder
    search: str = ""
    with_files: bool = False


class LocalEntry(Struct, frozen=True):
    name: str
    path: str
    kind: Literal["file", "folder"]


async def stat(host: Host, shared: str) -> Entry:
    """Return what `files.stat` does, or raise `still-fetching`. Raises TrimaranError."""
    with translated_errors():
        return await (await browse.look(host, shared, WAIT_SECONDS_MAX)).stat()


async def diff(host: Host, asked: DiffArguments) -> list[Difference]:
    """Return what `client.diff` does, or raise `still-fetching`. Raises TrimaranError."""
    with translated_errors():
        return await versions.compare(host, asked.shared, asked.other, WAIT_SECONDS_MAX)


async def list_shared(host: Host, asked: BrowseArguments) -> object:
    """Return what `files.browse` does, with `marks`: what this computer has of each entry. Raises TrimaranError."""
    choices = asdict(asked)
    with translated_errors():
        listing = await (await browse.look(host, choices.pop("shared"), WAIT_SECONDS_MAX)).browse(**choices)
    marks = await own_copies.marks(host, listing.entries)
    return {"entries": listing.entries, "total": listing.total, "marks": marks}


def list_local(asked: LocalArguments) -> object:
    """Return the `entries` of a folder without hidden ones, and the folders `above` them. Blocks. Raises TrimaranError."""
    home, search = Path.home(), asked.search.casefold()
    folder, found = home / asked.path, []
    try:
        with os.scandir(folder) as names:
            read = list(itertools.islice(names, READ_MAX))
    except (OSError, ValueError) as error:
        why = error.strerror if isinstance(error, OSError) else error
        raise NotFoundError(
            f"The folder {str(folder)!r} cannot be read: {why}.",
            code="folder-unusable",
            hint="Choose another one.",
        ) from error
    for each in read:
        if not each.name.startswith(".") and _is_text(each.name) and search in each.name.casefold():
            with suppress(OSError):
                if each.is_dir() or (asked.with_files and each.is_file()):
                    found.append(LocalEntry(each.name, each.path, "folder" if each.is_dir() else "file"))
    found.sort(key=lambda each: (each.kind != "folder", each.name.casefold()))
    above = [*reversed(folder.parents), folder]
    return {
        "above": [LocalEntry(each.name or "This computer", str(each), "folder") for each in above],
        "entries": found[:LISTED_MAX],
        "is_cut": len(found) > LISTED_MAX or len(read) == READ_MAX,
        "has_home": home.is_relative_to(folder),  # nobody means to share all that
    }


def _is_text(name: str) -> bool:
    """A name on a disk may be any bytes. Such a name cannot be shared, nor be sent as JSON."""
    return name.encode(errors="replace").decode() == name
