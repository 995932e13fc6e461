"""What stands still in a followed group, and the ways to end it. The page calls these; in a terminal one moves files."""

from __future__ import annotations

import asyncio
import os
import time
from typing import Final, Literal

from msgspec import Struct

from peer.download.errors import OBEYED
from peer.follow.rules import NAME_TAKEN
from peer.home.records import Copy
from peer.storage.atomic import Tree, rename_new
from peer.storage.plan import beside, two_sides
from peer.storage.trash import Trash
from peer.verbs.host import Host
from trimaran.errors import ConflictError, NotFoundError
from trimaran.reports import FollowReport, HeldBack, State

UPDATE_SECONDS_MAX: Final = 20.0  # that `settle` waits for an update of the copy
LOOK_SECONDS: Final = 0.1


class Obstacle(Struct, frozen=True, kw_only=True):
    name: str  # of the share
    path: str  # relative to the followed folder
    why: str
    # "choose": `settle` ends it. "replace": a download that sends what is in the way to the trash. "resume": it is paused.
    remedy: Literal["choose", "replace", "resume", ""] = ""
    is_here: bool = False  # it is a part of a copy


async def followed(host: Host, group: str) -> FollowReport | None:
    return next((each for each in await (await host.session()).followed() if each.group == group), None)


async def _copies(host: Host, report: FollowReport) -> dict[str, Copy]:
    copies = (await host.engine()).catalog.copies.values()
    own = (copy for copy in copies if copy.group.name == report.group and not copy.is_removed)
    return {copy.name: copy for copy in own if copy.path.rpartition("/")[0] == report.folder.rstrip("/")}


async def obstacles(host: Host, report: FollowReport) -> list[Obstacle]:
    """Return the conflicts, and then the files that are held back although the user wants them."""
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
    wanted = (held for held in report.held_back if not held.is_chosen)
    return found + [_held_back(held, copies.get(held.name), may_change=may_change) for held in wanted]


def _has_two_sides(copy: Copy, path: str) -> bool:
    return copy.conflicts.get(path) == two_sides(path)


def _held_back(held: HeldBack, copy: Copy | None, *, may_change: bool) -> Obstacle:
    name = held.name
    if copy is not None and copy.update is not None and copy.update.state is State.PAUSED:
        return Obstacle(name=name, path=name, why=held.why, remedy="resume")
    if may_change and copy is not None and copy.is_pinned:
        return Obstacle(name=name, path=name, why="you asked for one version of it here", remedy="replace")
    if may_change and held.why.startswith(OBEYED):  # the download asks, and names them
        return Obstacle(name=name, path=name, why="it has a name that other programs obey", remedy="replace")
    is_in_the_way = held.why == NAME_TAKEN.why or (copy is not None and copy.is_watched)
    return Obstacle(
        name=name, path=name, why=held.why, remedy="replace" if may_change and is_in_the_way else ""
    )


async def settle(host: Host, group: str, name: str, path: str, keep: Literal["mine", "group"]) -> None:
    """End the conflict at a path. The other side goes to the trash. Raises TrimaranError and OSError."""
    engine, report = await host.engine(), await followed(host, group)
    copy = (await _copies(host, report)).get(name) if report is not None and report.mode != "mirror" else None
    ended = NotFoundError("This conflict has ended already. Nothing was changed.", code="no-conflict")
    if copy is None:
        raise ended
    give_up_at = time.monotonic() + UPDATE_SECONDS_MAX
    while True:
        async with engine.catalog.lock((group, name)):  # no update begins meanwhile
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
                f"A version of {name} is arriving. Nothing was changed.",
                code="in-use",
                hint="Choose when it has arrived.",
            )
        await asyncio.sleep(LOOK_SECONDS)
    await look_again(host, group, name)
    if not is_moved:
        raise ended


def _move(trash: Trash, copy: Copy, path: str, keep: Literal["mine", "group"]) -> bool:
    """Return False if the user has moved the group's side already. Blocks. Raises OSError."""
    if not os.path.lexists(copy.folder / beside(path)):
        return False
    with Tree(copy.folder) as tree:
        trash.put(copy, tree, beside(path) if keep == "mine" else path)
        if keep == "group":
            rename_new(tree.at(beside(path)), tree.at(path))
    return True


async def look_again(host: Host, group: str, name: str) -> None:
    (await host.engine()).follower.look_again(group, name)
