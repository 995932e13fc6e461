"""Applies ignore files, and recognizes virtual environments and caches. Blocks.

Members can change these rules, because they are files in the folder. `Suspicions` therefore also applies the former ones.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator, Sequence
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Final, NamedTuple

from peer.home.records import PathIssue
from peer.paths import base_name, canonical_name, is_internal_name, parent_of, path_in_share, with_ancestors
from peer.patterns import Patterns, compile_ignore_file
from trimaran.errors import TrimaranError, usage_error
from trimaran.system.entries import link_status
from trimaran.text_files import NotTextError, decode_text
from trimaran.version_cache import CACHE_MARKER

IGNORE_FILE: Final = ".trimaranignore"
GIT_IGNORE_FILE: Final = ".gitignore"
FILE_BYTES_MAX: Final = 64 << 10
IGNORED: Final = PathIssue("ignored", "an ignore pattern matches it")
_INCLUDE_LINE: Final = f"#include {GIT_IGNORE_FILE}"
# The files that mark a generated directory; see PEP 405 and https://bford.info/cachedir/.
_MARKERS: Final = {
    "pyvenv.cfg": "it is a virtual environment",
    "CACHEDIR.TAG": "it is a cache directory",
    CACHE_MARKER: "it is a version cache",
}
_RULE_FILES: Final = frozenset(map(canonical_name, (IGNORE_FILE, GIT_IGNORE_FILE, *_MARKERS)))

# The ignore files that apply in a directory, each with its own directory and a slash, innermost first.
type Levels = tuple[tuple[str, Patterns], ...]


class Rules(NamedTuple):
    """The ignore files that apply to the entries of one directory."""

    levels: Levels = ()
    includes_git: bool = False
    problem: PathIssue | None = None  # Nothing is published below a file that cannot be used.
    lines: tuple[str, ...] = ()  # Those of this directory itself.


class Ignores:
    """The rules for the share at `path`. Each ignore file is read once, when it is first needed.

    As in the index, paths are relative to the share's parent.
    The negated patterns in this device's `exclude` option override the rules.
    """

    def __init__(self, path: Path, *, exclude: Sequence[str] = ()) -> None:
        self._parent = path.parent
        self._exclude = exclude
        self._prefix = f"{path.name}/"  # The rules apply only below this.
        self._rules = {"": Rules()}
        self._move: tuple[str, str] | None = None  # The source and target of a move that is assumed.

    def check(self, path: str, *, is_folder: bool) -> PathIssue | None:
        """Return why an entry is not published, or None. The caller has checked the directories above it."""
        issue = self._match(path, is_folder=is_folder)
        return None if issue and self.is_overridden(path, is_folder=is_folder) else issue

    def is_overridden(self, path: str, *, is_folder: bool) -> bool:
        """Whether this device includes an entry whatever the ignore files say."""
        return self._own_patterns.decide(path_in_share(path) or path, is_folder=is_folder) is False

    def covers(self, path: str, *, is_folder: bool = False) -> bool:
        """Whether `check` rejects a path or a directory above it."""
        return any(
            self.check(part, is_folder=is_folder or part != path) for part in sorted(with_ancestors([path]))
        )

    def after_move(self, source: str, target: str) -> Ignores:
        """Return the rules that would apply if `source` were moved to `target`, with the rule files inside it."""
        moved = Ignores(self._parent / self._prefix, exclude=self._exclude)
        moved._move = source, target
        return moved

    def private_paths(self, path: str) -> Iterator[str]:
        """Yield the outermost entries at or below a path that `check` rejects, or that cannot be examined."""
        try:
            is_folder = stat.S_ISDIR(link_status(self._parent / path).st_mode)
            if self.check(path, is_folder=is_folder):
                yield path
            elif is_folder:
                for entry in (self._parent / path).iterdir():
                    if not is_internal_name(entry.name):
                        yield from self.private_paths(f"{path}/{entry.name}")
        except FileNotFoundError, NotADirectoryError:
            pass
        except PermissionError:
            yield path

    @cached_property
    def _own_patterns(self) -> Patterns:
        return Patterns(self._exclude)

    def _match(self, path: str, *, is_folder: bool) -> PathIssue | None:
        directory, _, name = path.rpartition("/")
        if is_folder and path.startswith(self._prefix):
            for marker, reason in _MARKERS.items():
                if os.path.lexists(f"{self._location(path)}/{marker}"):
                    return PathIssue("ignored", reason)
        if name == IGNORE_FILE:
            return None
        rules = self.rules_in(directory)
        return (
            IGNORED if is_positive(deciding_rule(rules.levels, path, is_folder=is_folder)) else rules.problem
        )

    def _location(self, directory: str) -> str:
        """Return where the rule files of a directory are on the disk now."""
        if self._move is not None:
            source, target = self._move
            if f"{directory}/".startswith(f"{target}/"):
                directory = source + directory.removeprefix(target)
        return f"{self._parent}/{directory}"

    def rules_in(self, directory: str) -> Rules:
        if directory not in self._rules:
            levels, includes_git, problem, _ = self.rules_in(parent_of(directory))
            try:
                lines = read_lines(f"{self._location(directory)}/{IGNORE_FILE}")
                includes_git |= _INCLUDE_LINE in map(str.strip, lines)
                if includes_git:
                    lines = read_lines(f"{self._location(directory)}/{GIT_IGNORE_FILE}") + lines
                levels = with_level(levels, directory, lines)
            except (OSError, TrimaranError) as error:
                lines, problem = (), unusable_issue(self._parent / directory, error)
            self._rules[directory] = Rules(levels, includes_git, problem, lines)
        return self._rules[directory]


def with_level(levels: Levels, directory: str, lines: tuple[str, ...]) -> Levels:
    """Add the lines of a directory to the levels of its parent. Raises `TrimaranError` above a limit."""
    return ((f"{directory}/", compile_ignore_file(lines)), *levels) if lines else levels


def deciding_rule(levels: Levels, path: str, *, is_folder: bool) -> str | None:
    """Return the line that decides about an entry, or None if none matches."""
    for prefix, patterns in levels:
        if (rule := patterns.rule_for(path.removeprefix(prefix), is_folder=is_folder)) is not None:
            return rule
    return None


def is_positive(rule: str | None) -> bool:
    return rule is not None and not rule.startswith("!")


def unusable_issue(directory: Path | str, error: Exception) -> PathIssue:
    return PathIssue("ignore-file", f"the ignore file in {directory} is unusable: {error}")


def is_rule_file(path: str) -> bool:
    """Whether a change to this path can change what is ignored in its directory."""
    return canonical_name(base_name(path)) in _RULE_FILES


def read_bytes(path: str) -> bytes:
    """Read an ignore file, which is empty if it does not exist. Raises `OSError` and `TrimaranError`."""
    try:
        status = link_status(path)
    except FileNotFoundError, NotADirectoryError:
        return b""
    # Through a link, a member could change the rules unnoticed.
    if not stat.S_ISREG(status.st_mode) or status.st_size > FILE_BYTES_MAX:
        raise usage_error(f"{base_name(path)} must be a regular file of at most {FILE_BYTES_MAX >> 10} KiB.")
    return Path(path).read_bytes()


def read_lines(path: str) -> tuple[str, ...]:
    """Return the lines of an ignore file. Raises like `read_bytes`."""
    return _lines_of(data) if (data := read_bytes(path)) else ()


@lru_cache(maxsize=256)
def _lines_of(data: bytes) -> tuple[str, ...]:
    try:
        text = decode_text(data)
    except NotTextError as error:
        raise usage_error(f"Save it as UTF-8, because {error}.") from None
    if "\0" in text:  # Windows PowerShell writes UTF-16, even when it appends to a file in UTF-8.
        raise usage_error("Save it as UTF-8, because only a part of it is in UTF-16.")
    return tuple(text.replace("\r\n", "\n").replace("\r", "\n").removesuffix("\n").split("\n"))
