"""Gives a spooled file its share's name after it has been published.

A *spooled* file holds the input of `share -`, or a file that was dropped on the web UI. Until it is
published, it has a free name (see `trimaran.spool`), so a rejected or queued share touches no other file.
"""

from __future__ import annotations

import asyncio
import os
from dataclasses import dataclass
from itertools import count
from pathlib import Path

from peer.storage.rows import ContentScope
from peer.storage.store import Store
from peer.storage.trash import Trash
from peer.sync.state import transitions
from peer.sync.state.copies import WorkingCopies
from peer.sync.state.live_copy import LiveCopy
from peer.sync.top_level.renames import Renames
from trimaran.errors import TrimaranError
from trimaran.spool import is_saved_as, numbered_name


@dataclass(eq=False)
class SpooledFiles:
    """Replaces the earlier inputs of a share with the one that was just published."""

    _store: Store
    _trash: Trash
    _copies: WorkingCopies
    _renames: Renames

    async def move_into_place(self, live: LiveCopy) -> tuple[str, list[str]]:
        """Let a published file replace the earlier working copies next to it. Return its path, and warnings.

        After a crash, the version is at the old or the new path, and the next call cleans up.
        """
        copies, copy, warnings = self._copies, live.copy, []
        try:
            for other in copies.for_share(copy.group, copy.share_id):
                is_next_to_it = other is not live and other.copy.parent == copy.parent
                if is_next_to_it and is_saved_as(other.copy.top, copy.name):
                    async with copies.suspended(other):
                        warnings += await self._retire(live, other)
            target = await self._first_free_path(live)
            if target.as_posix() != copy.path:
                await self._renames.rename_on_disk(live, target.name, "the piped input is shared now")
            live.apply(transitions.share_as, copy.name)
            await copies.save(live)
        except (OSError, TrimaranError) as error:
            why = error.message if isinstance(error, TrimaranError) else f"{error.strerror}."
            warnings.append(f"It is shared, but {copy.parent} could not be cleaned up: {why}")
        return live.copy.path, warnings

    async def _retire(self, live: LiveCopy, earlier: LiveCopy) -> list[str]:
        """Move an earlier working copy to the trash, unless something else needs it. Return warnings."""
        copies, copy = self._copies, earlier.copy
        if not earlier.is_saved and copy.request is None:
            await copies.forget(earlier)
            return []
        if copy.base is None or copy.base.kind != "file" or copy.request or copy.staging:
            return []
        if await asyncio.to_thread(Path(copy.path).is_dir):  # The user has put a folder there.
            return []
        if others := [other.copy for other in copies.others_within(earlier) if not other.copy.is_removed]:
            earlier.apply(transitions.pin)  # Otherwise a synced folder would replace it.
            await copies.save(earlier)
            return [f"{copy.path} stays at its version, because it is also shared as {others[0].label}."]
        # A synced folder would download its file again, so it is disturbed only if it has the name that is needed.
        if earlier.own_folder and copy.top != live.copy.name:
            return []
        trashed = await self._renames.move_to_trash(copy, "`share` has replaced it with piped input")
        # If the trashed file has the content that was just published, the trash does not need to keep it.
        row = await asyncio.to_thread(self._store.index.content_at, live.copy, live.copy.top)
        if trashed and row and (trashed.content, trashed.scope) == (row[0], ContentScope.GROUP):
            await asyncio.to_thread(self._trash.delete, [trashed])
        await copies.forget(earlier)
        return []

    async def _first_free_path(self, live: LiveCopy) -> Path:
        """Return the first of the share's name and its numbered variants that the file can take."""
        for number in count(1):
            path = live.copy.parent / numbered_name(live.copy.name, number)
            is_claimed = any(
                not other.copy.is_removed for other in self._copies.others_within(live, path.as_posix())
            )
            if path.as_posix() == live.copy.path or not (
                is_claimed or await asyncio.to_thread(os.path.lexists, path)
            ):
                return path
        raise AssertionError("unreachable")
