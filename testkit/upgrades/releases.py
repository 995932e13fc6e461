"""Installs released commits, this checkout, and patched copies of this checkout, each in its own environment."""

from __future__ import annotations

import io
import shutil
import subprocess
import tarfile
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from testkit.processes import ROOT
from testkit.wheel import install_wheel
from trimaran.releases import is_outdated

# The commit of each release whose stored data this checkout must open.
RELEASED_COMMITS: Final = {"1.0.0": "a688ca82", "1.1.0": "21c97ca4", "1.2.0": "e7bbba55"}
# Those that may still connect, and those that are refused.
SUPPORTED_RELEASES: Final = [release for release in RELEASED_COMMITS if not is_outdated(release)]
OUTDATED_RELEASES: Final = [release for release in RELEASED_COMMITS if is_outdated(release)]
_PACKAGES: Final = ("cluster", "peer", "state_machine", "trimaran", "trimaran_cli")
_PROJECT_FILES: Final = ("pyproject.toml", "README.md", "LICENSE")


@dataclass(frozen=True)
class Installation:
    """An installed wheel. It uses the dependencies of the test environment."""

    python: Path

    @property
    def command(self) -> str:
        return str(self.python.with_name("trimaran"))

    @property
    def version(self) -> str:
        return subprocess.check_output([self.command, "--version"], text=True).split()[-1]


class Patch(NamedTuple):
    """Replaces a text that occurs exactly once in a file of the source."""

    path: str
    old: str
    new: str


def read_released(release: str, *paths: str) -> bytes:
    """Return a tar archive of some paths of a release. Raises `RuntimeError` if this clone lacks the commit."""
    commit = RELEASED_COMMITS[release]
    archived = subprocess.run(["git", "archive", commit, *paths], cwd=ROOT, capture_output=True, check=False)
    if archived.returncode:
        raise RuntimeError(
            f"The upgrade tests need commit {commit}, which is release {release}. In a shallow clone, first run "
            f"`git fetch --unshallow`. Git says: {archived.stderr.decode().strip()}"
        )
    return archived.stdout


def released_files(release: str, *paths: str) -> dict[str, bytes]:
    """Return the content of each file at or below some paths of a release."""
    with tarfile.open(fileobj=io.BytesIO(read_released(release, *paths))) as archive:
        return {entry.name: file.read() for entry in archive if (file := archive.extractfile(entry))}


def install_release(release: str, folder: Path) -> Installation:
    """Install a release from the repository's history, below an empty folder."""
    source = folder / "source"
    source.mkdir()
    archive = read_released(release, *_PACKAGES, *_PROJECT_FILES)
    subprocess.run(["tar", "-x", "-C", source], input=archive, check=True)
    return Installation(install_wheel(folder, source))


def install_checkout(folder: Path, patches: Iterable[Patch] = ()) -> Installation:
    """Install a copy of this checkout, including its uncommitted changes, below an empty folder."""
    source = folder / "source"
    for package in _PACKAGES:
        shutil.copytree(ROOT / package, source / package, ignore=shutil.ignore_patterns("__pycache__"))
    for name in _PROJECT_FILES:
        shutil.copy(ROOT / name, source)
    for patch in patches:
        text = (source / patch.path).read_text(encoding="utf-8")
        if text.count(patch.old) != 1:
            raise RuntimeError(f"Update this patch, whose old text must occur exactly once: {patch}")
        (source / patch.path).write_text(text.replace(patch.old, patch.new), encoding="utf-8")
    return Installation(install_wheel(folder, source))
