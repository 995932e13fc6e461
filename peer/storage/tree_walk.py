"""Walks a file or folder that is about to be shared, and reports what cannot be shared. It hashes nothing.

A symlink that stays inside the folder is shared as a link. Any other symlink is rejected, because a folder
from an untrusted source could use links to publish the user's private files. With `dereference`, the link's
target is shared instead, unless the link was downloaded from a group.

The scanner also applies the ignore patterns, validates names, and finds the entries that may be private, with
`Suspicions`. `Scan.kept` lists what must be remembered about them. A problem affects only its own
path: sync publishes the rest, while a manual share stops with `raise_for_issues`.
"""

from __future__ import annotations

import errno
import os
import re
import stat
from collections.abc import Callable, Collection, Container, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Final

from msgspec import Struct

from peer.home import holds
from peer.home.holds import Hold, RuleSet
from peer.home.records import PathIssue
from peer.manifest import Kind
from peer.paths import (
    NO_LINKS,
    PathError,
    base_name,
    check_entry,
    check_link,
    check_storable,
    covering_path,
    is_reserved_name,
    is_utf8,
    parent_of,
    path_in_share,
    with_ancestors,
)
from peer.patterns import DEFAULT_IGNORES, Patterns
from peer.storage import sqlite_files
from peer.storage.ignores import IGNORED, Ignores, deciding_rule
from peer.storage.rows import Signature
from peer.storage.secret_files import (
    ENCRYPTED_SUFFIX,
    has_key_suffix,
    name_reason,
    secret_file,
    secret_folder,
    secret_reason,
    secrets_found,
)
from peer.storage.suspicions import SuspicionOptions, Suspicions
from trimaran.chunks import SMALL_BYTES_MAX
from trimaran.errors import Exit, TrimaranError, UsageError
from trimaran.hints import shell_line
from trimaran.system import paths as system_paths
from trimaran.system.entries import ListedEntry, path_status, scan_folder
from trimaran.system.mounts import mount_points, own_mount_names, own_mount_point
from trimaran.system.paths import real_path
from trimaran.values import exact_pattern

_DETAILS_MAX: Final = 50  # The maximum number of paths listed in an error.
_EXCLUDES_PROPOSED_MAX: Final = 30
LOCKED: Final = PathIssue("unreadable", "it is open in another program")
_IGNORED_BY_GIT: Final = PathIssue("ignored", "Git ignores it")
_WILDCARD: Final = re.compile(r"(?<!\\)[*?\[]")
OWN_MOUNT: Final = "a mount of a group, whose files this device does not store"
MOUNT_POINT: Final = PathIssue("not-shareable", "a mount point; sync it as a folder of its own")


class ScannedFile(Struct, frozen=True, gc=False):
    """The metadata of a file or symlink at scan time. `target` is set for a symlink."""

    signature: Signature
    ctime_ns: int
    executable: bool = False
    target: str | None = None
    is_dereferenced: bool = False  # It was reached through a symlink that leaves the share.
    needs_key_search: bool = False  # The scan has left the search for a private key to `Hasher`.

    @classmethod
    def from_stat(
        cls,
        status: os.stat_result,
        target: str | None = None,
        *,
        is_dereferenced: bool = False,
        needs_key_search: bool = False,
    ) -> ScannedFile:
        return cls(
            Signature.from_stat(status),
            status.st_ctime_ns,
            not target and bool(status.st_mode & stat.S_IXUSR),
            target,
            is_dereferenced,
            needs_key_search,
        )


# Stands for every file in `ScanOptions.unchanged`, so that the scan of a large folder needs little memory.
UNCHANGED_FILE: Final = ScannedFile(Signature(0, 0, 0), 0)


class Scan(Struct):
    """The result of scanning `path`. As in the index, its paths start with the name of `path`.

    Nothing at or below an ignored path or an issue is in `files` or `folders`, so its absence is not a deletion.
    """

    path: Path
    kind: Kind
    files: dict[str, ScannedFile] = {}  # Includes symlinks.
    folders: list[str] = []  # Every directory, including the root, parents before children.
    ignored: dict[str, PathIssue] = {}  # The files and directories that are left out on purpose.
    issues: dict[str, PathIssue] = {}  # The paths that cannot be shared, cannot be read or may be private.
    # Why entries are left out or may be private, as far as that must be remembered. See `Hold.kind` for wildcards.
    kept: dict[str, Hold] = {}
    rules: RuleSet = {}  # Those of the scanned directories, even if they are empty.
    outside_links: int = 0  # The number of issues that are symlinks which `dereference` would follow.


