"""What this computer has of a share, beyond what `ps` says. The page marks its lines with it, and plans its downloads."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import Final, Literal

from peer.download.download import Download
from peer.home.records import Copy, GroupKey
from peer.sharing.choices import Given
from peer.storage.index import Index, Status
from peer.storage.obeyed_names import first_obeyed
from peer.verbs.host import Host
from trimaran.reports import Entry, PsRow, State

Mark = Literal["", "here", "part", "old", "changed"]
_BEST_FIRST: Final[tuple[Mark, ...]] = ("here", "changed", "old", "part")  # of several copies


def unusual(host: Host) -> dict[str, dict[str, object]]:
    """Return by GROUP/NAME whether a copy `is_part` of a folder."""
    found: dict[str, dict[str, object]] = {}
    engine = host.open_session and host.open_session.engine
    for copy in engine.catalog.copies.values() if engine else ():
        is_part = (
            copy.version is None or copy.is_mixed or (copy.selection.only and not copy.selection.has_name)
        )
        if is_part and _is_own(copy):
            found[f"{copy.group.name}/{copy.name}"] = {"is_part": True}
    return found


def _is_own(copy: Copy) -> bool:
    """Whether the user works with a copy of a file that the group has. That of a keeper is not for them."""
    return copy.kept is None and not copy.is_removed


def own_rows(host: Host, rows: Sequence[PsRow]) -> list[PsRow]:
    """Return the rows of `ps` without the downloads of a keeper."""
    engine = host.open_session and host.open_session.engine
    kept = (
        {each.copy.path for each in engine.downloads.unfinished.values() if each.copy.kept} if engine else ()
    )
    return [row for row in rows if row.path not in kept]


async def name_for(host: Host, group: str, path: Path) -> str:
    """Return the name under which `share` would publish a path. That of a copy is the present name of its share."""
    engine = await host.engine()
    key = GroupKey(group, engine.agent.credentials.group_id(group) or 0)
    return (await engine.publisher.choose(path, key, None, Given()))[0].name


async def marks(host: Host, entries: Sequence[Entry]) -> list[Mark]:
    """Return what this computer has of each of these entries of one share, as the index says."""
    engine = await host.engine()
    found = engine.catalog.find(entries[0].group, entries[0].name) if entries else []
    copies = [copy for copy in found if _is_own(copy) and copy.state is not State.MISSING]

    def best(entry: Entry) -> Mark:
        of_copies = {_mark(engine.store.index, copy, entry) for copy in copies}
        return next((each for each in _BEST_FIRST if each in of_copies), "")

    return await asyncio.to_thread(lambda: [best(entry) for entry in entries])


def _mark(index: Index, copy: Copy, entry: Entry) -> Mark:
    """Blocks."""
    path = f"{copy.top}/{entry.path}"
    if (held := index.held_at(copy, path)) is None:
        return ""
    content, status = held
    if entry.kind == "folder":
        if copy.version and copy.version.manifest_id != entry.manifest_id and copy.is_whole:
            return "old"
        is_current = copy.version and copy.version.manifest_id == entry.manifest_id and not copy.is_mixed
        return "here" if is_current and index.held_bytes_below(copy, path) >= entry.size_bytes else "part"
    if status is not Status.HELD:
        return "changed" if status is Status.CHANGED else ""
    return "here" if entry.kind == "link" or content.hex() == entry.file_hash else "old"


async def earlier_copy(host: Host, group: str, name: str) -> Path | None:
    """Return where `get` updates the user's copy of a share.

    After a rename, it gives a downloaded copy the new name. So that one does not count if programs obey this name.
    """
    catalog = (await host.engine()).catalog
    copies = [
        each
        for each in catalog.find(group, name)
        if _is_own(each) and (each.top == name or each.is_source or first_obeyed(name) is None)
    ]
    copies.sort(key=lambda each: each.is_watched)  # its watch waits for the update
    return copies[-1].output if copies else None


async def gets_others(host: Host, group: str, name: str, only: tuple[str, ...]) -> bool:
    """Whether an unfinished download of a share wants other files than these."""
    return any(each.update.selection.only != only for each in await _unfinished(host, group, name))


async def resume_paused(host: Host, group: str, name: str) -> None:
    for download in await _unfinished(host, group, name):
        if download.state is State.PAUSED:
            await download.start()


async def _unfinished(host: Host, group: str, name: str) -> list[Download]:
    found = (await host.engine()).downloads.find(group, name)
    return [each for each in found if each.copy.kept is None and each.state is not State.FAILED]
