"""Files that are dropped on the page, and the folder of each group.

A browser does not tell where a dropped file is on the disk. So `server.py` saves a copy of it in the folder of the
group, and the page then shares the copy. Downloads that begin on the page go to the same folder.
"""

from __future__ import annotations

import asyncio
import shutil
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from peer.errors import translate_system_error
from peer.paths import PathError, check_name
from peer.storage.obeyed_names import refuse_group_folder
from trimaran.errors import DeniedError, NoSpaceError, UsageError
from trimaran.hints import command_line

DOWNLOADS_FOLDER: Final = "Trimaran"  # in the user's home folder


def group_folder(group: str) -> Path:
    """Return the folder for the files of a group, and create it. Raises TrimaranError."""
    _check_name(group)
    folder = Path.home() / DOWNLOADS_FOLDER / group
    refuse_group_folder(group, folder)
    try:
        folder.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise DeniedError(
            f"The folder {folder} cannot be created: {error.strerror}.",
            code="folder-unusable",
            hint=f"Choose another folder in a terminal: {command_line('get', f'{group}/NAME', output='FOLDER')}",
        ) from error
    return folder


async def save_copy(group: str, name: str, size_bytes: int | None, content: AsyncIterator[bytes]) -> Path:
    """Save a file in the folder of its group, and return its path. No existing file is replaced: if there is one with
    this name, the copy gets a number. Raises TrimaranError."""
    _check_name(name)
    folder = await asyncio.to_thread(group_folder, group)
    part = folder / f".{time.time_ns():x}.copy"
    try:
        if size_bytes is not None and size_bytes > shutil.disk_usage(folder).free:
            raise NoSpaceError(
                f"There is not enough space for {name} in {folder}. Nothing was copied.",
                code="no-space",
                hint=f"Share it without a copy, in a terminal: {command_line('share', 'FILE', group=group)}",
            )
        with part.open("xb") as file:
            async for data in content:
                await asyncio.to_thread(file.write, data)
        return await asyncio.to_thread(_move_to_free_name, part, folder, name)
    except OSError as error:
        if (known := translate_system_error(error)) is None:
            raise
        raise known from error
    finally:
        await asyncio.to_thread(part.unlink, missing_ok=True)


def _move_to_free_name(part: Path, folder: Path, name: str) -> Path:
    """Give the copy its name, or one with a number, as in `hull (2).iso`."""
    number = 1
    while True:
        stem, dot, ending = name.rpartition(".")
        numbered = f"{stem} ({number}).{ending}" if stem and dot else f"{name} ({number})"
        target = folder / (name if number == 1 else numbered)
        try:
            target.touch(exist_ok=False)  # reserves the name
        except FileExistsError:
            number += 1
            continue
        return part.replace(target)


def _check_name(name: str) -> None:
    try:
        check_name(name)
    except PathError as error:
        raise UsageError(
            f"{name[:300]!r} cannot be the name of a file or folder: {error.reason}. Nothing was done.",
            code="bad-name",
            hint="Rename it, and try again.",
        ) from error
