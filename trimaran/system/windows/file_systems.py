"""Facts about a volume. Nothing is preallocated or cloned."""

from __future__ import annotations

import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

assert sys.platform == "win32"

from ctypes.wintypes import LPCWSTR, UINT

from trimaran.system.windows import native, rules
from trimaran.system.windows.durable_files import sync_all
from trimaran.system.windows.entries import path_status, scan_folder
from trimaran.system.windows.paths import real_path

HAS_SYNCFS: Final = False
_DRIVE_REMOTE: Final = 4
_drive_type = native.declare("kernel32", "GetDriveTypeW", UINT, LPCWSTR)


def file_system_id(folder: Path) -> str:
    return str(path_status(folder).st_dev)


def block_bytes(folder: Path) -> int:
    return 4096  # The default of NTFS for volumes of up to 16 TB.


def reports_all_changes(folder: Path) -> bool:
    return False  # Events are lost without notice when their buffer overflows.


def is_on_network_file_system(folder: Path) -> bool:
    path = Path(real_path(folder))
    return path.drive.startswith("\\\\") or _drive_type(path.anchor) == _DRIVE_REMOTE


def sync_problem(folder: Path) -> str | None:
    if is_on_network_file_system(folder):
        return "it is on a network drive"
    if not folder.name:
        return "it is a whole drive, not a folder on one"
    for directory in (folder, *folder.parents):
        with (
            suppress(OSError),
            native.closing(native.open_entry(directory, options=native.NO_FOLLOW)) as entry,
        ):
            flags, tag, _ = native.attributes_of(entry)
            if rules.is_in_cloud_folder(flags, tag):
                return "a cloud service, such as OneDrive, manages it"
    # Windows can hide the reparse points of a cloud service from a program.
    roots = filter(None, map(os.environ.get, ("OneDrive", "OneDriveConsumer", "OneDriveCommercial")))
    return "OneDrive manages it" if any(folder.is_relative_to(root) for root in roots) else None


def reflink(source: int, target: Path) -> bool:
    return False


def sync_file_system(descriptor: int) -> bool:
    return False  # Only an administrator may flush a volume.


def reserve(descriptor: int, start: int, end: int) -> None:
    """Do nothing."""


def sync_tree(folder: int, path: Path) -> None:
    with native.closing(native.open_entry(path, options=native.NO_FOLLOW)) as entry:
        sync_all(entry)
    if path.is_dir():
        with scan_folder(path) as entries:
            for inner in entries:
                if not inner.is_symlink():
                    sync_tree(folder, Path(inner.path))
