"""Walks a file or folder that is about to be shared, and rejects what cannot be shared. It hashes nothing.

A symlink that stays inside the folder is shared as a link. Any other symlink is rejected, because a folder
from an untrusted source could use links to publish the user's private files. With `dereference`, the link's
target is shared instead, unless the link was downloaded from a group.

The scanner also applies the ignore patterns, validates names, and rejects files that look like secrets.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Container, Sequence
from pathlib import Path
from typing import Final

from msgspec import Struct

from peer.manifest import Kind
from peer.paths import PathError, check_link, is_reserved_name, path_errors
from peer.patterns import DEFAULT_IGNORES, Patterns
from peer.storage.index import Signature
from peer.storage.secret_files import (
    KEY_SUFFIXES,
    secret_file,
    secret_folder,
    secrets_found,
    why_secret,
    why_target_secret,
)
from trimaran.errors import Exit, TrimaranError, UsageError
from trimaran.hints import shell_line
from trimaran.values import pattern_of

_DETAILS_MAX: Final = 50  # The maximum number of paths listed in an error.
_EXCLUDES_PROPOSED_MAX: Final = 30
_LINK_OUT: Final = "a link out of the folder"
# SQLite keeps committed rows or rollback data in files with these suffixes.
_JOURNAL_SUFFIXES: Final = ("-wal", "-journal")


class ScannedFile(Struct, frozen=True, gc=False):
    """The metadata of a file or symlink at scan time. `target` is set for a symlink."""

    signature: Signature
    ctime_ns: int
    executable: bool = False
    target: str | None = None

    @classmethod
    def of(cls, status: os.stat_result, target: str | None = None) -> ScannedFile:
        return cls(
            Signature.of(status),
            status.st_ctime_ns,
            not target and bool(status.st_mode & stat.S_IXUSR),
            target,
        )


class Scan(Struct):
    """The result of scanning `path`. As in the index, its paths start with the name of `path`.

    `left_out` counts the files and folders that a pattern excluded.
    """

    path: Path
    kind: Kind
    files: dict[str, ScannedFile] = {}  # Includes symlinks.
    empty_folders: list[str] = []
    left_out: int = 0
    warnings: list[str] = []


class ScanOptions(Struct, frozen=True, kw_only=True):
    exclude: Sequence[str] = ()  # Patterns to ignore, in addition to the defaults.
    allow_secrets: Sequence[str] = ()  # Patterns of paths to share even if they look like secrets.
    dereference: bool = False
    received_links: Container[int] = ()  # The inodes of symlinks that were downloaded from a group.
    known: Container[str] = ()  # Paths whose names passed the checks in an earlier scan.


def scan(path: Path, options: ScanOptions) -> Scan:
    """Scan a file or folder. Raises TrimaranError, listing the paths that cannot be shared or look like
    secrets.
    """
    path = path.expanduser().absolute()
    try:
        path = path.resolve(strict=True)  # A symlink that the user names explicitly may point anywhere.
        if description := secret_file(path):
            raise _key_error(path, description)
        top = path.stat()
        if stat.S_ISREG(top.st_mode):
            journals = [path.with_name(path.name[:240] + suffix) for suffix in _JOURNAL_SUFFIXES]
            warnings = [
                _open_database_warning(journal.name)
                for journal in journals
                if journal.exists() and journal.stat().st_size
            ]
            return Scan(path, "file", {path.name: ScannedFile.of(top)}, warnings=warnings)
        if not stat.S_ISDIR(top.st_mode):
            raise _not_shareable_error(path, [(path, "neither a file nor a folder")])
        walk = _Walk(Scan(path, "folder"), options)
        walk.add_folder(str(path), "", (top.st_dev, top.st_ino))
    except (OSError, RuntimeError) as error:  # `resolve` raises RuntimeError for a symlink loop.
        raise unreadable(path, error) from error
    invalid = [(path / error.path, error.reason) for error in path_errors(walk.new_paths, ())]
    rejected = walk.rejected + invalid
    if rejected:
        raise _not_shareable_error(path, rejected)
    if walk.secrets:
        raise secrets_found(path, walk.secrets)
    return walk.scan


class _Walk:
    """The state of one recursive directory walk."""

    def __init__(self, found: Scan, options: ScanOptions) -> None:
        self.scan = found
        self.new_paths: list[str] = []  # Relative to the shared folder, like the keys of `secrets`.
        self.secrets: dict[str, str] = {}  # Why each path looks like a secret.
        self.rejected: list[tuple[Path, str]] = []  # Pairs of path and reason.
        self._options = options
        self._top = f"{found.path.name}/"
        self._excluded = Patterns([*DEFAULT_IGNORES, *options.exclude])
        self._allowed_secrets = Patterns(options.allow_secrets)

    def add_folder(self, folder: str, prefix: str, *ancestors: tuple[int, int]) -> None:
        """Scan a folder whose path in the share is `prefix`. `ancestors` holds (device, inode) pairs, to
        detect loops.
        """
        with os.scandir(folder) as entries:
            by_name = {entry.name: entry for entry in entries}
        if description := secret_folder(by_name):
            raise _key_error(Path(folder), description)
        is_empty = True
        for name in sorted(by_name):
            entry, relative = by_name[name], prefix + name
            is_new = self._top + relative not in self._options.known
            if is_new and is_reserved_name(name):
                continue
            if is_new and self._excluded.match(relative, is_folder=entry.is_dir(follow_symlinks=False)):
                self.scan.left_out += 1
                continue
            try:
                self._add(entry, relative, ancestors, is_new=is_new)
            except FileNotFoundError:
                continue  # The entry was deleted during the scan.
            is_empty = False
            is_journal = name.endswith(_JOURNAL_SUFFIXES) and name.rpartition("-")[0] in by_name
            seen = self.scan.files.get(self._top + relative) if is_journal else None
            if seen and seen.signature.size_bytes:
                self.scan.warnings.append(_open_database_warning(relative))
        if is_empty and prefix:
            self.scan.empty_folders.append(self._top + prefix[:-1])
            self.new_paths.append(prefix[:-1])

    def _add(
        self, entry: os.DirEntry[str], relative: str, ancestors: tuple[tuple[int, int], ...], *, is_new: bool
    ) -> None:
        status = entry.stat(follow_symlinks=False)
        is_link = stat.S_ISLNK(status.st_mode)
        target = _inner_target(entry.path, relative) if is_link else None
        if is_link and target is None:
            if reason := self._why_not_followed(Path(entry.path), status, ancestors):
                self.rejected.append((Path(entry.path), reason))
                return
            status = entry.stat()
        if stat.S_ISDIR(status.st_mode):
            self._check_secret(entry, relative, status)
            self.add_folder(entry.path, f"{relative}/", *ancestors, (status.st_dev, status.st_ino))
        elif target is None and not stat.S_ISREG(status.st_mode):
            self.rejected.append((Path(entry.path), "a special file (socket, pipe or device)"))
        else:
            self.scan.files[self._top + relative] = ScannedFile.of(status, target)
            if is_new:
                self.new_paths.append(relative)
            # A certificate file that was shared before may have gained its private key since.
            if target is None and (is_new or relative.endswith(KEY_SUFFIXES)):
                self._check_secret(entry, relative, status)

    def _check_secret(self, entry: os.DirEntry[str], relative: str, status: os.stat_result) -> None:
        if self._allowed_secrets.match(relative, is_folder=stat.S_ISDIR(status.st_mode)):
            return
        reason = why_secret(Path(entry.path), status)
        if not reason and entry.is_symlink():
            reason = why_target_secret(Path(entry.path), status)
        if reason:
            self.secrets[relative] = reason

    def _why_not_followed(
        self, link: Path, status: os.stat_result, ancestors: tuple[tuple[int, int], ...]
    ) -> str:
        """Return why a symlink that leaves the share must not be dereferenced, or "" if it may be."""
        if Signature.of(status).inode in self._options.received_links:
            return "a link that has come from a group, and leads out of this folder"
        if not self._options.dereference:
            return _LINK_OUT
        try:
            real = link.resolve(strict=True)
        except (OSError, RuntimeError):
            return "a link to nowhere"
        if description := secret_file(real):
            return f"a link to {description}"
        target_status = real.stat()
        is_ancestor = (
            target_status.st_dev,
            target_status.st_ino,
        ) in ancestors or self.scan.path.is_relative_to(real)
        return "a link to a folder that it is in" if is_ancestor else ""


def _inner_target(link: str, relative: str) -> str | None:
    """Return a symlink's target in a form that receivers accept, or None if the link leaves the share."""
    target = os.readlink(link)  # noqa: PTH115 - a Path would drop "./"
    candidates = [target]
    if not target.startswith("/"):
        candidates.append(os.path.relpath(os.path.realpath(link), os.path.realpath(Path(link).parent)))
    for candidate in candidates:
        try:
            check_link(relative, candidate)
        except PathError:
            continue
        # Below a dereferenced link, ".." resolves differently here than it will on the receiver.
        in_share = os.path.normpath(Path(link.removesuffix(relative), relative).parent / candidate)
        if os.path.realpath(in_share) == os.path.realpath(link):
            return candidate
    return None


