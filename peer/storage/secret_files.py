"""Secret detection for the scanner and the hasher.

Trimaran's own keys can never be shared. A folder that holds them is recognized by marker files, and its other
files can be shared individually. Other secrets are recognized by name or content, and the user must allow
them explicitly.

`_SECRET_FOLDERS` repeats the file names of a home, a tracker's data folder and an operator's folder, and must follow
changes to those layouts.
"""

from __future__ import annotations

import codecs
import os
import re
import stat
from collections.abc import Callable, Collection, Mapping
from itertools import islice
from pathlib import Path
from typing import Final

from msgspec import Struct

from peer.paths import canonical_name, canonical_path, fold_case, with_ancestors
from peer.patterns import LIKELY_SECRETS, SECRETS, Patterns
from peer.storage.unsafe_paths import HOME_MARKERS, TRACKER_MARKERS, has_entries
from trimaran.errors import TrimaranError, UsageError
from trimaran.formatting import format_count
from trimaran.hints import shell_line
from trimaran.system.files import open_regular_file
from trimaran.values import exact_pattern


class _SecretFolder(Struct, frozen=True):
    description: str
    marker_files: Collection[str]  # A folder is of this kind if it contains all of these files.
    secrets: re.Pattern[str]  # Matches the `canonical_name` of the entries that must never be shared.


_SECRET_FOLDERS: Final = (
    _SecretFolder(
        "Trimaran's own data, with its keys",
        HOME_MARKERS,
        re.compile(
            r"peer\.key|(next-)?login\.pem|links|linked|manifests|history|restored"
            r"|state\.db(-wal|-shm)?|next-identity|joining-(?s:.*)|tracker-offer|control\.sock"
        ),
    ),
    _SecretFolder(
        "the data folder of a tracker, with its keys",
        TRACKER_MARKERS,
        re.compile("ca|tls|operator|signing|raft"),
    ),
    _SecretFolder("an operator's key", ("operator.pem", "operator.key"), re.compile(r"operator\.key")),
)


def secret_folder(names: Collection[str]) -> str:
    """Return a description of the folder with these entries if it holds Trimaran's keys, or "" otherwise."""
    for kind in _SECRET_FOLDERS:
        if all(marker in names for marker in kind.marker_files):
            return kind.description
    return ""


def secret_folder_markers(folder: Path) -> set[str]:
    """Return the names of the files that make a folder look as if it held Trimaran's keys. Blocks."""
    kinds = (kind for kind in _SECRET_FOLDERS if has_entries(folder, kind.marker_files))
    return {name for kind in kinds for name in kind.marker_files}


def secret_file(path: Path) -> str:
    """Return a description of a resolved path if it is, or is inside, one of Trimaran's secrets, or "" otherwise."""
    for entry in with_ancestors([path.as_posix()]):
        folder, _, name = entry.rpartition("/")
        # Resolving a path does not normalize its spelling on a case-insensitive disk.
        name = canonical_name(name)
        for kind in _SECRET_FOLDERS:
            if kind.secrets.fullmatch(name) and has_entries(folder, kind.marker_files):
                return f"part of {kind.description}"
    return ""


# A password database is always encrypted, so a member gains nothing by planting one for the user to overwrite.
# Unlike with other secrets, edits to one that the group already has therefore need no consent.
ENCRYPTED_SUFFIX: Final = ".kdbx"
# Certificates and Keynote files use these too, so the content decides.
_KEY_SUFFIXES: Final = (".pem", ".key")
# The header of a PEM, OpenSSH or OpenPGP key, followed by a line of its base64 body (RFC 7468). Quotes, escapes and
# other headers may come in between, as in source code and JSON. Code that only mentions the header does not match.
_PRIVATE_KEY: Final = re.compile(rb"PRIVATE KEY( BLOCK)?-----.{0,300}?[A-Za-z0-9+/]{48}", re.DOTALL)
_SNIFFED_BYTES: Final = 8000  # As in Git, a file is binary if it has a NUL among this many bytes.
_SEARCHED_BYTES_MAX: Final = 1 << 20
_UTF16_MARKS: Final = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
CONTAINS_KEY: Final = "it contains a private key"
_DETAILS_MAX: Final = 1_000
_PROPOSED_MAX: Final = 50
_secrets = Patterns(SECRETS)
_likely_secrets = Patterns((*LIKELY_SECRETS, *SECRETS))


