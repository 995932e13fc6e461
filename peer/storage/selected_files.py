"""Selected files: some files of a shared folder, which are downloaded without the others, or to complete a folder.

`download/selection.py` fetches the pieces. They are written to a hidden folder beside the target, as for any unfinished
download. At the end, the files get their places in the target folder. There is no piece map: after an interruption, the
pieces in the hidden folder are hashed again.

Files that exist in the target folder are never written. They are used if their bytes are right. All functions in this
module block.
"""

from __future__ import annotations

import errno
import hashlib
import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from cluster.api.durable_files import sync_all, sync_folder
from peer.bitfield import PieceSet, indices_of
from peer.errors import is_disk_full
from peer.manifest import Manifest, Span, piece_digest
from peer.paths import unfinished_name
from peer.storage.atomic import rename_new
from peer.storage.content import Content, RootFolder, SourceChangedError
from peer.storage.part_files import remove_part
from peer.storage.part_store import DiskError, no_space
from peer.storage.verification import names_below
from trimaran.errors import ConflictError, TrimaranError
from trimaran.ownership import is_own, make_own_folder

_SPARE_BYTES: Final = 8 << 20  # left free on the disk


class SelectedFiles:
    """The files with the indices `selected`, which belong into the folder `target`. `wanted` are the pieces that contain
    them, and `have` those that need not be fetched. `content` reads the fetched pieces."""

    def __init__(self, manifest: Manifest, target: Path, selected: Iterable[int], group: str) -> None:
        """Call `prepare` before all other methods. `group` is any text that is unique to the group: each has its own
        hidden folder, because the pieces there are offered."""
        self.unsynced_bytes_max = 64 << 20
        self.manifest = manifest
        self.target = target
        self.selected = sorted(selected)
        layout = manifest.layout
        names = "\0".join(layout.files[number].path for number in self.selected)
        run = hashlib.sha256(f"{group}\0{manifest.id}\0{names}".encode()).hexdigest()
        self.part = target.parent / unfinished_name(run, run[-8:])
        self.content = Content(self.part, layout, None)
        self._digest = piece_digest(layout.algorithm)
        self._present: set[int] = set()  # files that exist in the target
        self._is_stopped = False
        self.read_pieces = 0  # of `wanted`, by `prepare`
        self.wanted: PieceSet = 0
        for number in self.selected:
            touched = layout.pieces_of_file(number)
            self.wanted |= (1 << touched.stop) - (1 << touched.start)
        self.fetched: PieceSet = 0  # pieces in the hidden folder
        self.have: PieceSet = 0

    def prepare(self) -> None:
        """Hash what an earlier run has fetched, and the files that exist in the target, until `stop` is called. Raises
        TrimaranError if a file there has another size, or if there is no room."""
        if self.target.is_symlink() and not is_own(self.target.lstat(), self.target.parent):
            raise PermissionError(errno.EPERM, "it is a link of another user", str(self.target))
        self._present = {number for number in self.selected if self._is_present(number)}
        self._find_pieces()
        self._make_room()

    def stop(self) -> None:
        self._is_stopped = True

    @property
    def size_bytes(self) -> int:
        """The size of the selected files together."""
        return sum(self.manifest.layout.files[number].size_bytes for number in self.selected)

    def _is_present(self, number: int) -> bool:
        """Whether a file exists in the target. Raises TrimaranError if it has another size, or is no file."""
        entry = self.manifest.layout.files[number]
        path = self.target / entry.path
        if not os.path.lexists(path):
            return False
        if path.is_symlink() or not path.is_file() or path.stat().st_size != entry.size_bytes:
            raise _conflict(path)
        return True

    def _find_pieces(self) -> None:
        if not self._present and not self.part.is_dir():
            return
        for index in indices_of(self.wanted):
            if self._is_stopped:
                return
            self.read_pieces += 1
            spans = self.manifest.layout.spans(index)
            if self._is_right(index, spans, set()):
                self.fetched |= 1 << index
                self.have |= 1 << index
            elif self._present and self._is_right(index, spans, self._present):
                self.have |= 1 << index

    def _is_right(self, index: int, spans: list[Span], from_target: set[int]) -> bool:
        """Hash a piece, reading the files `from_target` in the target folder, and the others in the hidden folder."""
        try:
            data = b"".join(self._read(span, in_target=span.file_index in from_target) for span in spans)
        except (OSError, SourceChangedError):
            return False
        return self._digest(data) == self.manifest.digest(index)

    def _read(self, span: Span, *, in_target: bool) -> bytes:
        if not in_target:
            return bytes(self.content.read([span]))
        number, offset, length = span
        with (self.target / self.manifest.layout.files[number].path).open("rb") as file:
            file.seek(offset)
            return file.read(length)

    def _make_room(self) -> None:
        missing = [index for index in indices_of(self.wanted) if not self.have >> index & 1]
        needed_bytes = sum(self.manifest.layout.piece_length(index) for index in missing)
        self.target.parent.mkdir(parents=True, exist_ok=True)
        disk = os.statvfs(self.target.parent)
        free_bytes = disk.f_bavail * disk.f_frsize
        if disk.f_blocks and needed_bytes + _SPARE_BYTES > free_bytes:
            raise no_space(self.target, needed_bytes, free_bytes)
        make_own_folder(self.part)

    def copy_from(self, content: Content, available: PieceSet) -> None:
        """Copy pieces from a share of the same folder on this peer. Raises DiskError."""
        for index in indices_of(self.wanted & available):
            if self.have >> index & 1:
                continue
            try:
                piece = memoryview(content.read(self.manifest.layout.spans(index)))
            except (OSError, SourceChangedError):
                continue
            if self.check_and_write(index, piece):
                self.fetched |= 1 << index
                self.have |= 1 << index

    # --- for the driver of the download (`PieceWriter`) -----------------------------------------

    def check_and_write(self, index: int, piece: memoryview) -> bool:
        """Hash a piece, and write it. Return False, and write nothing, if its hash is wrong. Raises DiskError."""
        if self._digest(piece) != self.manifest.digest(index):
            return False
        try:
            with RootFolder(self.part) as root:
                for number, offset, length in self.manifest.layout.spans(index):
                    entry = self.manifest.layout.files[number]
                    file = root.open(entry.path, os.O_RDWR | os.O_CREAT | os.O_NONBLOCK, make_folders=True)
                    with os.fdopen(file, "r+b", buffering=0) as opened:
                        opened.seek(offset)
                        data, piece = piece[:length], piece[length:]
                        while data:
                            data = data[opened.write(data) :]
        except OSError as error:
            raise DiskError(
                f"writing beside {self.target} failed: {error.strerror}", full=is_disk_full(error)
            ) from error
        return True

    def sync(self) -> None:
        """Do nothing: `finish` syncs each file before it gets its name, and an interrupted download is hashed again."""

    # --- the end --------------------------------------------------------------------------------

    def finish(self) -> None:
        """Give the files their places in the target folder. Raises TrimaranError if a file there has other content, and
        OSError."""
        layout = self.manifest.layout
        for number in sorted(self._present):
            for index in layout.pieces_of_file(number):
                if self.fetched >> index & 1 and not self._is_same(number, index):
                    raise _conflict(self.target / layout.files[number].path)
        mask = os.umask(0o077)
        os.umask(mask)
        folders = set()
        make_own_folder(self.part)  # again: another user may have replaced it meanwhile
        for number in self.selected:
            if number in self._present:
                continue
            entry = layout.files[number]
            source, place = self.part / entry.path, self.target / entry.path
            # No piece contains an empty file, so it is made here.
            flags = os.O_WRONLY | os.O_NONBLOCK | (0 if entry.size_bytes else os.O_CREAT)
            with (
                RootFolder(self.part) as root,
                os.fdopen(root.open(entry.path, flags, make_folders=True), "wb") as file,
            ):
                os.fchmod(file.fileno(), (0o777 if entry.executable else 0o666) & ~mask)
                sync_all(file.fileno())
            self._make_folder(place.parent)
            try:
                rename_new(source, place)
            except FileExistsError:
                raise _conflict(place) from None
            folders.add(place.parent)
        if len(self.selected) == len(layout.files):
            for empty in layout.empty_folders:
                self._make_folder(self.target / empty)
        for folder in (*folders, self.target.parent):
            sync_folder(folder)
        remove_part(self.part)

    def _make_folder(self, folder: Path) -> None:
        if not folder.resolve().is_relative_to(self.target.resolve()):
            raise _conflict(folder)  # a link out of the target
        folder.mkdir(parents=True, exist_ok=True)

    def _is_same(self, number: int, index: int) -> bool:
        return all(
            self._read(span, in_target=True) == self._read(span, in_target=False)
            for span in self.manifest.layout.spans(index)
            if span.file_index == number
        )


def lacks_only_files(target: Path, manifest: Manifest) -> bool:
    """Whether `target` is a folder with some files of the manifest, and nothing else."""
    layout = manifest.layout
    if layout.kind != "folder" or target.is_symlink() or not target.is_dir():
        return False
    sizes = {entry.path: entry.size_bytes for entry in layout.files}
    try:
        names, _ = names_below(target, sizes)
        return 0 < len(names) < len(sizes) and all(
            sizes.get(name) == (target / name).lstat().st_size for name in names
        )
    except OSError:
        return False


def _conflict(path: Path) -> TrimaranError:
    return ConflictError(
        f"{path} exists and has other content. It was left as it is.",
        code="target-exists",
        hint="Move it away, or choose another folder with -o.",
    )
