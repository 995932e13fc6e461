"""Keeps two installations from syncing one directory if either is two-way, as on a drive that is carried between devices.

Each would take the other's downloads for its user's edits. A *claim* in the metadata directory lets `sync add` refuse
the second one. If that gets in anyway, its marker is the newest, and the first one stops. All functions block.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from cluster.api.device import device_name, machine_id
from peer.home.records import FolderConfig, WorkingCopy
from peer.paths import METADATA_FOLDER
from trimaran.errors import ConflictError
from trimaran.system.durable_files import write_durably
from trimaran.system.entries import path_status

MARKER_PREFIX: Final = "base-"
_CLAIM_FILE: Final = "claim"


class _Claim(msgspec.Struct, frozen=True):
    installation: str
    inode: int  # Of the metadata directory. It tells the claimed directory from a copy.
    device: str
    is_two_way: bool


def claim(folder: FolderConfig, home: Path) -> None:
    """Record that this installation syncs a directory. Raises `OSError`."""
    file = Path(folder.path, METADATA_FOLDER, _CLAIM_FILE)
    own = _Claim(_installation(home), path_status(file.parent).st_ino, device_name(), folder.is_two_way)
    # Receive-only installations may share a directory, and must not keep replacing each other's claims.
    found = _read(file)
    if found != own and (found is None or own.is_two_way or found.installation == own.installation):
        write_durably(file, msgspec.json.encode(own))


def release(directory: str, home: Path) -> None:
    file = Path(directory, METADATA_FOLDER, _CLAIM_FILE)
    if (found := _read(file)) is not None and found.installation == _installation(home):
        with suppress(OSError):
            file.unlink()


def reject_claimed(folder: FolderConfig, home: Path) -> None:
    """Raise `ConflictError` if another installation syncs this very directory or a parent, and either is two-way."""
    for directory in (Path(folder.path), *Path(folder.path).parents):
        file = directory / METADATA_FOLDER / _CLAIM_FILE
        if (found := _read(file)) is None or found.installation == _installation(home):
            continue
        if (found.is_two_way or folder.is_two_way) and found.inode == path_status(file.parent).st_ino:
            raise ConflictError(
                f"Another installation, on {found.device!r}, syncs {directory}. Nothing was changed.",
                code="already-synced",
                hint=f"Run `sync remove` there, or choose another folder. If it no longer exists, delete {file}.",
            )


def generations(directory: str) -> dict[str, int]:
    """Return the generation of each readable marker in a directory, by the id of its working copy."""
    found = {}
    with suppress(OSError):
        for marker in Path(directory, METADATA_FOLDER).glob(f"{MARKER_PREFIX}*"):
            with suppress(OSError, ValueError):
                found[marker.name.removeprefix(MARKER_PREFIX)] = int(marker.read_bytes())
    return found


def is_taken_over(copy: WorkingCopy) -> bool:
    """Whether another installation has synced a two-way directory since this one last did."""
    others = generations(copy.path)
    own = max(others.pop(str(copy.id), 0), copy.generation)
    return 0 < own < max(others.values(), default=0)


def _installation(home: Path) -> str:
    """A new home at the same place continues the installation."""
    return f"{machine_id()} {home.as_uri()}"


def _read(file: Path) -> _Claim | None:
    with suppress(OSError, msgspec.DecodeError):
        return msgspec.json.decode(file.read_bytes(), type=_Claim)
    return None
