"""The scanner: lists a file or folder that the user shares, and refuses what cannot be shared. It reads no content.

A symbolic link that stays inside the folder is shared as a link. Any other is refused, because a folder from a stranger
could contain links that publish the user's private files. With `dereference`, what it points to is shared instead; but
never through a link that has come from a group. `paths.py` decides which names are allowed, `patterns.py` which files are
left out, and `secret_files.py` which look secret.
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
from peer.patterns import LEFT_BEHIND, Patterns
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

_DETAILS_MAX: Final = 50  # names listed in an error
_EXCLUDES_PROPOSED_MAX: Final = 30
_LINK_OUT: Final = "a link out of the folder"
_JOURNALS: Final = (
    "-wal",
    "-journal",
)  # SQLite keeps committed rows, or what undoes half a change, in such a file


class Seen(Struct, frozen=True, gc=False):
    """How a file or link looked. `target` is that of a link."""

    signature: Signature
    ctime_ns: int
    executable: bool = False
    target: str | None = None

    @classmethod
    def of(cls, status: os.stat_result, target: str | None = None) -> Seen:
        return cls(
            Signature.of(status),
            status.st_ctime_ns,
            not target and bool(status.st_mode & stat.S_IXUSR),
            target,
        )


class Scan(Struct):
    """What is at `path`. The paths in it are relative to the folder above, so they begin with its name, as in the index.
    `left_out` counts the files and folders that a pattern excluded."""

    path: Path
    kind: Kind
    files: dict[str, Seen] = {}  # with the links
    empty_folders: list[str] = []
    left_out: int = 0
    warnings: list[str] = []


class ScanOptions(Struct, frozen=True, kw_only=True):
    exclude: Sequence[str] = ()  # patterns, besides `LEFT_BEHIND`
    allow_secrets: Sequence[str] = ()  # patterns of paths that may be shared although they look secret
    dereference: bool = False
    received_links: Container[int] = ()  # inodes
    known: Container[str] = ()  # paths that have passed the checks of their names before


def scan(path: Path, options: ScanOptions) -> Scan:
    """List a file or folder. Raises TrimaranError with all names that cannot be shared, or that look secret."""
    path = path.expanduser().absolute()
    try:
        path = path.resolve(strict=True)  # a link that the user names is followed to any place
        if description := secret_file(path):
            raise _key_refusal(path, description)
        top = path.stat()
        if stat.S_ISREG(top.st_mode):
            journals = [path.with_name(path.name[:240] + ending) for ending in _JOURNALS]
            warnings = [
                _open_database(each.name) for each in journals if each.exists() and each.stat().st_size
            ]
            return Scan(path, "file", {path.name: Seen.of(top)}, warnings=warnings)
        if not stat.S_ISDIR(top.st_mode):
            raise _refusal(path, [(path, "neither a file nor a folder")])
        walk = _Walk(Scan(path, "folder"), options)
        walk.add_folder(str(path), "", (top.st_dev, top.st_ino))
    except (OSError, RuntimeError) as error:  # RuntimeError: a loop of links
        raise unreadable(path, error) from error
    refused = walk.refused + [(path / each.path, each.reason) for each in path_errors(walk.new_paths, ())]
    if refused:
        raise _refusal(path, refused)
    if walk.secrets:
        raise secrets_found(path, walk.secrets)
    return walk.scan


class _Walk:
    def __init__(self, found: Scan, options: ScanOptions) -> None:
        self.scan = found
        self.new_paths: list[str] = []  # relative to the shared folder, like `secrets`
        self.secrets: dict[str, str] = {}  # by path: why it looks secret
        self.refused: list[tuple[Path, str]] = []  # with the reasons
        self._options = options
        self._top = f"{found.path.name}/"
        self._excluded = Patterns([*LEFT_BEHIND, *options.exclude])
        self._allowed_secrets = Patterns(options.allow_secrets)

    def add_folder(self, folder: str, prefix: str, *above: tuple[int, int]) -> None:
        """Add what is below a folder, whose path in the share is `prefix`. `above` identifies the folders on the way."""
        with os.scandir(folder) as entries:
            listed = {entry.name: entry for entry in entries}
        if description := secret_folder(listed):
            raise _key_refusal(Path(folder), description)
        is_empty = True
        for name in sorted(listed):
            entry, relative = listed[name], prefix + name
            is_new = self._top + relative not in self._options.known
            if is_new and is_reserved_name(name):
                continue
            if is_new and self._excluded.match(relative, is_folder=entry.is_dir(follow_symlinks=False)):
                self.scan.left_out += 1
                continue
            try:
                self._add(entry, relative, above, is_new=is_new)
            except FileNotFoundError:
                continue  # deleted in this moment
            is_empty = False
            is_journal = name.endswith(_JOURNALS) and name.rpartition("-")[0] in listed
            if (
                is_journal
                and (seen := self.scan.files.get(self._top + relative))
                and seen.signature.size_bytes
            ):
                self.scan.warnings.append(_open_database(relative))
        if is_empty and prefix:
            self.scan.empty_folders.append(self._top + prefix[:-1])
            self.new_paths.append(prefix[:-1])

    def _add(
        self, entry: os.DirEntry[str], relative: str, above: tuple[tuple[int, int], ...], *, is_new: bool
    ) -> None:
        status, target = entry.stat(follow_symlinks=False), None
        if stat.S_ISLNK(status.st_mode) and (target := _inner_target(entry.path, relative)) is None:
            if reason := self._why_not_followed(Path(entry.path), status, above):
                self.refused.append((Path(entry.path), reason))
                return
            status = entry.stat()
        if stat.S_ISDIR(status.st_mode):
            self._check_secret(entry, relative, status)
            self.add_folder(entry.path, f"{relative}/", *above, (status.st_dev, status.st_ino))
        elif target is None and not stat.S_ISREG(status.st_mode):
            self.refused.append((Path(entry.path), "a special file (socket, pipe or device)"))
        else:
            self.scan.files[self._top + relative] = Seen.of(status, target)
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
        self, link: Path, status: os.stat_result, above: tuple[tuple[int, int], ...]
    ) -> str:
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
        end = real.stat()
        is_above = (end.st_dev, end.st_ino) in above or self.scan.path.is_relative_to(real)
        return "a link to a folder that it is in" if is_above else ""


def _inner_target(link: str, relative: str) -> str | None:
    """Return the target of a link that stays inside the share, in a form that receivers accept; None for any other."""
    target = os.readlink(link)  # noqa: PTH115 - a Path would drop "./"
    forms = [target]
    if not target.startswith("/"):
        forms.append(os.path.relpath(os.path.realpath(link), os.path.realpath(Path(link).parent)))
    for form in forms:
        try:
            check_link(relative, form)
        except PathError:
            continue
        # Below a link that was followed, ".." leads to another place than it will at the receiver.
        in_share = os.path.normpath(Path(link.removesuffix(relative), relative).parent / form)
        if os.path.realpath(in_share) == os.path.realpath(link):
            return form
    return None


def _open_database(journal: str) -> str:
    database = journal.rpartition("-")[0]
    return (
        f"{database} is an open database, and some of its data is in {journal}. A copy may lack that. "
        "Close the database first, or share a backup of it."
    )


def _key_refusal(path: Path, description: str) -> TrimaranError:
    return UsageError(
        f"{str(path)!r} cannot be shared: {description}.",
        code="not-shareable",
        hint="Anybody who has it can act in your name. Share the files beside it one by one. Nothing was shared.",
    )


def _refusal(root: Path, refused: Sequence[tuple[Path, str]]) -> TrimaranError:
    """Return the error that names everything in a folder that cannot be shared."""
    hint = "Rename it, or leave it out with --exclude. Nothing was shared."
    if len(refused) == 1:
        ((path, reason),) = refused
        message = f"{str(path)!r} cannot be shared: {reason}."
        details: tuple[str, ...] = ()
    else:
        message = f"{len(refused)} names cannot be shared."
        details = _shortened([f"{str(path)!r}: {reason}" for path, reason in refused])
        hint = "Rename them, or leave them out with --exclude. Nothing was shared."
    names = [str(path.relative_to(root)) for path, _ in refused if path != root]
    if 0 < len(names) <= _EXCLUDES_PROPOSED_MAX and all(name.isprintable() for name in names):
        hint += " To share the rest, add: " + shell_line(*(f"--exclude={pattern_of(name)}" for name in names))
    if any(reason == _LINK_OUT for _, reason in refused):
        hint = f"To share what the links point to, add --dereference. Or: {hint[0].lower()}{hint[1:]}"
    return UsageError(message, code="not-shareable", hint=hint, details=details)


def _shortened(lines: list[str]) -> tuple[str, ...]:
    if len(lines) <= _DETAILS_MAX:
        return tuple(lines)
    return (*lines[:_DETAILS_MAX], f"and {len(lines) - _DETAILS_MAX} more")


def unreadable(path: Path, error: Exception) -> TrimaranError:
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
        hint="Check the path and its rights. Nothing was shared.",
    )
