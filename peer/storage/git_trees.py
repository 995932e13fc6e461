"""What Git ignores in a working tree, and what the user has decided about each tree (the option `git`)."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final

from peer.patterns import Patterns
from peer.storage.ignores import GIT_IGNORE_FILE, Levels, deciding_rule, is_positive, read_lines, with_level
from trimaran.errors import TrimaranError, usage_error
from trimaran.system.paths import real_path

SKIP_IGNORED: Final = "skip-ignored"
SHARE_IGNORED: Final = "share-ignored"
SYNC: Final = "sync"
# These are left out without a question if Git ignores them, because tools create them again.
CACHES: Final = Patterns(
    (
        "__pycache__/",
        "*.py[co]",
        "*.egg-info/",
        ".*cache",
        ".coverage",
        ".gradle/",
        ".hypothesis/",
        ".ipynb_checkpoints/",
        ".nox/",
        ".tox/",
        ".turbo/",
    )
)


def choice_for(tree: str, choice: str) -> str:
    """Return the value of the option that applies a choice to one tree, whose path is relative to the share."""
    return f"{choice}:{tree or '.'}"


def check_choices(values: Sequence[str]) -> None:
    for value in values:
        if value.partition(":")[0] not in (SKIP_IGNORED, SHARE_IGNORED, SYNC):
            raise usage_error(
                f"--git cannot be {value!r}. Nothing was changed.",
                f"Choose {SKIP_IGNORED}, {SHARE_IGNORED} or {SYNC}. For only one working tree, append its path, "
                f"as in {choice_for('code', SKIP_IGNORED)}",
            )


class GitChoices:
    """The values of the option. Each is a choice, for all trees or followed by a colon and a tree. The last one wins."""

    def __init__(self, values: Sequence[str]) -> None:
        pairs = (value.partition(":") for value in reversed(values))
        self._choices = [(choice, tree.removeprefix("./").strip("/")) for choice, _, tree in pairs]

    def for_ignored(self, tree: str) -> str:
        """Return `SKIP_IGNORED` or `SHARE_IGNORED`, or "" if the user has not decided."""
        choices = (choice for choice, named in self._choices if named in ("", tree or ".") and choice != SYNC)
        return next(choices, "")

    def syncs(self, tree: str) -> bool:
        """Whether two-way sync may take in a tree."""
        return any(choice == SYNC and named in ("", tree) for choice, named in self._choices)


def levels_above(folder: Path) -> Levels:
    """Return the rules of the working tree around a folder. There are none if it ignores the folder or all its files."""
    tree = next((parent for parent in folder.parents if os.path.lexists(parent / ".git")), None)
    levels: Levels = ()
    if tree is None:
        return levels
    with suppress(OSError, TrimaranError):  # Git too goes on without a file that it cannot read.
        for directory in reversed([folder, *folder.parents][: len(folder.parts) - len(tree.parts) + 1]):
            if is_positive(deciding_rule(levels, directory.as_posix(), is_folder=True)):
                return ()
            if directory != folder:
                location = directory.as_posix().rstrip("/")
                levels = with_level(levels, location, git_lines(location, is_root=directory == tree))
    return () if is_positive(deciding_rule(levels, f"{folder.as_posix()}/\0", is_folder=False)) else levels


def git_lines(directory: str, *, is_root: bool) -> tuple[str, ...]:
    """Return the lines that Git reads for a directory, in rising precedence. Raises `OSError` and `TrimaranError`.

    See gitignore(5). Git itself is not run, because a repository's configuration can name commands.
    """
    files = [f"{directory}/{GIT_IGNORE_FILE}"]
    if is_root:
        settings = os.environ.get("XDG_CONFIG_HOME") or Path("~/.config").expanduser()
        files[:0] = real_path(f"{settings}/git/ignore"), f"{directory}/.git/info/exclude"
    return tuple(line for file in files for line in read_lines(file))
