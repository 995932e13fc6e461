"""Lists and resolves the problems that block a synced folder: sync conflicts and skipped shares.

In a conflict, the local file stays in place and the group's file is stored next to it as a conflict copy. The web UI
uses this module to let the user pick one. CLI users move or delete the files themselves.

A *share* is a named file or folder in a group, and a `Copy` is the record of its working copy on this device.
A *followed* group is one that is synced to a folder. In a *mirror*, the group's version always wins, so there
is nothing to choose.
"""

from __future__ import annotations

import asyncio
import os
import time
from typing import Final, Literal

from msgspec import Struct

from peer.download.errors import UNSAFE_PATH
from peer.follow.rules import NAME_TAKEN
from peer.home.records import Copy
from peer.rpc.host import Host
from peer.storage.atomic import Tree, rename_new
from peer.storage.plan import conflict_copy_path, conflict_message
from peer.storage.trash import Trash
from trimaran.errors import ConflictError, NotFoundError
from trimaran.reports import SkippedShare, State, SyncFolder

UPDATE_SECONDS_MAX: Final = 20.0  # How long `settle` waits for a running download.
POLL_SECONDS: Final = 0.1


class Obstacle(Struct, frozen=True, kw_only=True):
    """A conflict or a skipped share, and the action that the web UI can offer for it."""

    name: str  # The name of the share.
    path: str  # Relative to the synced folder.
    why: str
    # "choose": call `settle`. "replace": download again, and move what is in the way to the trash. "resume": resume
    # the paused download. Empty if the web UI cannot help.
    remedy: Literal["choose", "replace", "resume", ""] = ""
    is_here: bool = False  # True for a conflict, whose path exists in a working copy.


async def followed(host: Host, group: str) -> SyncFolder | None:
    """Return the sync status of a group, or None if the group is not synced."""
    return next((report for report in await (await host.session()).followed() if report.group == group), None)


async def _copies(host: Host, report: SyncFolder) -> dict[str, Copy]:
    """Return the working copies in the synced folder, by share name."""
    copies = (await host.engine()).catalog.copies.values()
    own = (copy for copy in copies if copy.group.name == report.group and not copy.is_removed)
    return {copy.name: copy for copy in own if copy.path.rpartition("/")[0] == report.folder.rstrip("/")}


async def obstacles(host: Host, report: SyncFolder) -> list[Obstacle]:
    """Return the conflicts, followed by the shares that were skipped although the user wants them."""
    copies = await _copies(host, report)
    may_change = not (report.mode == "mirror" or report.command)
    found = [
        Obstacle(
            name=copy.name,
            path=path,
            why=why,
            remedy="choose" if report.mode != "mirror" and _has_two_sides(copy, path) else "",
            is_here=True,
        )
        for copy in copies.values()
        for path, why in sorted(copy.conflicts.items())
    ]
    wanted = (held for held in report.skipped if not held.is_intentional)
    return found + [_skipped_obstacle(held, copies.get(held.name), may_change=may_change) for held in wanted]


def _has_two_sides(copy: Copy, path: str) -> bool:
    return copy.conflicts.get(path) == conflict_message(path)


def _skipped_obstacle(held: SkippedShare, copy: Copy | None, *, may_change: bool) -> Obstacle:
    name = held.name
    if copy is not None and copy.update is not None and copy.update.state is State.PAUSED:
        return Obstacle(name=name, path=name, why=held.why, remedy="resume")
    if may_change and copy is not None and copy.is_pinned:
        return Obstacle(name=name, path=name, why="pinned to a specific version", remedy="replace")
    if may_change and held.why.startswith(
        UNSAFE_PATH
    ):  # The download will list the paths and ask for consent.
        return Obstacle(name=name, path=name, why="contains an unsafe path", remedy="replace")
    is_in_the_way = held.why == NAME_TAKEN.why or (copy is not None and copy.is_watched)
    return Obstacle(
        name=name, path=name, why=held.why, remedy="replace" if may_change and is_in_the_way else ""
    )


async def settle(host: Host, group: str, name: str, path: str, keep: Literal["mine", "group"]) -> None:
    """Resolve the conflict at `path`, and move the losing file to the trash. Raises `TrimaranError` and `OSError`."""
    engine, report = await host.engine(), await followed(host, group)
    copy = (await _copies(host, report)).get(name) if report is not None and report.mode != "mirror" else None
    already_resolved = NotFoundError(
        "This conflict is already resolved. Nothing was changed.", code="no-conflict"
    )
    if copy is None:
        raise already_resolved
    give_up_at = time.monotonic() + UPDATE_SECONDS_MAX
    while True:
        async with engine.catalog.lock((group, name)):  # The lock keeps a download from starting meanwhile.
            if copy.update is None:
                engine.trash.busy[str(copy.folder)] += 1
                try:
                    is_moved = _has_two_sides(copy, path) and await asyncio.to_thread(
                        _move, engine.trash, copy, path, keep
                    )
                finally:
                    engine.trash.busy[str(copy.folder)] -= 1
                break
        if time.monotonic() > give_up_at:
            raise ConflictError(
                f"A new version of {name} is being downloaded. Nothing was changed.",
                code="in-use",
                hint="Try again when the download has finished.",
            )
        await asyncio.sleep(POLL_SECONDS)
    await look_again(host, group, name)
    if not is_moved:
        raise already_resolved


def _move(trash: Trash, copy: Copy, path: str, keep: Literal["mine", "group"]) -> bool:
    """Keep one side and trash the other. Return False if the conflict copy is gone. Blocks. Raises `OSError`."""
    if not os.path.lexists(copy.folder / conflict_copy_path(path)):
        return False
    with Tree(copy.folder) as tree:
        trash.put(copy, tree, conflict_copy_path(path) if keep == "mine" else path)
        if keep == "group":
            rename_new(tree.at(conflict_copy_path(path)), tree.at(path))
    return True


async def look_again(host: Host, group: str, name: str) -> None:
    """Ask the sync engine to check a share again."""
    (await host.engine()).follower.look_again(group, name)