def has_key_suffix(path: str) -> bool:
    """Whether a path ends like the name of a key file, in any letter case."""
    return fold_case(path).endswith(_KEY_SUFFIXES)


def contains_private_key(start: bytes) -> bool:
    """Whether a file has a private key, given its first bytes. In a binary file, only the beginning is searched."""
    if start.startswith(_UTF16_MARKS):
        start = start.replace(b"\0", b"")  # A key is ASCII, whose other byte in UTF-16 is zero.
    return (
        _PRIVATE_KEY.search(start, 0, _SEARCHED_BYTES_MAX if _is_text(start) else _SNIFFED_BYTES) is not None
    )


def _is_text(start: bytes) -> bool:
    return start.find(b"\0", 0, _SNIFFED_BYTES) < 0 or start.startswith(_UTF16_MARKS)


def name_reason(relative: str, *, is_folder: bool = False, is_in_share: Callable[[], bool] = bool) -> str:
    """Return why a path inside a share looks secret whatever its content, or ""."""
    spellings = {relative.lower(), canonical_path(relative)}
    if not any(_likely_secrets.match(spelling, is_folder=is_folder) for spelling in spellings):
        return ""
    if not _secrets.match(relative, is_folder=is_folder) and is_in_share():
        return ""
    return f"{'folders' if is_folder else 'files'} with this name often contain credentials"


def secret_reason(
    path: Path | str,
    status: os.stat_result,
    allowed: Patterns,
    relative: str = "",
    *,
    is_link: bool = False,
    is_in_share: Callable[[], bool] = bool,
) -> str:
    """Return why a file or folder looks secret, or "" if it does not or `allowed` matches it. Raises OSError.

    With `relative`, the path inside the share, an entry of a directory such as `.ssh` looks secret too.
    `is_link` means that `path` is a symbolic link whose target is shared. `status` is then that of the target.
    """
    relative = relative or Path(path).name
    if allowed.match(relative, is_folder=stat.S_ISDIR(status.st_mode)):
        return ""
    reason = _own_reason(path, status, relative, is_in_share)
    return _target_reason(Path(path), status) if is_link and not reason else reason


def _own_reason(
    path: Path | str, status: os.stat_result, relative: str, is_in_share: Callable[[], bool] = bool
) -> str:
    """Return why the name or the content of an entry looks secret, or ""."""
    is_folder = stat.S_ISDIR(status.st_mode)
    if (reason := name_reason(relative, is_folder=is_folder, is_in_share=is_in_share)) or is_folder:
        return reason
    with open_regular_file(str(path)) as file:
        start = os.read(file, _SNIFFED_BYTES)
        if len(start) == _SNIFFED_BYTES and _is_text(start):
            start += os.read(file, _SEARCHED_BYTES_MAX - _SNIFFED_BYTES)
    return CONTAINS_KEY if contains_private_key(start) else ""


def _target_reason(link: Path, status: os.stat_result) -> str:
    """Return why the target of a symbolic link looks secret, or "". `status` is that of the target. Raises OSError."""
    target = link.resolve()
    if reason := _own_reason(target, status, target.name):
        return f"it links to {target}, and {reason}"
    for folder in target.parents:
        if not link.is_relative_to(folder) and _secrets.match(folder.name, is_folder=True):
            return f"it links into {folder}, and folders with this name often contain credentials"
    return ""


def secrets_found(path: Path, reasons: Mapping[str, str], *, has_git_ignored: bool = False) -> TrimaranError:
    """Return the error for files that look secret. `reasons` is by path in the share.

    Each detail is `PATTERN: REASON`, and front ends pass the pattern back. A pattern escapes spaces, so it contains no ": ".
    """
    listed = {exact_pattern(name): reason for name, reason in islice(reasons.items(), _DETAILS_MAX)}
    options = shell_line(*(f"--allow-secret={pattern}" for pattern in islice(listed, _PROPOSED_MAX)))
    hint = f"Leave them out with --exclude, or share them by adding: {options}"
    if has_git_ignored:
        hint = (
            "To leave out what Git ignores, add --git skip-ignored. To share it, add --git share-ignored. "
            "For single paths, use --exclude and --allow-secret."
        )
    more = f" The first {len(listed)} are listed." if len(listed) < len(reasons) else ""
    return UsageError(
        f"{str(path)!r} was not shared, because {format_count(len(reasons), 'path')} may be secret.{more}",
        code="secrets",
        hint=hint,
        details=tuple(f"{pattern}: {reason}" for pattern, reason in listed.items()),
    )
