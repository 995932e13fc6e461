"""The place of a saved copy: the input of `share -`, or a dropped file.

It is shared under a name of its own (`trimaran/spool.py`), so a share that is rejected or waits has touched no other file.
Then the publisher calls `take_place`, which moves it to its name, and its earlier copies to the trash.
"""

from __future__ import annotations

import asyncio
import os
from itertools import count

from cluster.api.durable_files import sync_open_folder
from peer.home.records import Copy, Selection
from peer.sharing.catalog import SharingContext
from peer.storage.atomic import Tree, rename_new
from peer.storage.index import TrashRow
from trimaran.errors import TrimaranError
from trimaran.reports import State
from trimaran.spool import is_saved_as, numbered


async def take_place(context: SharingContext, new: Copy) -> tuple[str, list[str]]:
    """Return where a copy that was just shared is now, and warnings. The caller holds the lock of its file, so no download
    of it begins meanwhile. After a kill, the new version is in one of the two copies, and the next call tidies the other."""
    catalog, path, warnings = context.catalog, new.path, []
    try:
        earlier = []
        for copy in catalog.find(new.group.name, new.name):
            if not _is_earlier(copy, new):
                continue
            others = [each for each in catalog.others_at(copy) if not each.is_removed]
            if not others:
                earlier.append(copy)
            elif await asyncio.to_thread(os.path.lexists, copy.path):
                copy.is_pinned = True  # else the follower would replace it
                await catalog.save(copy)
                warnings.append(
                    f"{copy.path} stays at its version, because it is also shared as {others[0].group.name}/{others[0].name}."
                )
        target = await _first_place(context, new, earlier)
        await _move(context, new, target)
        path = target.path
        await catalog.delete(new)
        for copy in earlier:
            if copy is not target and copy.is_source and not copy.is_watched:
                await put_into_trash(context, copy)
                await catalog.delete(copy)
    except (OSError, TrimaranError) as error:
        why = error.message if isinstance(error, TrimaranError) else f"{error.strerror}."
        warnings.append(f"It is shared, but {new.folder} could not be cleaned up: {why}")
    return path, warnings


async def put_into_trash(context: SharingContext, copy: Copy) -> TrashRow | None:
    """Move the one file of a copy into the trash, if it is there. Raises OSError and TrimaranError."""

    def put() -> TrashRow | None:
        if not os.path.lexists(copy.path):
            return None
        with Tree(copy.folder) as tree:
            return context.trash.put(copy, tree, copy.top, context.store.index.rows(copy).get(copy.top))

    context.trash.busy[str(copy.folder)] += 1
    try:
        return await asyncio.to_thread(put)
    finally:
        context.trash.busy[str(copy.folder)] -= 1


def _is_earlier(copy: Copy, new: Copy) -> bool:
    return (
        copy is not new
        and (copy.group, copy.folder) == (new.group, new.folder)
        and is_saved_as(copy.top, new.name)
        and copy.version is not None
        and copy.version.kind == "file"
        and not (copy.is_removed or copy.update or copy.kept or copy.is_before(new.file_id or 0))
    )


async def _first_place(context: SharingContext, new: Copy, earlier: list[Copy]) -> Copy:
    """Return an earlier copy, or a new one at a path that nothing has or is downloaded to."""
    by_name = {copy.top: copy for copy in earlier}
    for number in count(1):
        path = new.folder / numbered(new.name, number)
        if path.name in by_name:
            if not await asyncio.to_thread(path.is_dir):
                return by_name[path.name]
            earlier.remove(by_name[path.name])  # the user has put a folder there
        elif not await asyncio.to_thread(os.path.lexists, path) and all(
            each.is_removed and not each.update for each in context.catalog.copies_within(str(path))
        ):
            break
    return context.catalog.copy_at(new.group, new.name, path)


async def _move(context: SharingContext, new: Copy, target: Copy) -> None:
    index = context.store.index

    def move(old: TrashRow | None) -> None:
        row = index.rows(new)[new.top]
        index.change(target, {target.top: row}, saves_copy=True)  # first, so that a kill leaves it known
        with Tree(new.folder) as tree:
            rename_new(tree.at(new.top), tree.at(target.top))
            sync_open_folder(tree.root)
        if old is not None and old.content == row.content:
            context.trash.delete([old])

    async with context.catalog.lock(new.id), context.catalog.lock(target.id):
        is_earlier = target.id in context.catalog.copies and not target.is_removed
        old = await put_into_trash(context, target) if is_earlier else None
        await context.catalog.take_over(target, new.file_id or 0)
        target.version, target.publishing = new.version, new.publishing
        target.selection, target.conflicts, target.lost_bytes = Selection(), {}, 0
        target.is_pinned, target.is_mixed = False, False
        target.is_source, target.state, target.reason = True, State.COMPLETE, ""
        await asyncio.to_thread(move, old)
    context.catalog.notes.pop(target.id, None)