def _open_database_warning(journal: str) -> str:
    database = journal.rpartition("-")[0]
    return (
        f"{database} is an open database, and some of its data is in {journal}. A copy may lack that. "
        "Close the database first, or share a backup of it."
    )


def _key_error(path: Path, description: str) -> TrimaranError:
    return UsageError(
        f"{str(path)!r} cannot be shared: {description}.",
        code="not-shareable",
        hint="Anyone who has it can impersonate you. Share the other files individually. Nothing was shared.",
    )


def _not_shareable_error(root: Path, rejected: Sequence[tuple[Path, str]]) -> TrimaranError:
    """Return one error that lists the paths that cannot be shared."""
    hint = "Rename it, or leave it out with --exclude. Nothing was shared."
    if len(rejected) == 1:
        ((path, reason),) = rejected
        message = f"{str(path)!r} cannot be shared: {reason}."
        details: tuple[str, ...] = ()
    else:
        message = f"{len(rejected)} names cannot be shared."
        details = _truncated([f"{str(path)!r}: {reason}" for path, reason in rejected])
        hint = "Rename them, or leave them out with --exclude. Nothing was shared."
    names = [str(path.relative_to(root)) for path, _ in rejected if path != root]
    if 0 < len(names) <= _EXCLUDES_PROPOSED_MAX and all(name.isprintable() for name in names):
        hint += " To share the rest, add: " + shell_line(*(f"--exclude={pattern_of(name)}" for name in names))
    if any(reason == _LINK_OUT for _, reason in rejected):
        hint = f"To share what the links point to, add --dereference. Or: {hint[0].lower()}{hint[1:]}"
    return UsageError(message, code="not-shareable", hint=hint, details=details)


def _truncated(lines: list[str]) -> tuple[str, ...]:
    if len(lines) <= _DETAILS_MAX:
        return tuple(lines)
    return (*lines[:_DETAILS_MAX], f"and {len(lines) - _DETAILS_MAX} more")


def unreadable(path: Path, error: Exception) -> TrimaranError:
    """Return the user-facing error for a path that could not be read."""
    reason = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
    where = error.filename if isinstance(error, OSError) and isinstance(error.filename, str) else str(path)
    exit_code, code = Exit.USAGE, "unreadable"
    if isinstance(error, FileNotFoundError):
        exit_code, code = Exit.NOT_FOUND, "no-such-path"
    elif isinstance(error, PermissionError):
        exit_code = Exit.DENIED
    return TrimaranError(
        f"{where!r} cannot be read: {reason}.",
        exit_code=exit_code,
        code=code,
        hint="Check the path and its permissions. Nothing was shared.",
    )
