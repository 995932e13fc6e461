from __future__ import annotations

import hashlib
import os
import sysconfig
import tarfile
from pathlib import Path


def make_library_archive(path: Path) -> None:
    """Pack Python's standard library into a tar file, as realistic content that exists on every machine."""

    def only_sources(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
        unwanted = {"site-packages", "dist-packages", "__pycache__"}
        return None if unwanted & set(Path(entry.name).parts) else entry

    with tarfile.open(path, "w") as archive:
        archive.add(sysconfig.get_path("stdlib"), arcname="python-library", filter=only_sources)


def make_random_file(path: Path, size_bytes: int) -> None:
    path.write_bytes(os.urandom(size_bytes))


def sha256_digest(path: Path) -> str:
    """Return the SHA-256 of a file or, for a folder, a digest of its sorted relative paths and file hashes."""
    if not path.is_dir():
        with path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()
    digest = hashlib.sha256()
    for entry in sorted(path.rglob("*")):
        digest.update(entry.relative_to(path).as_posix().encode("utf-8", "surrogateescape") + b"\0")
        if entry.is_file():
            digest.update(sha256_digest(entry).encode())
    return digest.hexdigest()
