"""Spools: files for bytes that can be read only once, from a pipe or from a browser.

Content must be hashed before it is offered, and served after that, so it needs a file. A spool is hidden, and locked while
it is used. One that a killed process has left is deleted when the next is made in its folder. All of this blocks.
"""

from __future__ import annotations

import errno
import fcntl
import os
import re
import secrets
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final, Self

from trimaran.errors import NoSpaceError, TrimaranError, usage_error
from trimaran.reports import OnProgress, Progress, State

BLOCK_BYTES: Final = 1 << 20
NOTHING_KEPT: Final = "Nothing of the input is kept or shared."
_MARK: Final = re.compile(r" \(([0-9]{1,2}|new [0-9a-f]{8})\)")
_NAME: Final = re.compile(r"\.[0-9a-f]{16}\.spool")


class Spool:
    """A new spool in a folder. `close` deletes it, unless `keep_as` has given it a name. Raises OSError."""

    def __init__(self, folder: Path) -> None:
        _delete_abandoned(folder)
        while True:
            self.path = folder / f".{secrets.token_hex(8)}.spool"
            self._file = self.path.open("xb")
            with suppress(OSError):  # on a disk without locks, no spool is taken for abandoned
                fcntl.flock(self._file, fcntl.LOCK_EX)
            if self.path.exists():  # else another process has seen it before it was locked
                return
            self._file.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self.path.unlink(missing_ok=True)
        with suppress(OSError):  # on a full disk, it fails to write the rest
            self._file.close()

    def write(self, data: bytes) -> None:
        self._file.write(data)
        self._file.flush()

    def fill(self, source: BinaryIO, name: str, on_progress: OnProgress | None) -> None:
        """Write all of `source`. Raises TrimaranError if that is nothing, or if it cannot be saved."""
        report: Callable[[Progress], None] = on_progress or (lambda _: None)
        done_bytes = 0
        try:
            while data := source.read(BLOCK_BYTES):
                self.write(data)
                done_bytes += len(data)
                report(
                    Progress(
                        group="",
                        name=name,
                        state=State.HASHING,
                        done_bytes=done_bytes,
                        size_bytes=0,
                        message="reading the input",
                    )
                )
            if data is None:  # it is not the end
                raise BlockingIOError(errno.EAGAIN, "it is set not to block")
        except OSError as error:
            raise not_saved(error, self.path.parent) from error
        if not done_bytes:
            raise usage_error(
                "The input is empty, so the program that writes it may have failed. Nothing was done.",
                "If you do mean an empty file, make one, and name its path.",
                code="empty-input",
            )

    def keep_as(self, name: str) -> Path:
        """Make it last under a name of its own, as in `hull (new 0a1b2c3d).iso`, which is the target of no download."""
        os.fsync(self._file.fileno())
        target = self.path.with_name(_marked(name, f"new {secrets.token_hex(4)}"))
        target.touch(exist_ok=False)  # no file is replaced
        self.path.replace(target)
        folder = os.open(target.parent, os.O_RDONLY)
        with suppress(OSError):  # not all disks can
            os.fsync(folder)
        os.close(folder)
        return target


def numbered(name: str, number: int) -> str:
    return name if number == 1 else _marked(name, str(number))


def is_saved_as(file_name: str, name: str) -> bool:
    """Whether `keep_as` or `numbered` can make this of a name."""
    return file_name == name or any(file_name == _marked(name, mark) for mark in _MARK.findall(file_name))


def _marked(name: str, mark: str) -> str:
    stem, dot, ending = name.rpartition(".")
    stem, ending = (stem, f" ({mark}).{ending}") if stem and dot else (name, f" ({mark})")
    return (
        stem.encode()[: max(0, 255 - len(ending.encode()))].decode(errors="ignore") + ending
    )  # as disks allow


def not_saved(error: OSError, folder: Path) -> TrimaranError:
    message = f"The input could not be saved in {folder}: {error.strerror}. Nothing of it is kept or shared."
    if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
        hint = "Make room there. Or write it into a file on another disk, and name that."
        return NoSpaceError(message, code="no-space", hint=hint)
    return TrimaranError(message, code="not-saved", hint="Write it into a file, and name that.")


def _delete_abandoned(folder: Path) -> None:
    for path in folder.glob(".*.spool"):
        if _NAME.fullmatch(path.name) and path.is_file():
            with suppress(OSError), path.open("rb") as file:
                fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                path.unlink()
