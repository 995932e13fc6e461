"""What `follow --mode mirror` adds to following: which folder may become a mirror, and which copies must be put right.

The update itself is the common one, with `Mode.MIRROR`. See docs/decisions/0604-a-mirror.md.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

from cluster.api import types as t
from peer.download.download import DownloadContext
from peer.follow.rules import HoldReason, Kind
from peer.home.records import Copy, Mode, Selection
from peer.paths import METADATA_FOLDER, is_internal_name
from peer.storage.plan import Selector
from peer.storage.untracked import differs
from trimaran.errors import ConflictError
from trimaran.formatting import format_names
from trimaran.ownership import make_own_folder
from trimaran.reports import Conflict, State

COMES_AGAIN: Final = HoldReason(
    Kind.WAITING, "deleted-locally", "deleted locally; it will be restored within a minute"
)
NOT_MIRRORED: Final = "local changes are kept, because this device shares it or it contains another share"


def claim_folder(folder: Path, group: str, names: Collection[str]) -> None:
    """Mark a folder as the mirror of a group. Blocks. Raises OSError, and TrimaranError if it has other things than `names`.

    A member chooses the names of shares. In a folder of the user, they could send any part of it to the trash.
    """
    if os.path.lexists(_mark(folder, group)):  # it has been a mirror all along, perhaps for another home
        return
    folder.mkdir(parents=True, exist_ok=True)
    present = {path.name for path in folder.iterdir()} - {*names, "lost+found"}
    if others := sorted(ascii(name)[1:-1] for name in present if not is_internal_name(name)):
        raise ConflictError(
            f"{folder} contains files that do not belong to {group} ({format_names(others)}). Nothing was changed.",
            code="target-exists",
            hint="A mirror needs its own folder. Choose a new or empty one.",
        )
    make_own_folder(folder / METADATA_FOLDER)
    _mark(folder, group).touch()


def release_folder(folder: Path, group: str) -> None:
    """The folder is the user's again, and is checked before it becomes a mirror once more. Blocks."""
    with suppress(OSError):
        _mark(folder, group).unlink()


def _mark(folder: Path, group: str) -> Path:
    return folder / METADATA_FOLDER / f"mirror-of-{group}"


class Mirror:
    """The local changes in one mirror."""

    def __init__(self, context: DownloadContext, selection: Selection) -> None:
        self._context = context
        self._selector = Selector(selection)
        self.is_look_due = True
        self.changed_here: set[str] = set()  # names that the last look has found, until they are put right
        self.not_mirrored: list[Conflict] = []

    def mode(self, copy: Copy | None) -> Mode:
        """What the user shares is their work, and another copy inside this one is no stray."""
        is_spared = copy is not None and (copy.is_source or self._context.catalog.others_at(copy))
        return Mode.FOLLOW if is_spared else Mode.MIRROR

    def is_put_right_soon(self, copy: Copy | None) -> bool:
        """Whether a copy is known to have changed, and the next look will mend that. No rollout must fail for it."""
        if copy is None or copy.state is State.COMPLETE or copy.conflicts:
            return False
        return self.mode(copy) is Mode.MIRROR

    def awaits_look(self, file: t.FileView, copy: Copy | None) -> bool:
        """Whether the mirror has had this version, and no look has found it changed since."""
        if copy is None or copy.version is None or copy.update:
            return False
        return copy.version.manifest_id == file.manifest_id and file.name not in self.changed_here

    async def look_if_due(self, copies: Iterable[Copy]) -> None:
        """Find the copies at rest that differ from their last update. Rarely, or a program that keeps writing in a
        mirror would keep the peer busy."""
        if not self.is_look_due:
            return
        self.is_look_due = False
        resting = [copy for copy in copies if copy.version and not copy.update and not copy.is_watched]
        changed = await asyncio.get_running_loop().run_in_executor(
            self._context.file_threads, lambda: [copy for copy in resting if self._has_changed(copy)]
        )
        self.changed_here = {copy.name for copy in changed if self.mode(copy) is Mode.MIRROR}
        spared = (copy for copy in changed if copy.name not in self.changed_here)
        self.not_mirrored = [Conflict(path=copy.path, why=NOT_MIRRORED) for copy in spared]

    def _has_changed(self, copy: Copy) -> bool:
        with suppress(OSError):  # the follower reports a folder that is away
            return bool(copy.conflicts) or differs(copy, self._context.store.index.rows(copy), self._selector)
        return False
