"""Applies the user's answer to a guard's question."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass

from peer.home.records import FolderConfig, Selection
from peer.paths import outermost_paths, path_in_share
from peer.patterns import DEFAULT_IGNORES, Patterns
from peer.storage.ignores import WITHHELD
from peer.storage.plan import Selector
from peer.sync.change_log import log_paths, subject_of
from peer.sync.commands.deselection import Deselection
from peer.sync.commands.folders import Folders
from peer.sync.planning.consent import EARLIER_CHANGE
from peer.sync.private_paths import ignores_of
from peer.sync.rewind import Rewinder
from peer.sync.state import folder_settings, transitions
from peer.sync.state.copies import HeldPaths, WorkingCopies
from peer.sync.state.live_copy import LiveCopy
from peer.sync.status.questions import ACCIDENT_ANSWERS
from trimaran.reports import Answer
from trimaran.values import exact_pattern


@dataclass(eq=False)
class Answers:
    _copies: WorkingCopies
    _rewinder: Rewinder
    _folders: Folders
    _deselection: Deselection

    async def apply(self, folder: FolderConfig, held: HeldPaths, kind: str, answer: Answer) -> FolderConfig:
        """Answer a question for the `held` paths of its kind, and return the folder with its new settings.

        The answer "restore" leaves the published losses to the caller. Raises `TrimaranError` and `OSError`.
        """
        settings, codes = folder, ACCIDENT_ANSWERS if kind in ACCIDENT_ANSWERS else [kind]
        for live, issues in held.items():
            copy, paths = live.copy, [path for path, issue in issues.items() if issue.code in codes]
            if not paths and not (kind in ACCIDENT_ANSWERS and copy.published_losses):
                continue
            event = f"the user has answered {answer!r} to the question {kind!r} about {{}}"
            await asyncio.to_thread(log_paths, subject_of(copy), event, paths)
            if kind in ACCIDENT_ANSWERS:
                live.apply(transitions.end_accident)
            elif kind == EARLIER_CHANGE.code:
                selector = Selector(folder.selection)
                live.apply(transitions.forget_absent_changes, selector.selects)
            if answer == "restore":
                async with self._copies.suspended(live):
                    await self._rewinder.undo_held_changes(live, paths)
                    if kind == EARLIER_CHANGE.code:
                        await self._trash_written_files(live, folder, paths)
            elif answer == "ignore":
                settings = _with_paths(settings, "exclude", sorted(outermost_paths(set(paths))))
            elif kind == "secrets":
                # Releasing a directory does not allow the secrets in it, which the user has not seen.
                await asyncio.to_thread(ignores_of(copy, folder).release, paths)
                allowed = [path for path in paths if issues[path] != WITHHELD]
                settings = _with_paths(settings, "allow_secrets", allowed)
            else:
                live.apply(transitions.confirm_changes, paths)
                if kind in ACCIDENT_ANSWERS:
                    live.apply(transitions.accept_published_losses)
                await self._copies.save(live)
        if settings != folder:
            await self._folders.change(folder, settings)
        for live, issues in held.items() if (kind, answer) == (EARLIER_CHANGE.code, "ignore") else ():
            async with live.lock:
                live.apply(
                    transitions.set_changes_aside, [path for path in issues if issues[path].code == kind]
                )
            await self._copies.save(live)
        await self._folders.scan(settings)
        return settings

    async def _trash_written_files(self, live: LiveCopy, folder: FolderConfig, paths: list[str]) -> None:
        """Remove rewound files at once, because the update may have to wait for a device."""
        patterns = tuple(
            exact_pattern(path_in_share(path)) for path in outermost_paths(set(paths)) if "/" in path
        )
        if patterns:
            selector = Selector(Selection(patterns))
            await self._deselection.trash_unchanged(live, folder, selector, "has undone their changes")


def _with_paths(settings: FolderConfig, option: str, paths: list[str]) -> FolderConfig:
    """Add a pattern for each index path to an option. Raises `TrimaranError` if one is invalid."""
    paths = [path_in_share(path) or path for path in paths]
    settings = folder_settings.with_options(settings, {option: tuple(map(exact_pattern, paths))})
    Patterns(DEFAULT_IGNORES + getattr(settings, option))
    return settings
