"""What a followed folder has of the files of its group.

The records of the share catalog say which version is at a path, and the signatures of its files whether the user has
changed it. No file is read, because this happens often.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from pathlib import Path

from msgspec import Struct

from cluster.api import types as t
from peer.follow.rules import Local
from peer.home.home import Home
from peer.home.state_db import ShareRecord, StateDatabase
from peer.sharing.inspection import signatures_for
from peer.storage.verification import looks_unchanged


class LocalFile(Struct, frozen=True):
    local: Local
    size_bytes: int = 0


def look(
    home: Home,
    database: StateDatabase,
    folder: Path,
    files: Iterable[t.FileView],
    records: Sequence[ShareRecord],
) -> dict[str, LocalFile]:
    """Return what is in the folder, for the name of each file. `records` are the group's in the share catalog. Blocks."""
    in_folder = {record.name: record for record in records if record.path == str(folder / record.name)}
    shared = {(record.name, record.manifest_id) for record in records if record.origin == "share"}
    found = {}
    for file in files:
        record = in_folder.get(file.name)
        is_shared = (file.name, file.manifest_id) in shared
        if not os.path.lexists(folder / file.name):
            found[file.name] = LocalFile(Local.SHARED if is_shared else Local.NOTHING)
        elif record is None:
            found[file.name] = LocalFile(Local.SHARED if is_shared else Local.OTHER)
        elif record.manifest_id == file.manifest_id:
            found[file.name] = LocalFile(Local.CURRENT, file.size_bytes)
        else:
            is_unchanged = record.origin == "get" and _is_unchanged(home, database, record)
            found[file.name] = LocalFile(Local.EARLIER if is_unchanged else Local.CHANGED, record.size_bytes)
    return found


def _is_unchanged(home: Home, database: StateDatabase, record: ShareRecord) -> bool:
    manifest, signatures = home.load_manifest(record.manifest_id), signatures_for(database, record)
    if manifest is None or signatures is None:
        return False
    return looks_unchanged(Path(record.path), manifest.layout, signatures)
