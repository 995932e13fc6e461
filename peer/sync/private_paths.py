"""Keeps changes from the group from exposing the private local entries of a synced folder.

An entry is *private* if it looks secret, is ignored or is excluded. That depends on its path, and other
members choose paths too. The rule is therefore: a change from the group never renames, adopts or redirects a
private entry so that it becomes publishable.

Paths are those of the index, so they start with the working copy's own name. Functions that read the disk block.
"""

from __future__ import annotations

import os
import posixpath
import stat
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache, cached_property
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from peer.home.records import FolderConfig, PathIssue, WorkingCopy
from peer.paths import (
    base_name,
    canonical_name,
    conflict_copy_path,
    fold_case,
    parent_of,
    path_in_share,
    with_ancestors,
)
from peer.patterns import DEFAULT_IGNORES, SECRETS, Patterns
from peer.storage.plan import PathStep, Plan, Selector
from peer.storage.secret_files import has_key_suffix, secret_folder_markers, secret_reason
from peer.storage.store import Store
from peer.storage.tree_walk import ScanOptions
from peer.storage.unsafe_paths import first_unsafe_path
from peer.sync import errors
from peer.sync.privacy.scan_options import ignores_of, saved_scan_options
from trimaran.errors import DeniedError, TrimaranError
from trimaran.system.entries import link_status, list_folder, scan_folder
from trimaran.system.paths import real_path
from trimaran.values import exact_pattern

_IN_THE_WAY: Final = PathIssue(
    "name-clash", "a secret, ignored or excluded local entry is in its way; move that out of the folder"
)
IGNORED_HERE: Final = PathIssue("ignored", "the group's version would replace an ignored local entry")
# Stands for a name that no pattern mentions. No file can have it.
_UNRELATED_NAME: Final = "\0"


class _Rules:
    """Decides from a path alone whether it is private. `normalize` is applied to both patterns and paths."""

    def __init__(self, folder: FolderConfig, options: ScanOptions, normalize: Callable[[str], str]) -> None:
        def normalized(*patterns: str) -> tuple[str, ...]:
            return tuple(map(normalize, patterns))

        self._normalize = normalize
        self._is_single_share = folder.is_single_share
        self._ignored = Patterns(normalized(*DEFAULT_IGNORES, *options.exclude))
        self._secrets = Patterns(normalized(*SECRETS))
        self.allowed_secrets = Patterns(normalized(*options.allow_secrets))
        self._selector = Selector(
            replace(folder.selection, only=normalized(*folder.include), exclude=normalized(*folder.exclude))
        )
        self._excludes_folder = cache(lambda path: self.excludes(path, is_folder=True))

    def is_private(self, path: str, *, is_folder: bool) -> bool:
        """Whether a path is excluded, or is a file that the `include` patterns leave out."""
        if self.excludes(path, is_folder=is_folder):
            return True
        is_root = self._is_single_share and "/" not in path
        return not (is_folder or is_root or self._selector.selects(self._normalize(path)))

    def excludes(self, path: str, *, is_folder: bool) -> bool:
        """Whether a path or a directory above it is ignored, is excluded, or has a secret's name."""
        path = self._normalize(path)
        parent, relative = parent_of(path), path_in_share(path)
        if not parent:
            # The user has chosen the path of a single share, whereas members name the shares of a group folder.
            return not self._is_single_share and (
                self._selector.excludes(path, is_folder=is_folder)
                or (not is_folder and self._is_secret(path, is_folder=False))
            )
        return (
            self._excludes_folder(parent)
            or self._ignored.match(relative, is_folder=is_folder)
            or self._selector.excludes(path, is_folder=is_folder)
            or self._is_secret(relative, is_folder=is_folder)
        )

    def _is_secret(self, relative: str, *, is_folder: bool) -> bool:
        is_match = self._secrets.match(relative, is_folder=is_folder)
        return is_match and not self.allowed_secrets.match(relative, is_folder=is_folder)


