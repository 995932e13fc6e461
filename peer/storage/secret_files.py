"""Secret files: recognizes the keys of this program, which are never shared, and other files that look secret.

A folder with keys of this program is recognized by the names of its files. The user may share other files of such a
folder. Other secrets are recognized by name, mode or content; the user must confirm that they are to be shared.
`scanner.py` calls this module before it hashes anything.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from pathlib import Path
from typing import Final

from msgspec import Struct

from peer.patterns import SECRETS, Patterns


class _SecretFolder(Struct, frozen=True):
    description: str
    marker_files: frozenset[str]  # every such folder has all of them
    secrets: frozenset[str]


_SECRET_FOLDERS: Final = (
    _SecretFolder(
        "the home of a peer, with its key and session",
        frozenset({"peer.key", "state.db"}),
        frozenset(
            {"peer.key", "session.json", "account.json", "links", "manifests", "maps"}
            | {"state.db", "state.db-wal", "state.db-shm", "next-identity"}
        ),
    ),
    _SecretFolder(
        "the data folder of a tracker, with its keys",
        frozenset({"node.toml", "cluster.json"}),
        frozenset({"ca", "tls", "operator", "signing", "invites", "raft"}),
    ),
    _SecretFolder(
        "an operator's key",
        frozenset({"operator.pem", "operator.key"}),
        frozenset({"operator.key"}),
    ),
)


def secret_folder(names: Collection[str]) -> str:
    """Describe a folder that contains these names, if it contains keys; else ""."""
    return next(
        (each.description for each in _SECRET_FOLDERS if all(map(names.__contains__, each.marker_files))), ""
    )


def secret_file(path: Path) -> str:
    """Describe a file or folder that is one of the secrets of a folder above it; "" for any other."""
    for folder in path.parents:
        name = path.relative_to(folder).parts[0]
        for each in _SECRET_FOLDERS:
            if name in each.secrets and all((folder / marker).exists() for marker in each.marker_files):
                return f"part of {each.description}"
    return ""


_KEY_SUFFIXES: Final = (".pem", ".key")  # also those of certificates and presentations
_KEY_BYTES_MAX: Final = 64 << 10
_secrets = Patterns(SECRETS)


def looks_secret(relative: str, path: Path, *, is_folder: bool = False) -> bool:
    """Whether a file or folder has the name of a secret, or contains a private key. `relative` is its path in the
    share."""
    name = relative.rpartition("/")[2]
    if _secrets.match(name, is_folder=is_folder):
        return True
    if is_folder or not name.endswith(_KEY_SUFFIXES):
        return False
    with path.open("rb") as file:
        return b"PRIVATE KEY-----" in file.read(_KEY_BYTES_MAX)


def is_private(file: os.stat_result, folder: Path) -> bool:
    """Whether only the owner may read a file, although others may list its folder."""
    return not file.st_mode & 0o077 and bool(folder.stat().st_mode & 0o044)
