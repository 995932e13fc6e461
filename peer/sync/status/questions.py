"""Sums up the paths that the guards hold as one question for each guard.

A *question* covers the paths that one guard holds in a synced folder until the user answers. An accident is one
question, whatever kinds of change it has caused.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections import Counter
from collections.abc import Container, Iterator
from typing import Final

from msgspec.structs import replace

from peer.home.holds import EARLIER, GIT_IGNORED, GIT_TREE, SECRET
from peer.home.records import FolderConfig, PathIssue
from peer.paths import covering_path, outermost_paths, parent_of, path_in_share
from peer.sync.state.copies import HeldPaths
from peer.sync.state.live_copy import LiveCopy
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
    "earlier-changes": (
        "You {} while this folder could not share changes.",
        {
            "share": "Share these changes",
            "ignore": "Keep them on this device, and stop syncing these paths",
            "restore": "Undo them, and move my files to the trash",
        },
    ),
    "secrets": (
        "{} may be private, and will not be shared unless you agree.",
        {"ignore": "Ignore", "share": "Share anyway"},
    ),
    GIT_TREE: (
        "{} is a Git working tree. If it is synced, anyone's `git checkout` or `git stash` changes everyone's files.",
        {"ignore": "Leave it out", "share": "Sync its files"},
    ),
    GIT_IGNORED: (
        "Git ignores {} in {}. Your answer also applies to what it ignores there later.",
        {"ignore": "Leave out what Git ignores", "share": "Share what Git ignores"},
    ),
}
# The codes of an accident, each with the answer that publishes it. Its question takes the more frequent code as its kind.
ACCIDENT_ANSWERS: Final[dict[str, Answer]] = {"mass-deletion": "delete", "old-files": "revert"}


async def open_questions(held: HeldPaths, folder: FolderConfig) -> list[Question]:
    """Return the questions of a folder. A thread builds them, because a guard may hold a million paths."""
    return await asyncio.to_thread(list, _questions(held, folder)) if held else []


def accepts(question: Question, held: HeldPaths, answer: Answer) -> bool:
    """Whether an answer fits a question. An accident with both kinds of change is published by either answer."""
    if question.kind in ACCIDENT_ANSWERS and answer in ACCIDENT_ANSWERS.values():
        codes = {question.kind, *(issue.code for issues in held.values() for issue in issues.values())}
        return answer in map(ACCIDENT_ANSWERS.get, codes)
    is_consent = (question.kind, answer) == (EARLIER, "share")
    return answer in question.answers or is_consent


def _questions(held: HeldPaths, folder: FolderConfig) -> Iterator[Question]:
    paths = _paths(held, ACCIDENT_ANSWERS)
    published = sorted(f"{live.copy.path}/{path}" for live in held for path in live.copy.published_losses)
    if paths or published:
        counts = Counter(issue.code for issues in held.values() for issue in issues.values())
        kind = max(ACCIDENT_ANSWERS, key=counts.__getitem__)
        answers = dict(QUESTIONS[kind][1])
        if not paths or all(counts[code] for code in ACCIDENT_ANSWERS):
            answers = {ACCIDENT_ANSWERS[kind]: "Keep these changes for everyone", "restore": "Undo them"}
        if not folder.receives:
            del answers["restore"]
        elif _has_deletion(held):
            answers["free"] = "Remove them only from this device"
        yield _question(kind, _accident_message(counts, len(published), folder), paths, answers, published)
    for (kind, tree), issues in sorted(private_issues(held).items()):
        yield _private_question(kind, tree, issues)
    if paths := _paths(held, [EARLIER]):
        yield _earlier_changes_question(held, paths, folder)


def private_issues(held: HeldPaths) -> dict[tuple[str, str], HeldPaths]:
    """Return the paths that may be private, by the kind of their question and its working tree, which may be ""."""
    found: dict[tuple[str, str], dict[LiveCopy, dict[str, PathIssue]]] = {}
    for live, issues in held.items():
        entries = live.holds.entries
        for path, issue in issues.items():
            if issue.code in (SECRET, GIT_TREE, GIT_IGNORED):
                inner = path_in_share(path)
                tree = entries[inner].tree if issue.code == GIT_IGNORED and inner in entries else inner
                key = issue.code, "" if issue.code == SECRET else f"{live.copy.path}/{tree}".rstrip("/")
                found.setdefault(key, {}).setdefault(live, {})[path] = issue
    return dict(found)


def _private_question(kind: str, tree: str, held: HeldPaths) -> Question:
    reasons: dict[str, str] = {}
    for live, issues in held.items():
        parent = live.copy.path.removesuffix(live.copy.top)
        reasons |= {parent + path: issue.message for path, issue in issues.items()}
        # An answer about a directory publishes its files. One about a working tree says that it covers any.
        for inner, hold in live.holds.entries.items() if kind == SECRET else ():
            outer = covering_path(parent_of(f"{live.copy.top}/{inner}"), issues)
            if outer is not None and hold.kind == "file" and not hold.absent_since:
                reasons[f"{live.copy.path}/{inner}"] = f"it is in {path_in_share(outer)!r}"
    (message, answers), paths = QUESTIONS[kind], sorted(reasons)
    message = message.format(tree if kind == GIT_TREE else format_count(len(paths), "item"), tree)
    question = _question(kind, message, paths, answers, [])
    return replace(question, paths=paths, reasons={} if kind == GIT_TREE else reasons)


def paths_of(question: Question, held: HeldPaths) -> HeldPaths:
    """Return the held paths that a question is about. Those of an accident include every kind of change."""
    if question.kind not in (*ACCIDENT_ANSWERS, EARLIER):
        found = private_issues(held).items()
        return next((some for key, some in found if _private_question(*key, some).id == question.id), {})
    codes = ACCIDENT_ANSWERS if question.kind in ACCIDENT_ANSWERS else [EARLIER]
    return {
        live: {path: issue for path, issue in issues.items() if issue.code in codes}
        for live, issues in held.items()
    }


def _has_deletion(held: HeldPaths) -> bool:
    """Whether an accident has deleted a path, and not merely emptied or reverted it."""
    return any(change.is_accidental_deletion for live in held for change in live.copy.held.values())


def _earlier_changes_question(held: HeldPaths, paths: list[str], folder: FolderConfig) -> Question:
    message, answers = QUESTIONS[EARLIER]
    deleted = set(paths) & {
        live.copy.path.removesuffix(live.copy.top) + path
        for live in held
        for path, change in live.local.observation.held.items()
        if change is None
    }
    counts = {"deleted": len(deleted), "added or changed": len(paths) - len(deleted)}
    actions = " and ".join(f"{kind} {format_count(count, 'item')}" for kind, count in counts.items() if count)
    if len(deleted) == len(paths):
        answers = {"delete": "Delete for everyone", "ignore": answers["ignore"], "restore": "Bring back"}
    if not folder.receives:
        answers = {answer: label for answer, label in answers.items() if answer in ("share", "delete")}
    # One private file must not hide among the contents of a deleted directory.
    outermost = outermost_paths(set(paths))
    paths = sorted(paths, key=lambda path: (path not in outermost, path in deleted))
    listed = [path for position, path in enumerate(paths) if position < PATHS_MAX or path not in deleted]
    question = _question(EARLIER, message.format(actions), paths, answers, [])
    return replace(question, paths=listed, deleted_paths=[path for path in listed if path in deleted])


def _paths(held: HeldPaths, codes: Container[str]) -> list[str]:
    """Return the sorted absolute paths that are held with one of these codes."""
    paths = []
    for live, issues in held.items():
        parent = live.copy.path.removesuffix(live.copy.top)
        paths += [parent + path for path, issue in issues.items() if issue.code in codes]
    return sorted(paths)


def _question(
    kind: str, message: str, paths: list[str], answers: dict[Answer, str], published: list[str]
) -> Question:
    return Question(
        id=hashlib.sha256(repr(paths + published).encode()).hexdigest()[:16],
        kind=kind,
        message=message,
        paths=paths[:PATHS_MAX],
        count=len(paths),
        answers=answers,
        published_paths=published[:PATHS_MAX],
        published_count=len(published),
    )


def _accident_message(counts: Counter[str], published_count: int, folder: FolderConfig) -> str:
    sentences = [
        QUESTIONS[code][0].format(format_count(counts[code], "item"))
        for code in ACCIDENT_ANSWERS
        if counts[code]
    ]
    if not sentences:
        return f"{format_count(published_count, 'item')} that the group has lost must still be brought back."
    if not folder.receives and counts["mass-deletion"]:
        # A send-only folder has no marker that would tell a mount point from an emptied directory.
        missing = format_count(counts["mass-deletion"], "item")
        sentences[0] = (
            f"The folder lacks {missing} that the group still has. If its disk is not mounted, mount it."
        )
    if published_count:
        lost = f"The group has already lost {format_count(published_count, 'more item')}"
        undo = f". To undo that, see `{command_line('log', folder.target)}`, and use `restore`."
        sentences.append(lost + (", which would be brought back too." if folder.receives else undo))
    return " ".join(sentences)
