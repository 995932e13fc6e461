"""The standing of each file of a followed group, as `trimaran rollout` shows it. `follower.py` asks after each plan."""

from __future__ import annotations

import time
from collections.abc import Mapping
from itertools import count
from typing import Final

from msgspec import Struct

from cluster.api import types as t
from peer.follow.commands import Commands
from peer.follow.reporter import FileStanding
from peer.follow.rules import HoldReason, Kind, Local
from peer.home.records import Copy
from trimaran.formatting import format_names
from trimaran.reports import State

STUCK_LOOKS: Final = 3  # in a row with one reason, before it is told; twice as many for each further reason


class _Stuck(Struct):
    """Why a version stands still."""

    serial: int
    seen: str = ""  # at the last looks
    looks: int = 0
    looks_needed: int = STUCK_LOOKS
    told: str = ""


class Standings:
    """A new version is being fetched until a plan has found more. So `by_name` is never ahead of the facts."""

    def __init__(self) -> None:
        self.by_name: dict[str, FileStanding] = {}
        self._outdated_at: dict[str, float] = {}
        self._serials = count()
        self._stuck: dict[str, _Stuck] = {}

    def told(self) -> dict[str, FileStanding]:
        """Return the standings for the trackers."""
        files = dict(self.by_name)
        for name, stuck in self._stuck.items():
            if stuck.told and self._is_fetching(name, stuck) and not files[name].why:
                files[name] = files[name]._replace(why=stuck.told)
        return files

    def note_stuck(self, whys: Mapping[str, str]) -> bool:
        """Take one look at the files that stand still. Return whether `told` has changed.

        Each change is a write to the trackers' log. So only a reason that lasts is told, and each next one must last longer.
        """
        for name in whys.keys() & self.by_name.keys():
            self._stuck.setdefault(name, _Stuck(self.by_name[name].serial))
        self._stuck = {name: each for name, each in self._stuck.items() if self._is_fetching(name, each)}
        has_changed = False
        for name, stuck in self._stuck.items():
            why = whys.get(name, "")
            stuck.seen, stuck.looks = why, stuck.looks + 1 if why == stuck.seen else 1
            if why != stuck.told and (not why or stuck.looks >= stuck.looks_needed):
                stuck.told, has_changed = why, True
                stuck.looks_needed *= 2 if why else 1
        return has_changed

    def _is_fetching(self, name: str, stuck: _Stuck) -> bool:
        file = self.by_name.get(name)
        return file is not None and (file.serial, file.sync_status) == (stuck.serial, "fetching")

    def put_file(self, name: str, file: t.FileView | None) -> None:
        if file is None:
            self.by_name.pop(name, None)
            self._outdated_at.pop(name, None)
        elif not self._has(file):
            self.note(file, "fetching", "")

    def note(self, file: t.FileView, sync_status: t.SYNC_STATUS, why: str) -> None:
        serial = self.by_name[file.name].serial if self._has(file) else next(self._serials)
        self.by_name[file.name] = FileStanding(
            file.shared_at, file.version, sync_status, why, file.file_id, file.shared_by, serial
        )

    def mark_outdated(self, name: str) -> None:
        """A download or a command has ended. A plan that looked before that could take the new file for a deleted one."""
        if name in self.by_name:
            self._outdated_at[name] = time.monotonic()

    def is_as_at(self, began_at: float, file: t.FileView) -> bool:
        """Whether a plan that began then can say how far this version is. If not, another one follows."""
        return self._has(file) and self._outdated_at.get(file.name, 0.0) <= began_at

    def _has(self, file: t.FileView) -> bool:
        known = self.by_name.get(file.name)
        return known is not None and (known.shared_at, known.version, known.file_id) == (
            file.shared_at,
            file.version,
            file.file_id,
        )


def standing_of(
    local: Local, copy: Copy | None, held: HoldReason | None, setback: HoldReason | None, commands: Commands
) -> tuple[t.SYNC_STATUS, str]:
    """`held` is what the plan says, and `setback` why the last download of this version failed."""
    if local is Local.SHARED:
        return "unwanted", "it shares this version itself"
    if held is not None and held.is_intentional:
        return ("failed", "deleted on that device") if held.kind is Kind.DELETED else ("unwanted", held.why)
    if copy is not None and local is Local.CURRENT:
        if copy.conflicts:
            return "failed", f"local changes: {format_names(sorted(copy.conflicts))}"
        if copy.state in (State.CHANGED, State.MISSING) and not copy.is_watched:
            return "failed", "local changes"
        return commands.sync_status(copy)
    for each in (setback, held):
        if each is not None and each.kind is Kind.FAILED:
            return "failed", each.why
    return "fetching", commands.why_waiting(copy) if copy is not None else ""
