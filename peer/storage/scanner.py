"""The scanner: makes the manifest of a file or folder that the user shares. `sharing/publisher.py` calls it.

`scan` lists the files, and refuses what cannot be shared. Then `Hasher` reads them once, on all cores.

A link in a shared folder is shared as the file that it points at. That file must be inside the folder, or all users of
this machine must be allowed to read it. Otherwise a folder from a stranger could contain links that publish the user's
private files. Links to folders, broken links and special files are refused. `paths.py` decides which names are allowed,
`patterns.py` which files are left out, and `secret_files.py` which look secret.
"""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import os
import stat
from collections.abc import Sequence
from concurrent.futures import Executor
from pathlib import Path
from typing import Final

import blake3
from msgspec import Struct

from peer.manifest import (
    DIGEST_BYTES,
    Algorithm,
    FileEntry,
    Kind,
    Layout,
    Manifest,
    ManifestError,
    StatSignature,
)
from peer.paths import is_unfinished, path_errors
from peer.patterns import LEFT_BEHIND, Patterns
from peer.storage.secret_files import is_private, looks_secret, secret_file, secret_folder
from trimaran.errors import ConflictError, Exit, TrimaranError, UsageError
from trimaran.hints import shell_line
from trimaran.values import pattern_of

_READ_BYTES: Final = 1 << 20
_DETAILS_MAX: Final = 50  # names listed in an error
_EXCLUDES_PROPOSED_MAX: Final = 30


class Scan(Struct, frozen=True):
    """The files found at `path`. `signatures` has them in the order of the layout. `left_out` counts the files and
    folders that a pattern excluded."""

    path: Path
    layout: Layout
    signatures: list[StatSignature]
    left_out: int = 0


class ChangedWhileReadError(ConflictError):
    """The source changed while it was hashed."""

    def __init__(self, path: Path) -> None:
        super().__init__(
            f"{path} changed while it was being read; nothing was shared.",
            code="source-changed",
            hint="Share it again when nothing writes to it.",
        )


def scan(
    path: Path, algorithm: Algorithm, exclude: Sequence[str] = (), *, takes_secrets: bool = False
) -> Scan:
    """List a file or folder, without the files that match the patterns `exclude` or `LEFT_BEHIND`. Blocks.

    Raises TrimaranError with all names that cannot be shared; and for files that look secret, unless `takes_secrets`.
    """
    path = path.expanduser().absolute()
    try:
        path = path.resolve(strict=True)  # a link that the user names is followed to any place
        if description := secret_file(path):
            raise _key_refusal(path, description)
        top = path.stat()
        if stat.S_ISREG(top.st_mode):
            found = _Found(
                Patterns(()), files=[(FileEntry("", top.st_size, is_executable(top)), StatSignature.of(top))]
            )
        elif stat.S_ISDIR(top.st_mode):
            found = _Found(Patterns([*LEFT_BEHIND, *exclude]))
            _walk(path, path, "", found)
        else:
            raise _refusal(path, [(path, "neither a file nor a folder")])
    except (OSError, RuntimeError) as error:  # RuntimeError: a loop of links
        raise _unreadable(path, error) from error
    kind: Kind = "file" if stat.S_ISREG(top.st_mode) else "folder"
    entries = [entry for entry, _ in found.files]
    try:
        layout = Layout.of(kind, algorithm, entries, found.empty_folders)
    except ManifestError as error:
        names = list(path_errors((entry.path for entry in entries), found.empty_folders))
        found.refused += [(path / each.path, each.reason) for each in names]
        if not names:
            found.refused.append((path / error.path if error.path else path, error.reason))
    if found.refused:
        raise _refusal(path, found.refused)
    if found.secrets and not takes_secrets:
        raise _secrets_found(path, found.secrets)
    signature_by_path = {entry.path: signature for entry, signature in found.files}
    signatures = [signature_by_path[entry.path] for entry in layout.files]
    return Scan(path, layout, signatures, found.left_out)


class _Found(Struct):
    """What `_walk` has found in a folder."""

    excluded: Patterns
    files: list[tuple[FileEntry, StatSignature]] = []
    empty_folders: list[str] = []
    refused: list[tuple[Path, str]] = []  # with the reasons
    secrets: list[str] = []
    left_out: int = 0


def _walk(root: Path, folder: Path, prefix: str, found: _Found) -> None:
    """Add the files and empty folders below `folder`, whose path in the share is `prefix`."""
    is_empty = True
    with os.scandir(folder) as entries:
        listed = sorted(entries, key=lambda each: each.name)
    if description := secret_folder({entry.name for entry in listed}):
        raise _key_refusal(folder, description)
    for entry in listed:
        if is_unfinished(entry.name):
            continue  # an unfinished download, which may belong to another group
        relative = prefix + entry.name
        is_folder = entry.is_dir(follow_symlinks=False)
        if found.excluded.match(relative, is_folder=is_folder):
            found.left_out += 1
            continue
        is_empty = False
        if is_folder:
            if looks_secret(relative, Path(entry.path), is_folder=True):
                found.secrets.append(f"{relative}/")
            _walk(root, Path(entry.path), relative + "/", found)
            continue
        try:
            status = (
                _follow(root, Path(entry.path)) if entry.is_symlink() else entry.stat(follow_symlinks=False)
            )
            if not stat.S_ISREG(status.st_mode):
                raise _NotShareableError("a special file (socket, pipe or device)")
        except _NotShareableError as error:
            found.refused.append((Path(entry.path), str(error)))
            continue
        if looks_secret(relative, Path(entry.path)) or is_private(status, folder):
            found.secrets.append(relative)
        found.files.append(
            (FileEntry(relative, status.st_size, is_executable(status)), StatSignature.of(status))
        )
    if is_empty and prefix:
        found.empty_folders.append(prefix[:-1])


