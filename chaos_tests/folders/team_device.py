"""A team member's device in the week campaign: a real daemon, and a group folder that the user edits."""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

import trimaran
from peer.paths import METADATA_FOLDER
from testkit.peers.processes import Peer
from testkit.trackers.processes import Trackers
from trimaran.reports import SyncFolder, SyncState
from trimaran.system.entries import Tree, exchange, rename_new

GROUP: Final = "crew"
# Runs the CLI with a short settle time, so that versions are published between the edits of a day.
_PROGRAM: Final = (
    "-c",
    "from peer import settings as s; s.DEFAULT_TIMINGS = s.Timings(settle_seconds=0.2); "
    "from trimaran_cli.cli.main import main; main()",
)


def contents(folder: Path) -> dict[str, bytes]:
    """Return the files below a folder, with its trash, but without markers and unfinished downloads."""
    found = {}
    for inner, folders, names in os.walk(folder):
        folders[:] = [name for name in folders if not name.endswith(".part")]
        for name in () if inner.endswith(METADATA_FOLDER) else names:
            # The file was just moved.
            with suppress(OSError):
                found[os.path.relpath(Path(inner, name), folder)] = Path(inner, name).read_bytes()
    return found


class Device:
    """One user's daemon and directory. Edits are atomic, so that they reveal exactly which content they destroy."""

    def __init__(self, user: str, folder: Path, trackers: Trackers) -> None:
        self.user = user
        self.peer = Peer(user, folder / user / "home", trackers.urls, trackers.ca, program=_PROGRAM)
        self.disk = folder / user / "disk"
        self.directory = self.disk / GROUP

    def client(self) -> trimaran.Client:
        """Return a blocking client. The daemon must be running, or the client starts another one."""
        return trimaran.connect(self.peer.home)

    def save(self, path: str, content: bytes) -> set[bytes]:
        """Save a file by an atomic rename, and return the content that it replaced. Raises OSError."""
        (self.disk / "aside").write_bytes(content)
        try:
            with Tree(self.disk) as source, Tree(self.directory) as target:
                try:
                    rename_new(source.at("aside"), target.at(path, folder_mode=0o755))
                except FileExistsError:
                    exchange(source.at("aside"), target.at(path))
        finally:
            replaced = self._discard_aside()
        return replaced

    def delete(self, path: str) -> set[bytes]:
        """Delete a file or directory, and return its content. Raises OSError."""
        (self.directory / path).rename(self.disk / "aside")
        return self._discard_aside()

    def rename(self, path: str, new_path: str) -> None:
        """Rename a file or directory, unless the new path exists. Raises OSError."""
        with Tree(self.directory) as source, Tree(self.directory) as target:
            rename_new(source.at(path), target.at(new_path, folder_mode=0o755))

    def _discard_aside(self) -> set[bytes]:
        aside, discarded = self.disk / "aside", set()
        if aside.is_dir():
            discarded = set(contents(aside).values())
            shutil.rmtree(aside)
        elif aside.exists():
            discarded = {aside.read_bytes()}
            aside.unlink()
        return discarded

    def files(self) -> dict[str, bytes]:
        """Return the user's files by path."""
        return {path: data for path, data in contents(self.directory).items() if ".trimaran" not in path}

    def status(self) -> SyncFolder:
        """Return the folder's entry in `sync list`. Blocks."""
        with self.client() as client:
            return client.sync.list()[0]

    def synced_versions(self) -> dict[str, int] | None:
        """Return the version of each share if the device claims to be up to date, or else None. Blocks."""
        with self.client() as client:
            rows = [row for row in client.transfers.list() if not row.is_removed]
        if {self.status().sync_state, *(row.sync_state for row in rows)} != {SyncState.UP_TO_DATE}:
            return None
        return {row.name: row.version for row in rows}

    def status_problem(self) -> str:
        """Return how the directory contradicts a status of "up to date", or "" if it does not. Blocks."""
        versions, on_disk = self.synced_versions(), self.files()
        if versions is None or versions != self.synced_versions():
            return ""
        # Every content has a unique size, so the sizes identify it.
        published = set()
        with self.client() as client:
            for name, version in versions.items():
                top = client.files.stat(f"{GROUP}/{name}@{version}")
                for entry in client.files.entries(top, recursive=True):
                    if entry.kind == "file":
                        published.add((entry.path, entry.size_bytes))
        differences = published ^ {(path, len(content)) for path, content in on_disk.items()}
        return f"{self.user} differs from {versions} in {sorted(differences)}" if differences else ""
