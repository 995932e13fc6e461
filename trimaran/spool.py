"""Spool files, which store a stream from a pipe or a browser upload on disk.

Content is hashed first and served later, so it must be readable more than once. A spool file is hidden, and locked
while in use. Creating a spool deletes the unlocked ones that killed processes left in the same folder. All functions
block.
"""

from __future__ import annotations

import errno
import re
import secrets
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, Final, Self

from trimaran.errors import NoSpaceError, TrimaranError, usage_error
from trimaran.hints import command_line
from trimaran.reports import OnProgress, Progress, State
from trimaran.system import locks
from trimaran.system.durable_files import sync_all, sync_folder
from trimaran.system.files import create_file, open_regular_file

BLOCK_BYTES: Final = 1 << 20
INPUT_DISCARDED: Final = "Nothing of the input is kept or shared."
# Matches the marks that `numbered_name` and `rename_durably` insert into a name.
_MARK: Final = re.compile(r" \(([0-9]{1,2}|new [0-9a-f]{8})\)")
_NAME: Final = re.compile(r"\.[0-9a-f]{16}\.spool")


class Spool:
    """A temporary file in `folder`. `close` deletes it, unless `rename_durably` has renamed it. Raises OSError.

    The default `mode` is private, because the user has chosen neither the location nor the mode of the file.
    """

    def __init__(self, folder: Path, mode: int = 0o600) -> None:
        _delete_abandoned(folder)
        while True:
            self.path = folder / f".{secrets.token_hex(8)}.spool"
            self._file = create_file(self.path, mode)
            # Where locks are unsupported, the cleanup cannot lock or delete it either.
            with suppress(OSError):
                locks.lock(self._file.fileno())
            if self.path.exists():  # Another process may have deleted the file before it was locked.
                return
            self._file.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self.path.unlink(missing_ok=True)
        with suppress(OSError):  # On a full disk, the final flush fails.
            self._file.close()

    def write(self, data: bytes) -> None:
        self._file.write(data)
        self._file.flush()

    def fill(self, source: BinaryIO, name: str, on_progress: OnProgress | None) -> None:
        """Copy `source` to the spool. Raises TrimaranError if the input is empty or cannot be saved."""
        report: OnProgress = on_progress or (lambda _: None)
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
                        # The size of a stream is unknown.
                        size_bytes=0,
                        message="reading the input",
                    )
                )
            if data is None:  # A non-blocking stream returns None when it has no data yet.
                raise BlockingIOError(errno.EAGAIN, "the input is non-blocking")
        except OSError as error:
            raise spool_write_error(error, self.path.parent) from error
        if not done_bytes:
            raise usage_error(
                "The input is empty, so the program that writes it may have failed. Nothing was done.",
                "To share an empty file, create it and pass its path.",
                code="empty-input",
            )

    def rename_durably(self, name: str) -> Path:
        """Durably rename the spool to a unique name that no download uses, like `hull (new 0a1b2c3d).iso`.

        Return the path.
        """
        sync_all(self._file.fileno())
        target = self.path.with_name(_marked(name, f"new {secrets.token_hex(4)}"))
        target.touch(exist_ok=False)  # This fails rather than replace an existing file.
        self.path.replace(target)
        with suppress(OSError):  # The file has its name already, so the caller must learn it.
            sync_folder(target.parent)
        return target


def numbered_name(name: str, number: int) -> str:
    """Return `name` for the number 1, and otherwise a variant such as `log (2).txt`."""
    return name if number == 1 else _marked(name, str(number))


def is_saved_as(file_name: str, name: str) -> bool:
    """Return whether `rename_durably` or `numbered_name` could have derived `file_name` from `name`."""
    return file_name == name or any(file_name == _marked(name, mark) for mark in _MARK.findall(file_name))


def _marked(name: str, mark: str) -> str:
    """Insert ` (mark)` before the extension, and shorten the stem so that the name fits in 255 bytes."""
    stem, dot, ending = name.rpartition(".")
    stem, ending = (stem, f" ({mark}).{ending}") if stem and dot else (name, f" ({mark})")
    stem_bytes_max = max(0, 255 - len(ending.encode()))
    return stem.encode()[:stem_bytes_max].decode(errors="ignore") + ending


def spool_write_error(error: OSError, folder: Path) -> TrimaranError:
    message = f"The input could not be saved in {folder}: {error.strerror}. Nothing of it is kept or shared."
    if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
        hint = f"Save the input to a file on another disk and pass its path, or see what can be freed: {command_line('space')}"
        return NoSpaceError(message, code="no-space", hint=hint)
    return TrimaranError(message, code="not-saved", hint="Save the input to a file, and pass its path.")


def _delete_abandoned(folder: Path) -> None:
    for path in folder.glob(".*.spool"):
        if _NAME.fullmatch(path.name) and path.is_file():
            with suppress(OSError), open_regular_file(str(path)) as file:
                locks.lock(file, is_shared=True, waits=False)
                path.unlink()
