"""Applies the user's answer to a guard's question."""

from __future__ import annotations

import asyncio
import stat
from contextlib import suppress
from dataclasses import dataclass

from msgspec.structs import replace

from peer.home.holds import ALLOWED, EARLIER, GIT_IGNORED, GIT_TREE, SECRET, Hold
from peer.home.records import FolderConfig, HeldChange, Selection
from peer.paths import outermost_paths, path_in_share
from peer.patterns import DEFAULT_IGNORES, Patterns
from peer.storage import git_trees
from peer.storage.plan import Selector
from peer.storage.secret_files import secret_reason
from peer.storage.tree_walk import ScannedFile, ScanOptions
from peer.sync.change_log import log_paths, subject_of
from peer.sync.commands.deselection import Deselection
from peer.sync.commands.folders import Folders
from peer.sync.privacy.former_rules import without_rules_for
from peer.sync.privacy.ledger import Ledger
from peer.sync.rewind import Rewinder
from peer.sync.state import folder_settings, transitions
from peer.sync.state.copies import HeldPaths, WorkingCopies
from peer.sync.state.live_copy import LiveCopy
from peer.sync.state.local_state import Change
from peer.sync.status.questions import ACCIDENT_ANSWERS
from trimaran.reports import Answer
from trimaran.system.entries import is_link, path_status
from trimaran.values import exact_pattern


@dataclass(eq=False)
class Answers:
    _copies: WorkingCopies
    _rewinder: Rewinder
    _folders: Folders
    _deselection: Deselection

    async def apply(self, folder: FolderConfig, held: HeldPaths, kind: str, answer: Answer) -> FolderConfig:
        """Answer a question about the `held` paths, and return the folder with its new settings.

        The answer "restore" leaves the published losses to the caller. Raises `TrimaranError` and `OSError`.
        """
        settings = folder
        for live, issues in held.items():
            copy, paths = live.copy, list(issues)
            if not paths and not (kind in ACCIDENT_ANSWERS and copy.published_losses):
                continue
            event = f"the user has answered {answer!r} to the question {kind!r} about {{}}"
            await asyncio.to_thread(log_paths, subject_of(copy), event, paths)
            if kind in ACCIDENT_ANSWERS:
                live.apply(transitions.end_accident)
            if kind == EARLIER:
                await live.in_thread(_release_vacated_paths, live, paths)
            if answer == "restore":
                async with self._copies.suspended(live):
                    await self._rewinder.undo_held_changes(live, paths)
                    if kind == EARLIER:
                        await self._trash_written_files(live, folder, paths)
            elif kind == GIT_IGNORED:
                choice = git_trees.SKIP_IGNORED if answer == "ignore" else git_trees.SHARE_IGNORED
                tree = live.holds.entries[path_in_share(paths[0])].tree
                settings = folder_settings.with_options(
                    settings, {"git": (git_trees.choice_for(tree, choice),)}
                )
            elif answer == "ignore":
                settings = _with_paths(settings, "exclude", sorted(outermost_paths(set(paths))))
            elif kind == GIT_TREE:
                choice = git_trees.choice_for(path_in_share(paths[0]), git_trees.SYNC)
                settings = folder_settings.with_options(settings, {"git": (choice,)})
            elif kind == SECRET:
                settings = _with_paths(settings, "allow_secrets", await live.in_thread(_allow, live, paths))
            elif kind == EARLIER:
                await live.in_thread(_allow_earlier_changes, live, paths)
            else:
                assert kind in ACCIDENT_ANSWERS, kind
                live.apply(transitions.confirm_changes, paths)
                live.apply(transitions.accept_published_losses)
                await self._copies.save(live)
        if settings != folder:
            await self._folders.change(folder, settings)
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


def _allow(live: LiveCopy, paths: list[str]) -> list[str]:
    """End the holds of these paths. Return those that look secret, which also need a pattern. Blocks.

    A pattern would cover the secrets in a directory, which the user has not seen.
    """
    ledger, secrets, is_folder = Ledger(live.copy, live.holds, ScanOptions()), [], {}
    ledger.release(paths)
    for path in paths:
        location, inner = live.copy.parent / path, path_in_share(path)
        with suppress(OSError):
            status = path_status(location)
            is_folder[inner] = stat.S_ISDIR(status.st_mode)
            if secret_reason(location, status, Patterns(()), inner, is_link=is_link(location)):
                secrets.append(path)
        ledger.record(inner, Hold(ALLOWED, withdrawal=live.holds.entries.get(inner, Hold("")).withdrawal))
    live.save_holds(without_rules_for(ledger.result(), is_folder))
    return secrets


def _release_vacated_paths(live: LiveCopy, paths: list[str]) -> None:
    ledger = Ledger(live.copy, live.holds, ScanOptions())
    ledger.release_vacated(paths)
    live.save_holds(ledger.result())


def _allow_earlier_changes(live: LiveCopy, paths: list[str]) -> None:
    """End the holds of these earlier changes. Blocks."""
    changes, holds = live.local.observation.held, live.holds
    # The guard against accidents must not ask about the same changes again.
    live.commit(
        None, transitions.exempt_changes, {path: _confirmed(changes[path]) for path in changes.keys() & paths}
    )
    answered = set(map(path_in_share, paths))
    entries = {
        path: hold for path, hold in holds.entries.items() if hold.code != EARLIER or path not in answered
    }
    live.save_holds(replace(holds, entries=entries))


def _confirmed(change: Change) -> HeldChange:
    if isinstance(change, ScannedFile):
        return HeldChange("reverted", change.signature.mtime_ns, is_confirmed=True)
    return HeldChange("deleted" if change is None else "reverted", is_confirmed=True)


def _with_paths(settings: FolderConfig, option: str, paths: list[str]) -> FolderConfig:
    """Add a pattern for each index path to an option. Raises `TrimaranError` if one is invalid."""
    paths = [path_in_share(path) or path for path in paths]
    settings = folder_settings.with_options(settings, {option: tuple(map(exact_pattern, paths))})
    Patterns(DEFAULT_IGNORES + getattr(settings, option))
    return settings
