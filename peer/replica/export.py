"""Recovers versions from a replica's directory, without its home or the trackers. All functions block."""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

from peer.manifest import FileEntry, Manifest
from peer.replica.directory import (
    REPLICA_FORMAT,
    ShareDirectory,
    ShareRecord,
    migrate,
    read_owner,
    read_records,
)
from peer.replica.rules import StoredVersion
from trimaran.chunks import chunk_file
from trimaran.errors import ConflictError, IntegrityError, NotFoundError
from trimaran.formatting import format_count, format_names
from trimaran.hints import command_line
from trimaran.reports import ReplicaVersion
from trimaran.structs import convert_struct
from trimaran.system.entries import DirEntryRef, Tree, rename_new
from trimaran.system.files import create_file

DAMAGED_SUFFIX: Final = ".damaged"


def list_versions(folder: Path) -> list[ReplicaVersion]:
    """Return the versions in a replica's directory, oldest first within each share. Raises NotFoundError."""
    if read_owner(folder) is None:
        raise NotFoundError(
            f"{folder} is not the folder of a replica.",
            code="not-found",
            hint="Name the folder that was given to `replica add`.",
        )
    if REPLICA_FORMAT.check(folder) < REPLICA_FORMAT.current:  # Otherwise an export writes nothing here.
        migrate(folder)
    return [_report(record, version) for record in read_records(folder) for version in record.versions]


def _report(record: ShareRecord, version: StoredVersion) -> ReplicaVersion:
    # A version that the trackers have lost may have the number of a listed one.
    tags = {
        tag: number
        for tag, number in record.tags.items()
        if number == version.number and not version.is_orphaned
    }
    return convert_struct(
        version, ReplicaVersion, name=record.name, file_id=record.share_id, version=version.number, tags=tags
    )


def _references(version: ReplicaVersion) -> list[str]:
    """Return the ways in which a user can name a version."""
    suffixes = (version.version, version.manifest_id, *version.tags)
    return [version.name, *(f"{version.name}@{suffix}" for suffix in suffixes)]


def export_version(folder: Path, name: str, file_id: int | None, output: Path) -> ReplicaVersion:
    """Copy a version to the new path `output`, and verify every file. Raises TrimaranError and OSError.

    The defaults are the newest share with this name, and its newest whole version. If files are missing or
    corrupt, everything else is still copied before IntegrityError is raised.
    """
    matches = [
        version
        for version in list_versions(folder)
        if name in _references(version) and file_id in (None, version.file_id)
    ]
    if not matches:
        raise NotFoundError(
            f"The replica in {folder} has no such version of {name}.",
            code="not-found",
            hint=f"Give NAME, NAME@N or NAME@TAG, without a group or a path. To list its versions: {command_line('replica export', folder)}",
        )
    # Prefer the newest share, then a whole version. `max` returns the first of equal items, so reversing the
    # list makes the newest version win.
    version = max(reversed(matches), key=lambda match: (match.file_id, match.is_whole))
    directory = ShareDirectory(folder, version.file_id)
    if (manifest := directory.load_manifest(version.manifest_id)) is None:
        raise IntegrityError(
            f"The manifest of version {version.version} is missing or corrupt. Nothing was written.",
            code="integrity",
            hint=f"Export another version, or look for the content in {directory.objects}.",
        )
    if os.path.lexists(output):
        raise ConflictError(
            f"{output} exists. Nothing was written.", code="target-exists", hint="Choose a new path."
        )
    output.parent.mkdir(parents=True, exist_ok=True)
    if damaged := _write_version(directory, manifest, output):
        raise IntegrityError(
            f"{format_count(len(damaged), 'file')} in {output} could not be recovered: {format_names(damaged)}.",
            code="integrity",
            hint=f"The other files are intact, and corrupt files end in {DAMAGED_SUFFIX}. "
            "Try another version or another replica for the rest.",
        )
    return version


def _write_version(directory: ShareDirectory, manifest: Manifest, output: Path) -> list[str]:
    """Write all entries without following symlinks, and return the paths of missing and corrupt files."""
    folder_mode, damaged = 0o777, []
    if manifest.kind == "folder":
        output.mkdir()
    with Tree(output.parent) as tree:
        for entry in manifest.files:
            path = f"{output.name}/{entry.path}".rstrip("/")
            if not _copy_file(directory, entry, tree.at(path, folder_mode=folder_mode)):
                damaged.append(path)
        for empty_folder in manifest.empty_folders:
            tree.at(f"{output.name}/{empty_folder.path}/.", folder_mode=folder_mode)
        for link in manifest.links:
            target = tree.at(f"{output.name}/{link.path}", folder_mode=folder_mode)
            target.make_link(link.target)
        # Corrupt content must not keep its real name, even if the other name is taken or too long.
        for path in damaged:
            with suppress(OSError):
                rename_new(tree.at(path), tree.at(path + DAMAGED_SUFFIX))
            (output.parent / path).unlink(missing_ok=True)
    return damaged


def _copy_file(directory: ShareDirectory, entry: FileEntry, target: DirEntryRef) -> bool:
    """Copy an object to a new file, and return whether the copy has the expected hash."""
    source_path = Path(directory.object_path(entry.file_hash))
    if not source_path.is_file():
        return False
    mode = 0o777 if entry.executable else 0o666
    with create_file(target.name, mode, folder=target.folder) as copy, source_path.open("rb") as source:
        shutil.copyfileobj(source, copy)
        size_bytes = copy.tell()
        copy.seek(0)
        is_intact = chunk_file(copy, size_bytes).file_hash == entry.file_hash
        if entry.mtime_ns:
            os.utime(copy.fileno(), ns=(entry.mtime_ns, entry.mtime_ns))
    return is_intact
