"""Applies ignore files, recognizes virtual environments and caches, and records withheld paths. Blocks.

Members can change these rules, because they are files in the folder. A path that such a change stops ignoring
is *withheld*: it is listed in the metadata directory, and is not published until the user agrees.
"""

from __future__ import annotations

import codecs
import os
import stat
import threading
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cached_property
from pathlib import Path
from typing import Final, NamedTuple

from peer.home.records import PathIssue
from peer.paths import (
    METADATA_FOLDER,
    base_name,
    canonical_name,
    is_internal_name,
    outermost_paths,
    parent_of,
    path_in_share,
    with_ancestors,
)
from peer.patterns import Patterns, compile_ignore_file
from trimaran.errors import TrimaranError, usage_error
from trimaran.system.durable_files import write_durably
from trimaran.system.entries import is_link, link_status
from trimaran.system.ownership import make_own_folder
from trimaran.system.paths import pattern_with_slashes
from trimaran.version_cache import CACHE_MARKER

IGNORE_FILE: Final = ".trimaranignore"
FILE_BYTES_MAX: Final = 64 << 10
IGNORED: Final = PathIssue("ignored", "an ignore pattern matches it")
WITHHELD: Final = PathIssue("secrets", "it was ignored until the group changed the rules")
_INCLUDE_LINE: Final = "#include .gitignore"
# The files that mark a generated directory; see PEP 405 and https://bford.info/cachedir/.
_MARKERS: Final = {
    "pyvenv.cfg": "it is a virtual environment",
    "CACHEDIR.TAG": "it is a cache directory",
    CACHE_MARKER: "it is a version cache",
}
_RULE_FILES: Final = frozenset(map(canonical_name, (IGNORE_FILE, ".gitignore", *_MARKERS)))
# Held while withheld paths change, because an answer can arrive during an update.
_lock = threading.Lock()


class _Rules(NamedTuple):
    """The ignore files that apply to the entries of one directory."""

    levels: tuple[tuple[str, Patterns], ...] = ()  # Each with its directory and a slash, innermost first.
    includes_git: bool = False
    problem: PathIssue | None = None  # Nothing is published below a file that cannot be used.


