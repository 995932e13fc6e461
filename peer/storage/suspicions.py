"""Finds the entries that no rule leaves out, although their user may expect it. Blocks.

Such an entry is *suspect*, and waits for an answer. One of these matches it:

- an ignore file or an exclusion, under a lenient reading;
- an ignore file with nearly the right name, or one above the shared folder;
- the rules of an earlier time;
- the rules of a Git working tree in or around the shared folder.

As in the index, paths start with the name of the shared folder.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Container, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property, lru_cache
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from peer.home.holds import GIT_IGNORED, GIT_TREE, SECRET, Hold, RuleSet
from peer.home.records import PathIssue
from peer.paths import base_name, conflict_original_path, parent_of, path_in_share
from peer.patterns import PATTERNS_MAX, is_within_limits
from peer.storage import git_trees
from peer.storage.git_trees import GitChoices
from peer.storage.ignores import (
    GIT_IGNORE_FILE,
    IGNORE_FILE,
    Ignores,
    Levels,
    deciding_rule,
    is_positive,
    read_bytes,
    unusable_issue,
    with_level,
)
from peer.storage.lenient_rules import LenientRules, cleaned, lenient_rules
from trimaran.errors import TrimaranError
from trimaran.structs import FrozenStruct
from trimaran.system.entries import is_link
from trimaran.text_files import NotTextError, decode_text

# The name of an ignore file with a slip, a suffix from Notepad, or the marker of a conflict copy.
_NEAR_NAME: Final = re.compile(r"[._]?trimaran[-_.]?ignore(\.txt|\.conflict-.*|[. ]*)", re.IGNORECASE)
_INCLUDE: Final = re.compile(r"#\s*+include[\s:]++([^/\\]++)", re.IGNORECASE)
_EXCLUDE: Final = "--exclude"
_FILES_MAX: Final = 8  # Of each kind in one directory, because other members can add them.
_QUOTED_CHARS_MAX: Final = 200


class SuspicionOptions(FrozenStruct):
    git: Sequence[str] = ()  # See `GitChoices`.
    former_rules: Sequence[RuleSet] = ()
    allowed: Container[str] = ()  # The paths for which the user has rejected a lenient reading.
    # The files of the version that is being changed, and their directories. What only Git or a name says about them
    # raises no question.
    in_share: Container[str] = ()
    # For two-way sync, the directories in which this device already syncs files. None accepts every working tree.
    synced: Container[str] | None = None


class _Lenient(NamedTuple):
    rules: LenientRules
    source: str  # Where the lines are, for the user.
    directory: str  # The absolute path.


class _Context(NamedTuple):
    """What applies to the entries of one directory."""

    lenient: tuple[_Lenient, ...] = ()
    includes: frozenset[str] = frozenset()  # The files that a line seems to include, here and below.
    tree: str | None = None  # The root of the working tree, relative to the share.
    git: Levels = ()  # With absolute paths, because the tree may begin above the shared folder.
    is_ignored_by_git: bool = False  # The directory is shared nevertheless, and so is its new content.
    # For each of the former rule sets, the levels of the ignore files and those of Git.
    former: tuple[tuple[Levels, Levels], ...] = ()
    inherited: Hold | None = None  # The directory is suspect, but was entered because the share has it.
    problem: PathIssue | None = None


class Suspicions:
    """Follows one walk of the folder at `root`. The walk calls `enter` for each directory, parents first."""

    def __init__(
        self, root: Path, ignores: Ignores, exclude: Sequence[str], options: SuspicionOptions
    ) -> None:
        self._root = root
        self._parent = root.parent.as_posix().rstrip("/")
        self._ignores = ignores
        self._exclude = tuple(exclude)
        self._options = options
        self._choices = GitChoices(options.git)
        self._contexts: dict[str, _Context] = {}
        self._inherited: dict[str, Hold] = {}
        self.rules: RuleSet = {}  # Those of the entered directories, even if they are empty.

    @cached_property
    def _outside(self) -> _Context:
        """The context of the shared folder itself."""
        former = tuple(((), ()) for _ in self._options.former_rules)
        try:
            lenient, includes = _read_above(self._root)
        except (OSError, TrimaranError) as error:
            return _Context(former=former, problem=unusable_issue(f"a directory above {self._root}", error))
        if self._exclude:
            root = self._root.as_posix()
            lenient.append(_Lenient(lenient_rules(self._exclude, root), _EXCLUDE, root))
        git = git_trees.levels_above(self._root)
        return _Context(tuple(lenient), includes, "" if git else None, git, former=former)

    def enter(self, folder: str, names: Collection[str]) -> None:
        """Read the rules of a directory, which has entries with these names."""
        outer = self._contexts.get(parent_of(folder)) or self._outside
        location, relative, rules = (
            f"{self._parent}/{folder}",
            path_in_share(folder),
            self._ignores.rules_in(folder),
        )
        keys = [f"{relative}/{name}".lstrip("/") for name in (IGNORE_FILE, GIT_IGNORE_FILE)]
        if rules.problem is None:
            self.rules[keys[0]] = rules.lines
        former = tuple(
            (with_level(own, folder, old.get(keys[0], ())), with_level(git, location, old.get(keys[1], ())))
            for (own, git), old in zip(outer.former, self._options.former_rules, strict=True)
        )
        context = outer._replace(former=former, inherited=self._inherited.get(folder))
        # A repository is never synced, but its rules are, and they are meant for every member's files.
        is_synced_tree = outer.tree is None and self._options.synced is not None and GIT_IGNORE_FILE in names
        if ".git" in names or (is_synced_tree and f"{folder}/{GIT_IGNORE_FILE}" in self._options.in_share):
            context = context._replace(tree=relative, git=(), is_ignored_by_git=False)
        elif _positive_rule(outer.git, location, is_folder=True):
            context = context._replace(is_ignored_by_git=True)
        try:
            lines: tuple[str, ...] = ()
            if context.tree is not None:
                lines = git_trees.git_lines(location, is_root=".git" in names)
                context = context._replace(git=with_level(context.git, location, lines))
            if context.tree is None or self._choices.for_ignored(context.tree) == git_trees.SKIP_IGNORED:
                self.rules[keys[1]] = lines
        except (OSError, TrimaranError) as error:
            if self._choices.for_ignored(context.tree or "") != git_trees.SHARE_IGNORED:
                context = context._replace(problem=unusable_issue(location, error))
        try:
            found, includes = _read_leniently(location, filter(_NEAR_NAME.fullmatch, names), outer.includes)
            context = context._replace(lenient=(*found, *outer.lenient), includes=includes)
        except (OSError, TrimaranError) as error:
            context = context._replace(problem=unusable_issue(location, error))
        self._contexts[folder] = context

    def problem(self, path: str) -> PathIssue | None:
        """Return why the rules for an entry cannot be read, or None."""
        is_repair = base_name(path) in (IGNORE_FILE, GIT_IGNORE_FILE)
        return None if is_repair else self._contexts[parent_of(path)].problem

    def skipping_rule(self, path: str, *, is_folder: bool) -> tuple[str, Hold | None] | None:
        """Return the line of Git's rules that leaves an entry out without a question, or None.

        It comes with the hold that applies if the entry stops being left out. A cache has none.
        """
        context = self._contexts[parent_of(path)]
        if (rule := self._git_rule(context, path, is_folder=is_folder)) is None:
            return None
        if git_trees.CACHES.decide(base_name(path), is_folder=is_folder):
            return rule, None
        is_skipped = self._choices.for_ignored(context.tree or "") == git_trees.SKIP_IGNORED
        return (rule, _git_hold(context, rule)) if is_skipped else None

    def check(self, path: str, *, is_folder: bool) -> Hold | None:
        """Return why an entry that is not left out is suspect, or None."""
        context = self._contexts[parent_of(path)]
        hold = self._by_other_rules(context, path, is_folder=is_folder)
        if hold is not None and is_folder and path in self._options.in_share:
            self._inherited[path] = hold  # Only its new and changed files are a question.
            return None
        if hold is not None:
            return hold
        rule = self._git_rule(context, path, is_folder=is_folder)
        if rule is not None and not self._choices.for_ignored(context.tree or ""):
            return _git_hold(context, rule)
        return None

    def check_tree(self, folder: str, names: Container[str]) -> Hold | None:
        """Return a hold if two-way sync is about to take in a working tree. The user has chosen the root itself."""
        synced, relative = self._options.synced, path_in_share(folder)
        if (
            ".git" not in names
            or not relative
            or synced is None
            or self._choices.syncs(relative)
            or folder in synced
        ):
            return None
        return Hold(GIT_TREE, "it is a Git working tree")

    def _git_rule(self, context: _Context, path: str, *, is_folder: bool) -> str | None:
        """Return the line with which Git ignores an entry, or None if there is none or the entry is exempt."""
        rule = (
            _positive_rule(context.git, f"{self._parent}/{path}", is_folder=is_folder)
            if context.git
            else None
        )
        if rule is None or self._ignores.is_overridden(path, is_folder=is_folder):
            return None
        # A member decides what the share has, and so must not override the user's choice.
        if self._choices.for_ignored(context.tree or "") == git_trees.SKIP_IGNORED:
            return rule
        return None if context.is_ignored_by_git or path in self._options.in_share else rule

    def _by_other_rules(self, context: _Context, path: str, *, is_folder: bool) -> Hold | None:
        if not (context.lenient or context.former or context.inherited) or base_name(path) == IGNORE_FILE:
            return None
        levels = self._ignores.rules_in(parent_of(path)).levels
        lapsed = next(self._lapsed_rules(context, levels, path, is_folder=is_folder), None)
        hold = context.inherited
        if lapsed is not None:
            hold = Hold(SECRET, f"it was ignored until the rule {_quoted(lapsed)} stopped applying")
        elif path in self._options.allowed:
            return None
        for rules, source, directory in context.lenient if hold is None else ():
            line = rules.line_for(f"{self._parent}/{path}".removeprefix(f"{directory}/"), is_folder=is_folder)
            # A negation in an ignore file is an exception to the share's own rules, but not to those of this device.
            is_shared = source != _EXCLUDE and f"{directory}/".startswith(f"{self._root.as_posix()}/")
            if line is not None and not (is_shared and deciding_rule(levels, path, is_folder=is_folder)):
                hold = Hold(SECRET, _lenient_reason(line, source))
                break
        return None if hold is None or self._ignores.is_overridden(path, is_folder=is_folder) else hold

    def _lapsed_rules(
        self, context: _Context, levels: Levels, path: str, *, is_folder: bool
    ) -> Iterator[str]:
        for own, git in context.former:
            if own != levels and (rule := _positive_rule(own, path, is_folder=is_folder)):
                yield rule
            location = f"{self._parent}/{path}"
            rule = _positive_rule(git, location, is_folder=is_folder) if git != context.git else None
            if rule and not _positive_rule(context.git, location, is_folder=is_folder):
                yield rule


def reason_above(file: Path) -> str:
    """Return why an ignore file beside or above a file may be meant for it, or "". Raises like `read_bytes`."""
    for rules, source, directory in _read_above(file)[0]:
        if line := rules.line_for(file.as_posix().removeprefix(f"{directory}/"), is_folder=False):
            return _lenient_reason(line, source)
    return ""


def _read_above(path: Path) -> tuple[list[_Lenient], frozenset[str]]:
    lenient, includes = [], frozenset[str]()
    for directory in reversed(path.parents):
        found, includes = _read_leniently(directory.as_posix().rstrip("/"), [IGNORE_FILE], includes)
        lenient += found
    return lenient, includes


def _lenient_reason(line: str, source: str) -> str:
    return f"{_quoted(line)} in {source} may be meant for it, but does not apply"


def _git_hold(context: _Context, rule: str) -> Hold:
    return Hold(GIT_IGNORED, f"Git ignores it ({_quoted(rule)})", context.tree or "")


def _positive_rule(levels: Levels, path: str, *, is_folder: bool) -> str | None:
    """Return the line that ignores an entry, or the entry of which it is a conflict copy."""
    for candidate in filter(None, (path, conflict_original_path(path))):
        if is_positive(rule := deciding_rule(levels, candidate, is_folder=is_folder)):
            return rule
    return None


def _quoted(line: str) -> str:
    return repr(line[:_QUOTED_CHARS_MAX])


def _read_leniently(
    directory: str, names: Iterable[str], includes: frozenset[str]
) -> tuple[list[_Lenient], frozenset[str]]:
    """Read the ignore files with these names, and the files that they or outer ones seem to include.

    Raises `OSError` and `TrimaranError`.
    """
    # The real ignore file comes first, so that no number of others displaces it.
    files = sorted(names, key=lambda name: (name != IGNORE_FILE, name))
    files = [name for name in files if _is_rule_file(directory, name)][:_FILES_MAX]
    lines = {name: _lenient_lines(read_bytes(f"{directory}/{name}")) for name in files}
    matches = (_INCLUDE.fullmatch(cleaned(line)) for some in lines.values() for line in some)
    named = dict.fromkeys((*sorted(includes), *(cleaned(match[1]) for match in matches if match)))
    includes = frozenset(islice(named, _FILES_MAX))
    for name in sorted(includes - lines.keys()):
        with suppress(OSError, TrimaranError, ValueError):  # The line may be a mere comment.
            lines[name] = _lenient_lines(read_bytes(f"{directory}/{name}"))
    found = [
        _Lenient(lenient_rules(some, directory), f"{directory}/{name}", directory)
        for name, some in lines.items()
        if some
    ]
    return found, includes


def _is_rule_file(directory: str, name: str) -> bool:
    """Whether an entry may be meant to have rules. A link is then an error, but only under the exact name."""
    path = Path(f"{directory}/{name}")
    return path.is_file() and (name == IGNORE_FILE or not is_link(path))


@lru_cache(maxsize=256)
def _lenient_lines(data: bytes) -> tuple[str, ...]:
    """Return a file's lines, and also each line decoded by itself, because several programs may have written them."""
    lines: list[str] = []
    parts = data.replace(b"\0", b"").splitlines()
    for part in (data, *(part for part in parts if b"\0" in data or not part.isascii())) if data else ():
        with suppress(NotTextError):
            lines += decode_text(part).splitlines()
    return tuple(dict.fromkeys(filter(is_within_limits, lines)))[: 2 * PATTERNS_MAX]