class _NotShareableError(Exception):
    """A file cannot be shared. The message is the reason."""


def _follow(root: Path, link: Path) -> os.stat_result:
    """Return the status of the file that a link in `root` points at. Raises _NotShareableError."""
    try:
        target = link.resolve(strict=True)
        status = target.stat()
    except (OSError, RuntimeError) as error:
        raise _NotShareableError("a link to nowhere") from error
    if not stat.S_ISREG(status.st_mode):
        raise _NotShareableError("a link to something that is not a file")
    if not target.is_relative_to(root) and not _is_public(target, status):
        raise _NotShareableError("a link out of the folder, to a file that not everybody here may read")
    return status


def _is_public(target: Path, status: os.stat_result) -> bool:
    return bool(status.st_mode & stat.S_IROTH) and all(
        folder.stat().st_mode & stat.S_IXOTH for folder in target.parents
    )


def is_executable(status: os.stat_result) -> bool:
    """Whether the owner may execute a file."""
    return bool(status.st_mode & stat.S_IXUSR)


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
    return UsageError(message, code="not-shareable", hint=hint, details=details)


def _secrets_found(path: Path, secrets: Sequence[str]) -> TrimaranError:
    what = "a file that looks" if len(secrets) == 1 else f"{len(secrets)} files or folders that look"
    return UsageError(
        f"{str(path)!r} has {what} secret. Nothing was shared.",
        code="secrets",
        hint="Leave them out with --exclude, or share them, too, with --all.",
        details=_shortened([repr(each) for each in secrets]),
    )


def _shortened(lines: list[str]) -> tuple[str, ...]:
    if len(lines) <= _DETAILS_MAX:
        return tuple(lines)
    return (*lines[:_DETAILS_MAX], f"and {len(lines) - _DETAILS_MAX} more")


def _unreadable(path: Path, error: Exception) -> TrimaranError:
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


class Hasher:
    """Hashes the files of one scan. `done_bytes` is the progress; any thread may read it."""

    def __init__(self, scan: Scan, workers: int) -> None:
        self._scan = scan
        self._workers = max(1, min(workers, scan.layout.pieces))
        self._done_bytes = [0] * self._workers
        self._next_piece = itertools.count()
        self._is_stopped = False
        self._hashes = bytearray(scan.layout.pieces * DIGEST_BYTES)

    @property
    def done_bytes(self) -> int:
        return sum(self._done_bytes)

    async def run(self, executor: Executor) -> Manifest:
        """Hash all pieces in threads of `executor`, and return the manifest. Raises TrimaranError. If the caller is
        cancelled, the threads stop soon."""
        loop = asyncio.get_running_loop()
        jobs = [loop.run_in_executor(executor, self._hash_pieces, worker) for worker in range(self._workers)]
        try:
            await asyncio.gather(*jobs)
        except OSError as error:
            raise _unreadable(self._scan.path, error) from error
        finally:
            self._is_stopped = True
            await asyncio.gather(*jobs, return_exceptions=True)
        return self._scan.layout.with_hashes(bytes(self._hashes))

    def _hash_pieces(self, worker: int) -> None:
        """Take the next piece and hash it, until no piece is left. Check that each file is unchanged, before its first
        byte is read and after its last. All workers run this method at once."""
        layout, signatures = self._scan.layout, self._scan.signatures
        buffer = memoryview(bytearray(min(_READ_BYTES, layout.piece_bytes)))
        descriptor, open_file = -1, -1
        try:
            for index in self._next_piece:
                if index >= layout.pieces or self._is_stopped:
                    return
                digest = hashlib.sha256() if layout.algorithm == "sha256" else blake3.blake3()
                for file_index, offset, length in layout.spans(index):
                    if open_file != file_index:
                        if descriptor >= 0:
                            os.close(descriptor)
                        open_file, path = file_index, self._path(file_index)
                        descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
                        _check_unchanged(descriptor, signatures[file_index], path)
                    end = offset + length
                    while offset < end:
                        if self._is_stopped:
                            return
                        count = os.preadv(descriptor, [buffer[: end - offset]], offset)
                        if count == 0:
                            raise ChangedWhileReadError(self._path(file_index))
                        digest.update(buffer[:count])
                        offset += count
                        self._done_bytes[worker] += count
                    if end == layout.files[file_index].size_bytes:
                        _check_unchanged(descriptor, signatures[file_index], self._path(file_index))
                at = index * DIGEST_BYTES
                self._hashes[at : at + DIGEST_BYTES] = digest.digest()
        except BaseException:
            self._is_stopped = True
            raise
        finally:
            if descriptor >= 0:
                os.close(descriptor)

    def _path(self, file_index: int) -> Path:
        relative = self._scan.layout.files[file_index].path
        return self._scan.path / relative if relative else self._scan.path


def _check_unchanged(descriptor: int, signature: StatSignature, path: Path) -> None:
    if StatSignature.of(os.fstat(descriptor)) != signature:
        raise ChangedWhileReadError(path)