class Ignores:
    """The rules for the share at `path`. Each ignore file is read once, when it is first needed.

    As in the index, paths are relative to the share's parent.
    The negated patterns in this device's `exclude` option override the rules.
    """

    def __init__(self, path: Path, *, exclude: Sequence[str] = ()) -> None:
        self._parent = path.parent
        self._exclude = exclude
        self._prefix = f"{path.name}/"  # The rules apply only below this.
        self._withheld_file = path / METADATA_FOLDER / "withheld"
        self._rules = {"": _Rules()}
        self._move: tuple[str, str] | None = None  # The source and target of a move that is assumed.

    def check(self, path: str, *, is_folder: bool) -> PathIssue | None:
        """Return why an entry is not published, or None. The caller has checked the directories above it."""
        issue = self._match(path, is_folder=is_folder)
        if issue and self._own_patterns.decide(path_in_share(path) or path, is_folder=is_folder) is not False:
            return issue
        return WITHHELD if path in self._withheld else None

    def covers(self, path: str, *, is_folder: bool = False) -> bool:
        """Whether `check` rejects a path or a directory above it."""
        return any(self._issues_along(path, is_folder=is_folder))

    def is_ignored(self, path: str, *, is_folder: bool) -> bool:
        """Like `covers`, but False for a path that is only withheld."""
        return any(issue not in (None, WITHHELD) for issue in self._issues_along(path, is_folder=is_folder))

    def _issues_along(self, path: str, *, is_folder: bool) -> Iterator[PathIssue | None]:
        for part in sorted(with_ancestors([path])):
            yield self.check(part, is_folder=is_folder or part != path)

    def after_move(self, source: str, target: str) -> Ignores:
        """Return the rules that would apply if `source` were moved to `target`, with the rule files inside it."""
        moved = Ignores(self._parent / self._prefix, exclude=self._exclude)
        moved._move = source, target
        return moved

    def private_paths(self, path: str) -> Iterator[str]:
        """Yield the entries at or below a path that `check` rejects, or that cannot be examined.

        An ignored directory stands for its content. A withheld one does not, because the user may agree to it.
        """
        try:
            is_folder = stat.S_ISDIR(link_status(self._parent / path).st_mode)
            if issue := path and self.check(path, is_folder=is_folder):
                yield path
            if is_folder and (not issue or issue is WITHHELD):
                for entry in (self._parent / path).iterdir():
                    if not is_internal_name(entry.name):
                        yield from self.private_paths(f"{path}/{entry.name}".lstrip("/"))
        except FileNotFoundError, NotADirectoryError:
            pass
        except PermissionError:
            yield path

    @contextmanager
    def protecting(self, changed: Iterable[str]) -> Iterator[None]:
        """Withhold what is no longer ignored after the block has applied the group's changes. Raises `OSError`."""
        directories = {
            parent_of(path) for path in changed if is_rule_file(path) and path.startswith(self._prefix)
        }
        if not directories:
            yield
            return
        with _lock:
            private = {
                path for directory in outermost_paths(directories) for path in self.private_paths(directory)
            }
            earlier = self._withheld
            self._save(earlier | private)  # After a crash in the block, all of them are withheld.
            yield
            self._rules = {"": _Rules()}
            with suppress(OSError):  # The changes are applied, and a longer list is safe.
                # A path stays withheld if its rule returns, because a running scan may have read the previous rules.
                withheld = earlier.union(filter(self._is_exposed, private))
                self._save({path for path in withheld if os.path.lexists(self._parent / path)})

    def release(self, paths: Iterable[str]) -> None:
        """Stop withholding these paths. Raises `OSError`."""
        with _lock:
            self._save(self._withheld.difference(paths))

    def _is_exposed(self, path: str) -> bool:
        location = self._parent / path
        is_folder = location.is_dir() and not is_link(location)
        # Below a directory that is ignored or withheld as a whole, the next change would not find the path again.
        is_hidden = self.covers(parent_of(path), is_folder=True)
        return is_hidden or self.check(path, is_folder=is_folder) is WITHHELD

    @cached_property
    def _own_patterns(self) -> Patterns:
        return Patterns(self._exclude)

    @cached_property
    def _withheld(self) -> set[str]:
        try:
            text = os.fsdecode(self._withheld_file.read_bytes())
        except FileNotFoundError, NotADirectoryError:
            return set()
        return {self._prefix + path for path in text.split("\0")}

    def _save(self, withheld: set[str]) -> None:
        if withheld != self._withheld:
            make_own_folder(self._withheld_file.parent)
            text = "\0".join(path.removeprefix(self._prefix) for path in withheld)
            write_durably(self._withheld_file, os.fsencode(text))
            self._withheld = withheld

    def _match(self, path: str, *, is_folder: bool) -> PathIssue | None:
        directory, _, name = path.rpartition("/")
        if is_folder and path.startswith(self._prefix):
            for marker, reason in _MARKERS.items():
                if os.path.lexists(f"{self._location(path)}/{marker}"):
                    return PathIssue("ignored", reason)
        if name == IGNORE_FILE:
            return None
        rules = self._rules_in(directory)
        for prefix, patterns in rules.levels:
            if (verdict := patterns.decide(path.removeprefix(prefix), is_folder=is_folder)) is not None:
                return IGNORED if verdict else rules.problem
        return rules.problem

    def _location(self, directory: str) -> str:
        """Return where the rule files of a directory are on the disk now."""
        if self._move is not None:
            source, target = self._move
            if f"{directory}/".startswith(f"{target}/"):
                directory = source + directory.removeprefix(target)
        return f"{self._parent}/{directory}"

    def _rules_in(self, directory: str) -> _Rules:
        if directory not in self._rules:
            levels, includes_git, problem = self._rules_in(parent_of(directory))
            try:
                lines = _read_lines(f"{self._location(directory)}/{IGNORE_FILE}")
                includes_git |= _INCLUDE_LINE in map(str.strip, lines)
                if includes_git:
                    lines = _read_lines(f"{self._location(directory)}/.gitignore") + lines
                if lines:
                    levels = ((f"{directory}/", compile_ignore_file(lines)), *levels)
            except (OSError, TrimaranError) as error:
                problem = PathIssue(
                    "ignore-file", f"the ignore file in {self._parent / directory} is unusable: {error}"
                )
            self._rules[directory] = _Rules(levels, includes_git, problem)
        return self._rules[directory]


def is_rule_file(path: str) -> bool:
    """Whether a change to this path can change what is ignored in its directory."""
    return canonical_name(base_name(path)) in _RULE_FILES


def _read_lines(path: str) -> tuple[str, ...]:
    try:
        status = link_status(path)
    except FileNotFoundError, NotADirectoryError:
        return ()
    # Through a link, a member could change the rules unnoticed.
    if not stat.S_ISREG(status.st_mode) or status.st_size > FILE_BYTES_MAX:
        raise usage_error(f"It must be a regular file of at most {FILE_BYTES_MAX >> 10} KiB.")
    data = Path(path).read_bytes().removeprefix(codecs.BOM_UTF8)
    if b"\0" in data:  # Windows PowerShell writes UTF-16, even when it appends to a file in UTF-8.
        raise usage_error("It must be saved as UTF-8, and not as UTF-16.")
    return tuple(pattern_with_slashes(_decoded(line)) for line in data.splitlines())


def _decoded(line: bytes) -> str:
    """Decode a line. Older programs on Windows write the ANSI code page, which is usually Windows-1252."""
    try:
        return line.decode()
    except UnicodeDecodeError:
        return line.decode("cp1252", "replace")