class PrivatePaths:
    """Checks changes to one working copy against the rule. `options` comes from `scan_options`."""

    def __init__(self, copy: WorkingCopy, folder: FolderConfig, options: ScanOptions) -> None:
        self._copy = copy
        self._folder = folder
        self._options = options

    # The patterns are compiled on first use, because most scans and updates need none of them.
    @cached_property
    def _exact(self) -> _Rules:
        return _Rules(self._folder, self._options, str)

    @cached_property
    def _caseless(self) -> _Rules:
        return _Rules(self._folder, self._options, fold_case)

    def is_private_file(self, path: str) -> bool:
        """Whether a path is private by its name, or by the content that it has now."""
        with suppress(OSError):
            if self._is_secret_file(path, link_status(self._copy.parent / path)):
                return True
        return self._exact.is_private(path, is_folder=False)

    def blocked_paths(self, plan: Plan) -> dict[str, PathIssue]:
        """Return the paths at which a merge would set aside a private entry, or adopt it under another spelling."""
        list_names = cache(lambda folder: set(list_folder(folder)))
        blocked, ignores = {}, ignores_of(self._copy, self._folder)
        for step in (*plan.keeps, *(step for step in plan.puts if step.is_conflict)):
            try:
                on_disk = self._spelling_on_disk(step.path, list_names)
                if on_disk is None or self._exposes(step, on_disk, plan.conflict_label):
                    blocked[step.path] = _IN_THE_WAY
                elif step.is_conflict and (ignores.covers(on_disk) or any(ignores.private_paths(on_disk))):
                    blocked[step.path] = IGNORED_HERE
            except FileNotFoundError, NotADirectoryError:
                continue  # The entry is gone, which the updater will notice.
            except PermissionError:
                if step.is_conflict:  # A directory that cannot be listed may contain anything.
                    blocked[step.path] = _IN_THE_WAY
        return blocked

    def leaves_out(self, path: str, *, is_folder: bool) -> bool:
        """Whether an entry at this path would not be published, whatever its content."""
        is_ignored = ignores_of(self._copy, self._folder).covers(path, is_folder=is_folder)
        return is_ignored or self._exact.is_private(path, is_folder=is_folder)

    def exposed_by_move(self, source: str, target: str) -> str | None:
        """Return a private file that may become publishable if `source` moves to `target`, or None. Raises OSError."""
        ignores = ignores_of(self._copy, self._folder)
        later_ignores = ignores.after_move(source, target)
        is_directory = stat.S_ISDIR(link_status(self._copy.parent / source).st_mode)
        for path, is_folder in self._walk(source) if is_directory else [(source, False)]:
            if is_folder or not (self.is_private_file(path) or ignores.covers(path)):
                continue
            new_path = target + path.removeprefix(source)
            if not (later_ignores.covers(new_path) or self._exact.is_private(new_path, is_folder=False)):
                return path
        return None

    def may_capture(self, link: str, target: str) -> bool:
        """Whether a link could lead later writes to a private path into a publishable file.

        That takes a pattern which is stricter below the link, or more lenient below its target, than elsewhere. Only
        the paths count, because a later version can turn the target into a directory, or into another checked link.
        """
        try:
            stricter, lenient = self._special_directories
        except TrimaranError:  # The patterns lead through too many directories.
            return True
        named = posixpath.normpath(f"{link}/../{target}")
        resolved = posixpath.relpath(real_path(self._copy.parent / named), self._copy.parent.as_posix())
        for patterns, path in ((stricter, link), (lenient, named), (lenient, resolved)):
            entry = fold_case(f"{path}/{_UNRELATED_NAME}")
            if patterns.match(path_in_share(entry)):
                return True
        if has_key_suffix(link):
            return True
        return any(
            rules.is_private(path, is_folder=False)
            for rules in (self._exact, self._caseless)
            for path in (link, f"{link}/{_UNRELATED_NAME}")
        )

    def _exposes(self, step: PathStep, on_disk: str, label: str) -> bool:
        """Whether a step that keeps or sets aside the entry `on_disk` breaks the rule."""
        if not step.is_conflict:
            is_folder = step.old is not None and step.old.is_folder
            return on_disk != step.path and self._exact.is_private(on_disk, is_folder=is_folder)
        status = link_status(self._copy.parent / on_disk)
        is_folder = stat.S_ISDIR(status.st_mode)
        if self._exact.is_private(on_disk, is_folder=is_folder):
            return True
        if not is_folder:
            return self._is_secret_file(on_disk, status)
        # A directory may move if its private entries do not depend on its name, like `.DS_Store`.
        conflict_copy = _with_name(on_disk, base_name(conflict_copy_path(step.path, label)))
        unrelated = _with_name(on_disk, _UNRELATED_NAME)
        rules = self._exact
        for path, is_folder in self._walk(on_disk):
            if not rules.is_private(path, is_folder=is_folder):
                continue
            below = path.removeprefix(on_disk)
            is_excluded = rules.excludes(path, is_folder=is_folder)
            depends_on_name = is_excluded and not rules.excludes(unrelated + below, is_folder=is_folder)
            if depends_on_name or not rules.is_private(conflict_copy + below, is_folder=is_folder):
                return True
        return False

    def _is_secret_file(self, path: str, status: os.stat_result) -> bool:
        """Whether a file contains a private key, or marks its directory as one with Trimaran's keys."""
        location, relative = self._copy.parent / path, path_in_share(path)
        if not stat.S_ISREG(status.st_mode) or (self._folder.is_single_share and not relative):
            return False
        return location.name in secret_folder_markers(location.parent) or bool(
            secret_reason(location, status, self._exact.allowed_secrets, relative)
        )

    def _spelling_on_disk(self, path: str, list_names: Callable[[Path], set[str]]) -> str | None:
        """Return an existing path as its directories list it, or None if it is an unknown alias. Raises OSError.

        The working copy's own name is left as it is.
        """
        on_disk, *names = path.split("/")
        for name in names:
            parent = self._copy.parent / on_disk
            if name in list_names(parent):
                on_disk += f"/{name}"
                continue
            link_status(parent / name)
            same = [other for other in list_names(parent) if canonical_name(other) == canonical_name(name)]
            if len(same) != 1:
                return None
            on_disk += f"/{same[0]}"
        return on_disk

    def _walk(self, root: str) -> Iterator[tuple[str, bool]]:
        """Yield each path below a directory, with whether it is a directory. Raises OSError."""
        pending = [root]
        while pending:
            folder = pending.pop()
            with scan_folder(self._copy.parent / folder) as entries:
                for entry in entries:
                    path, is_folder = f"{folder}/{entry.name}", entry.is_dir(follow_symlinks=False)
                    if is_folder:
                        pending.append(path)
                    yield path, is_folder

    @cached_property
    def _special_directories(self) -> tuple[Patterns, Patterns]:
        """Patterns that match `_UNRELATED_NAME` in the directories with stricter, and with more lenient, rules."""
        stricter, lenient = set[str](), set[str]()
        for pattern in (*self._options.exclude, *self._folder.exclude):
            (lenient if pattern.startswith("!") else stricter).add(fold_case(pattern.removeprefix("!")))
        # `may_capture` accepts a link only where everything is included, so only exceptions to `include` matter.
        not_included = (pattern for pattern in self._folder.include if pattern.startswith("!"))
        for pattern in (*self._options.allow_secrets, *not_included):
            (stricter if pattern.startswith("!") else lenient).add(fold_case(pattern.removeprefix("!")))
        return Patterns([*_leading_directories(stricter)]), Patterns(
            [*_leading_directories(lenient), *lenient]
        )