class ScanOptions(SuspicionOptions):
    exclude: Sequence[str] = ()  # Patterns to ignore, in addition to the defaults.
    allow_secrets: Sequence[str] = ()  # Patterns of paths to share even if they look like secrets.
    dereference: bool = False
    # Whether to report a mount point instead of scanning it. After an unmount, its files would look deleted.
    skips_mounts: bool = False
    # Whether `Hasher` searches the files of one chunk for private keys, so that they are opened only once.
    defers_key_search: bool = False
    received_links: Container[int] = ()  # The inodes of symlinks that were downloaded from a group.
    known: Container[str] = ()  # Paths whose names passed the checks in an earlier scan.
    shared: Container[str] = ()  # Files that the group has, even if edited since, and their conflict copies.
    unchanged: Container[str] = ()  # Regular files whose metadata the caller does not need.
    before_listing: Callable[[str], object] | None = None  # Takes the path of each directory that is visited.


def scan(path: Path, options: ScanOptions, only: Collection[str] | None = None) -> Scan:
    """Scan a file or folder. Raises TrimaranError if `path` itself is missing, unreadable or not shareable.

    With `only`, the scan covers just these paths, their subtrees and their ancestors.
    """
    path = path.expanduser().absolute()
    try:
        path = path.resolve(strict=True)  # A symlink that the user names explicitly may point anywhere.
        if description := secret_file(path):
            raise _key_error(path, description)
        top = path_status(path)
        walk = _Walk(Scan(path, "folder" if stat.S_ISDIR(top.st_mode) else "file"), options, only)
        if stat.S_ISREG(top.st_mode):
            if sqlite_files.is_side_file(path.as_posix()):
                raise _not_shareable_error(path, {path.name: "a side file of an SQLite database"})
            if sqlite_files.is_being_written(path.as_posix()):
                return Scan(path, "file", issues={path.name: sqlite_files.IN_USE})
            file = UNCHANGED_FILE if path.name in options.unchanged else ScannedFile.from_stat(top)
            return Scan(path, "file", {path.name: file})
        if not stat.S_ISDIR(top.st_mode):
            raise _not_shareable_error(path, {path.name: "neither a file nor a folder"})
        walk.add_folder(path.as_posix(), path.name, (top.st_dev, top.st_ino))
    except (OSError, RuntimeError) as error:  # `resolve` raises RuntimeError for a symlink loop.
        raise unreadable_error(path, error) from error
    return walk.scan


def raise_for_issues(found: Scan) -> None:
    """Raise TrimaranError if a scan has issues, with the code "unreadable", "not-shareable", "secrets" or "in-use"."""

    def reasons_with(code: str) -> dict[str, str]:
        return {path: issue.message for path, issue in found.issues.items() if issue.code == code}

    for path, reason in (reasons_with("unreadable") | reasons_with("ignore-file")).items():
        raise _unreadable_error((found.path.parent / path).as_posix(), reason, Exit.DENIED, "unreadable")
    if found.outside_links > 1 and found.outside_links == len(found.issues) and not found.files:
        raise UsageError(
            f"All files in {str(found.path)!r} are links out of the folder.",
            code="not-shareable",
            hint="To share what the links point to, add --dereference. Nothing was shared.",
        )
    if rejected := reasons_with("not-shareable"):
        raise _not_shareable_error(found.path, rejected, has_outside_links=found.outside_links > 0)
    private = {path: issue for path, issue in found.issues.items() if issue.code in holds.QUESTION_CODES}
    if private:
        reasons = {path_in_share(path) or path: issue.message for path, issue in private.items()}
        raise secrets_found(found.path, reasons, has_git_ignored=bool(reasons_with(holds.GIT_IGNORED)))
    sqlite_files.raise_if_waiting(found.issues)


