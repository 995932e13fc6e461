"""Sums up the paths that the guards hold as one question for each guard.

A *question* covers the paths that one guard holds in a synced folder until the user answers.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import Iterator
from typing import Final

from peer.home.records import FolderConfig, Tally
from peer.sync.planning.losses import recent_tallies
from peer.sync.state.copies import HeldPaths
from trimaran.formatting import format_count
from trimaran.hints import command_line
from trimaran.reports import Answer, Question

PATHS_MAX: Final = 100
# The message and the answers for each code of a `PathIssue` that needs an answer.
QUESTIONS: Final[dict[str, tuple[str, dict[Answer, str]]]] = {
    "mass-deletion": (
        "You deleted or emptied {} that the group still has.",
        {"delete": "Delete for everyone", "restore": "Bring back"},
    ),
    "old-files": (
        "{} went back to an older state, as if copied from a backup.",
        {"revert": "Use the older files for everyone", "restore": "Bring back the newer files"},
    ),
    "secrets": (
        "{} may be private, and will not be published unless you agree.",
        {"ignore": "Ignore", "share": "Share anyway"},
    ),
}


async def open_questions(held: HeldPaths, folder: FolderConfig) -> list[Question]:
    """Return the questions of a folder. A thread builds them, because a guard may hold a million paths."""
    return await asyncio.to_thread(list, _questions(held, folder)) if held else []


def _questions(held: HeldPaths, folder: FolderConfig) -> Iterator[Question]:
    for kind, (message, answers) in QUESTIONS.items():
        paths = []
        for live, issues in held.items():
            parent = live.copy.path.removesuffix(live.copy.top)
            paths += [parent + path for path, issue in issues.items() if issue.code == kind]
        if paths:
            paths.sort()
            yield Question(
                id=hashlib.sha256(repr(paths).encode()).hexdigest()[:16],
                kind=kind,
                message=message.format(format_count(len(paths), "item")) + _already_published(kind, held),
                paths=paths[:PATHS_MAX],
                count=len(paths),
                answers={key: label for key, label in answers.items() if key != "restore" or folder.receives},
            )


def _already_published(kind: str, held: HeldPaths) -> str:
    """Describe the part of a slow accident that came before the question, which no answer undoes, or return ""."""
    for live in held:
        earlier, share = (
            sum(recent_tallies(live.copy.tallies, int(time.time() // 60)), Tally()),
            live.copy.label,
        )
        if kind == "mass-deletion" and earlier.deleted > 0:
            files, undo = format_count(earlier.deleted, "more file"), command_line("restore", share)
            return f" The group has already lost {files}. To undo that, use the trash, or run `{undo}`."
        if kind == "old-files" and earlier.reverted > 0:
            files, log = format_count(earlier.reverted, "more file"), command_line("log", share)
            undo = command_line("restore", f"{share}/PATH", previous=True)
            return f" {files} already went back for everyone. To undo that, see `{log}`, and run `{undo}`."
    return ""
