"""Files for the demo, and their checksums. `story.py` and `revocation.py` make them."""

from __future__ import annotations

import hashlib
import os
import sysconfig
import tarfile
from pathlib import Path


def make_library_archive(path: Path) -> None:
    """Pack Python's standard library into one file: real content that every machine has."""

    def only_sources(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
        unwanted = {"site-packages", "dist-packages", "__pycache__"}
        return None if unwanted & set(Path(entry.name).parts) else entry

    with tarfile.open(path, "w") as archive:
        archive.add(sysconfig.get_path("stdlib"), arcname="python-library", filter=only_sources)


def make_random_file(path: Path, size_bytes: int) -> None:
    """`size_bytes` is a multiple of one MiB."""
    with path.open("wb") as file:
        for _ in range(size_bytes >> 20):
            file.write(os.urandom(1 << 20))


def sha256_of(path: Path) -> str:
    """The SHA-256 of a file. For a folder: of all relative paths in it and the SHA-256 of each file, in order."""
    if not path.is_dir():
        with path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()
    digest = hashlib.sha256()
    for each in sorted(path.rglob("*")):
        digest.update(each.relative_to(path).as_posix().encode("utf-8", "surrogateescape") + b"\0")
        if each.is_file():
            digest.update(sha256_of(each).encode())
    return digest.hexdigest()