class _Walk:
    """The state of one recursive directory walk. A `path` starts with the root's name, and a `relative` path does not."""

    def __init__(self, found: Scan, options: ScanOptions, only: Collection[str] | None) -> None:
        self.scan = found
        self._options = options
        self._subtrees = {found.path.name} if only is None else set(only)
        self._names_to_scan: dict[str, set[str]] = {}  # For the directories above the subtrees.
        for path in with_ancestors(self._subtrees):
            folder, _, name = path.rpartition("/")
            self._names_to_scan.setdefault(folder, set()).add(name)
        self._ignores = Ignores(found.path, exclude=options.exclude)
        self._suspicions = Suspicions(found.path, self._ignores, options.exclude, options)
        found.rules = self._suspicions.rules
        self._dereferenced: set[str] = set()  # The paths of the symlinks that were followed.
        has_mounts = options.skips_mounts and found.kind == "folder"
        self._mount_points = mount_points(found.path.as_posix()) if has_mounts else set()
        # The files in these belong to other groups, and this device does not store them.
        self._own_mount_names = own_mount_names()

    # The patterns are compiled on first use, because a group folder may have thousands of single files.
    @cached_property
    def _excluded(self) -> Patterns:
        return Patterns([*DEFAULT_IGNORES, *self._options.exclude])

    @cached_property
    def _allowed_secrets(self) -> Patterns:
        return Patterns(self._options.allow_secrets)

    def _leaves_out(self, path: str, *, is_folder: bool) -> bool:
        """Record an entry that a rule leaves out, and return whether it is one."""
        relative = path_in_share(path)
        if self._excluded.match(relative, is_folder=is_folder):
            self._skip(path, IGNORED)
            if (rule := self._excluded.rule_for(relative, is_folder=is_folder)) not in DEFAULT_IGNORES:
                self._remember(path, rule, Hold(holds.IGNORED), is_folder=is_folder)
            elif rule == ".git" and is_utf8(path):  # The other defaults are temporary files.
                self.scan.kept[path] = Hold(holds.IGNORED)
        elif issue := self._ignores.check(path, is_folder=is_folder) or self._suspicions.problem(path):
            self._skip(path, issue)
            if issue is IGNORED:
                rule = deciding_rule(
                    self._ignores.rules_in(parent_of(path)).levels, path, is_folder=is_folder
                )
                self._remember(path, rule, Hold(holds.IGNORED), is_folder=is_folder)
            elif issue.code == "ignored" and is_utf8(
                path
            ):  # A member can delete the marker of a generated directory.
                self.scan.kept[path] = Hold(holds.SECRET, f"it was ignored earlier, because {issue.message}")
        elif skipping := self._suspicions.skipping_rule(path, is_folder=is_folder):
            self._skip(path, _IGNORED_BY_GIT)
            if (hold := skipping[1]) is not None:
                self._remember(path, skipping[0], hold, is_folder=is_folder)
        else:
            if is_folder and is_utf8(path) and self._ignores.is_overridden(path, is_folder=True):
                self.scan.kept[path] = Hold(holds.ALLOWED)
            return False
        return True

    def _remember(self, path: str, rule: str | None, hold: Hold, *, is_folder: bool) -> None:
        """List an ignored entry in `Scan.kept`, if a rename or a copy could undo what its rule was written for.

        A wildcard is written for a kind of name. Renaming "x.part" to "x" is how programs finish a file.
        """
        if rule is None or not is_utf8(path):
            return
        rule = rule.rstrip("/ ")
        if reason := name_reason(path_in_share(path), is_folder=is_folder):
            self.scan.kept[path] = hold if hold.asks else Hold(holds.SECRET, reason)
        elif not _WILDCARD.search(base_name(rule)) or (hold.asks and is_folder):
            self.scan.kept[path] = hold
        elif "/" in rule:
            self.scan.kept[f"{parent_of(path)}/{base_name(rule)}"] = Hold(holds.IGNORED, kind="entries")

    def _holds(self, path: str, hold: Hold | None, *, is_folder: bool) -> bool:
        """Record an entry that may be private, unless it is allowed, and return whether it is one."""
        if hold is None or self._allowed_secrets.match(path_in_share(path), is_folder=is_folder):
            return False
        self._skip(path, hold.issue)
        self.scan.kept[path] = hold
        return True

    def add_folder(self, location: str, folder: str, *ancestors: tuple[int, int]) -> None:
        """Scan the directory at the absolute path `location`, whose path in the scan is `folder`. Raises OSError.

        `ancestors` holds (device, inode) pairs, to detect loops.
        """
        if self._options.before_listing is not None:
            self._options.before_listing(folder)
        with scan_folder(location) as entries:
            by_name = {entry.name: entry for entry in entries}
        if description := secret_folder(by_name):
            if folder == self.scan.path.name:
                raise _key_error(self.scan.path, description)
            self._skip(folder, PathIssue("not-shareable", description))
            return
        if tree := self._suspicions.check_tree(folder, by_name):
            self._skip(folder, tree.issue)
            self.scan.kept[folder] = tree
            return
        self._suspicions.enter(folder, by_name)
        self.scan.folders.append(folder)
        is_whole = covering_path(folder, self._subtrees) is not None
        for name in sorted(by_name if is_whole else by_name.keys() & self._names_to_scan.get(folder, ())):
            path = f"{folder}/{name}"
            try:
                self._add(by_name[name], path, ancestors)
            except FileNotFoundError:
                continue  # The entry was deleted during the scan.
            except PathError as error:
                self._skip(path, PathIssue("not-shareable", error.reason))
            except OSError as error:
                self._skip(path, unreadable_issue(error))
            # The hasher checks every database, but rows in a log do not change the database's own file.
            has_log = f"{name}-wal" in by_name or f"{name}-journal" in by_name
            if has_log and path in self.scan.files and sqlite_files.is_being_written(by_name[name].path):
                del self.scan.files[path]
                self._skip(path, sqlite_files.IN_USE)

    def _add(self, entry: ListedEntry, path: str, ancestors: tuple[tuple[int, int], ...]) -> None:
        """Add an entry and its subtree to the scan. Raises PathError if it cannot be shared, and OSError."""
        relative = path_in_share(path)
        is_new = path not in self._options.known
        if is_new:
            if is_reserved_name(entry.name):
                return
            is_folder = entry.is_dir(follow_symlinks=False)
            if sqlite_files.is_side_file(entry.path):
                self._skip(path, IGNORED)
                return
            if self._leaves_out(path, is_folder=is_folder):
                return
            check_entry(relative)
            check_storable(entry.name)
            # This precedes the checks of links and special files, which need not fail a share if Git ignores them.
            if self._holds(path, self._suspicions.check(path, is_folder=is_folder), is_folder=is_folder):
                return
        if entry.path in self._mount_points:  # This comes before any access, because a mount can hang.
            raise PathError(relative, MOUNT_POINT.message)
        if entry.name in self._own_mount_names and own_mount_point(Path(entry.path)):
            raise PathError(relative, OWN_MOUNT)
        status = entry.stat(follow_symlinks=False)
        is_link = stat.S_ISLNK(status.st_mode)
        if is_link and not system_paths.has_links() and not self._options.dereference:
            raise PathError(relative, NO_LINKS)
        target = _inner_target(entry.path, relative) if is_link and system_paths.has_links() else None
        if is_link and target is None:
            if reason := self._dereference_problem(Path(entry.path), status, ancestors):
                raise PathError(relative, reason)
            status = entry.stat()
            self._dereferenced.add(path)
        is_folder = stat.S_ISDIR(status.st_mode)
        if target is None and not is_folder and not stat.S_ISREG(status.st_mode):
            raise PathError(relative, "a special file (socket, pipe or device)")
        parent_device, _ = ancestors[-1]
        if self._options.skips_mounts and is_folder and not is_link and status.st_dev != parent_device:
            raise PathError(relative, MOUNT_POINT.message)
        # A certificate file that was shared before may have gained its private key since, and a link may point to
        # another file now.
        needs_check = target is None and (is_new or is_link or has_key_suffix(relative))
        if path.endswith(ENCRYPTED_SUFFIX) and path in self._options.shared and not (is_folder or is_link):
            needs_check = False
        is_deferred = needs_check and not is_link and self._defers_key_search(relative, status)
        if needs_check and not is_deferred:
            reason = secret_reason(
                entry.path,
                status,
                self._allowed_secrets,
                relative,
                is_link=is_link,
                is_in_share=lambda: path in self._options.in_share,
            )
            hold = Hold(holds.SECRET, encodable(reason)) if reason else None
            if self._holds(path, hold, is_folder=is_folder):
                return
        is_dereferenced = bool(self._dereferenced and covering_path(path, self._dereferenced))
        if is_folder:
            self.add_folder(entry.path, path, *ancestors, (status.st_dev, status.st_ino))
        elif path in self._options.unchanged and not (is_link or is_dereferenced):
            self.scan.files[path] = UNCHANGED_FILE
        else:
            self.scan.files[path] = ScannedFile.from_stat(
                status, target, is_dereferenced=is_dereferenced, needs_key_search=is_deferred
            )

    def _defers_key_search(self, relative: str, status: os.stat_result) -> bool:
        """Whether only its content can make an entry look secret, and `Hasher` is to search it."""
        return (
            self._options.defers_key_search
            and stat.S_ISREG(status.st_mode)
            and status.st_size <= SMALL_BYTES_MAX
            and not name_reason(relative)
            and not self._allowed_secrets.match(relative)
        )

    def _skip(self, path: str, issue: PathIssue) -> None:
        skipped = self.scan.ignored if issue.code == "ignored" else self.scan.issues
        skipped[encodable(path)] = PathIssue(issue.code, encodable(issue.message))

    def _dereference_problem(
        self, link: Path, status: os.stat_result, ancestors: tuple[tuple[int, int], ...]
    ) -> str:
        """Return why a symlink that leaves the share must not be dereferenced, or "" if it may be."""
        if Signature.from_stat(status).inode in self._options.received_links:
            return "a link that has come from a group, and leads out of this folder"
        if not self._options.dereference:
            self.scan.outside_links += 1
            return "a link out of the folder"
        try:
            real = link.resolve(strict=True)
        except OSError, RuntimeError:
            return "a link to nowhere"
        if own_mount_point(real):
            return f"a link into {OWN_MOUNT}"
        if description := secret_file(real):
            return f"a link to {description}"
        target_status = path_status(real)
        identity = target_status.st_dev, target_status.st_ino
        is_ancestor = identity in ancestors or self.scan.path.is_relative_to(real)
        return "a link to a folder that it is in" if is_ancestor else ""