def _leading_directories(patterns: Iterable[str]) -> set[str]:
    """Return patterns for `_UNRELATED_NAME` in each directory that the start of one of the `patterns` matches."""
    starts: set[str] = set()
    for pattern in patterns:
        if "/" in pattern.rstrip("/") and not pattern.startswith("**/"):
            starts.add("")
        starts.update(f"/{start}" for start in with_ancestors([parent_of(pattern.strip("/"))]))
    return {f"{start}/{_UNRELATED_NAME}" for start in starts - {"/**"}}


def _with_name(path: str, name: str) -> str:
    folder, slash, _ = path.rpartition("/")
    return f"{folder}{slash}{name}"


def private_paths_of(store: Store, copy: WorkingCopy, folder: FolderConfig) -> PrivatePaths:
    """Return the checks for the entries that a synced working copy does not publish. Blocks."""
    return PrivatePaths(copy, folder, saved_scan_options(store, copy, folder))


def require_safe_name(copy: WorkingCopy, folder: FolderConfig) -> None:
    """Reject a share's name, which a member chose, as the name of an entry in a synced group folder. Blocks."""
    errors.require_file_name(copy.name)
    if Patterns(folder.allow_unsafe).match(copy.name, is_folder=True):
        return
    if first_unsafe_path(copy.name) is not None:
        raise DeniedError(
            f"{copy.name!r}: {errors.unsafe_path_message(exact_pattern(copy.name))}", code="unsafe-path"
        )