def encodable(text: str) -> str:
    """Replace the bytes of a file name that are not UTF-8, which can be neither saved nor reported."""
    return os.fsencode(text).decode(errors="replace")


def _inner_target(link: str, relative: str) -> str | None:
    """Return a symlink's target in a form that receivers accept, or None if the link leaves the share."""
    target = os.readlink(link)  # noqa: PTH115 - a Path would drop "./"
    candidates = [target]
    if not target.startswith("/"):
        candidates.append(os.path.relpath(real_path(link), real_path(Path(link).parent)))
    for candidate in candidates:
        try:
            check_link(relative, candidate)
        except PathError:
            continue
        # Below a dereferenced link, ".." resolves differently here than it will on the receiver.
        in_share = os.path.normpath(Path(link.removesuffix(relative), relative).parent / candidate)
        if real_path(in_share) == real_path(link):
            return candidate
    return None


def _key_error(path: Path, description: str) -> TrimaranError:
    return UsageError(
        f"{str(path)!r} cannot be shared: {description}.",
        code="not-shareable",
        hint="Anyone who has it can impersonate you. Share the other files individually. Nothing was shared.",
    )


def _not_shareable_error(
    root: Path, rejected: Mapping[str, str], *, has_outside_links: bool = False
) -> TrimaranError:
    """Return one error that lists the paths that cannot be shared. `rejected` has the reason for each path."""
    hint = "Rename it, or leave it out with --exclude. Nothing was shared."
    if len(rejected) == 1:
        ((path, reason),) = rejected.items()
        message = f"{str(root.parent / path)!r} cannot be shared: {reason}."
        details = []
    else:
        message = f"{len(rejected)} names cannot be shared."
        details = [f"{str(root.parent / path)!r}: {reason}" for path, reason in rejected.items()]
        if len(details) > _DETAILS_MAX:
            details[_DETAILS_MAX:] = [f"and {len(details) - _DETAILS_MAX} more"]
        hint = "Rename them, or leave them out with --exclude. Nothing was shared."
    names = [path_in_share(path) for path in rejected if path != root.name]
    can_be_typed = all(name.isprintable() and "\N{REPLACEMENT CHARACTER}" not in name for name in names)
    if 0 < len(names) <= _EXCLUDES_PROPOSED_MAX and can_be_typed:
        hint += " To share the rest, add: " + shell_line(
            *(f"--exclude={exact_pattern(name)}" for name in names)
        )
    if has_outside_links:
        hint = f"To share what the links point to, add --dereference. Or: {hint[0].lower()}{hint[1:]}"
    return UsageError(message, code="not-shareable", hint=hint, details=tuple(details))


def unreadable_issue(error: OSError) -> PathIssue:
    if error.errno == errno.ETXTBSY:
        return LOCKED
    return PathIssue("unreadable", error.strerror or str(error))


def unreadable_error(path: Path, error: Exception) -> TrimaranError:
    reason = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
    where = (
        error.filename if isinstance(error, OSError) and isinstance(error.filename, str) else path.as_posix()
    )
    exit_code, code = Exit.USAGE, "unreadable"
    if isinstance(error, FileNotFoundError):
        exit_code, code = Exit.NOT_FOUND, "no-such-path"
    elif isinstance(error, PermissionError):
        exit_code = Exit.DENIED
    return _unreadable_error(where, reason, exit_code, code)


def _unreadable_error(path: str, reason: str, exit_code: Exit, code: str) -> TrimaranError:
    return TrimaranError(
        f"{path!r} cannot be read: {reason}.",
        exit_code=exit_code,
        code=code,
        hint="Check the path and its permissions. Nothing was shared.",
    )
