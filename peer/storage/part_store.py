"""The part store: the part of one unfinished download, in which pieces are checked, written and synced.

The driver of the download (`download/driver.py`) writes each piece that arrives. The part is a file or folder beside
the target, with a temporary name (`paths.unfinished_name`). Its piece map is in the home (`piece_map.py`). When all
pieces are written, `completion.py` gives the part its final name. All functions in this module block, so downloads call
them in threads. Hashing and writing release the GIL.

A piece counts only while its bytes are known to be right: it was hashed before it was written, and every sync since then
succeeded. After a restart, pieces that were not synced are read from the disk and hashed again. After a failed sync the
store takes no more pieces; the download fails, and its next run opens the part again.
"""

from __future__ import annotations

import errno
import os
import secrets
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from cluster.api.durable_files import drop_cache, sync_folder
from peer.bitfield import PieceSet, indices_of, mask_of
from peer.errors import is_disk_full
from peer.manifest import Manifest, Span, StatSignature, piece_digest
from peer.paths import unfinished_name
from peer.storage.content import Content, SourceChangedError
from peer.storage.part_files import PROCESS_UMASK, find_doubtful, make_part, open_part, remove_part
from peer.storage.piece_map import PieceMap, PieceMapDamagedError, file_system_of
from peer.storage.verification import signatures_of, wrong_pieces
from trimaran.errors import DeniedError, NoSpaceError, TrimaranError, UnfinishedError
from trimaran.formatting import format_size
from trimaran.hints import command_line

_CANNOT_COPY: Final = (errno.EXDEV, errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP)


def no_space(target: Path, needed_bytes: int, free_bytes: int | None = None) -> TrimaranError:
    """Return the error for a disk that has no room for a download."""
    free = f" {format_size(free_bytes)} are free." if free_bytes is not None else ""
    return NoSpaceError(
        f"There is no room for {format_size(needed_bytes)} beside {target}.{free}",
        code="no-space",
        hint="Make room, or choose another folder with -o. To continue a download, get it again.",
    )


class DiskError(Exception):
    """Writing a piece failed, which ends the run of the download. `full` means that the disk is full."""

    def __init__(self, message: str, *, full: bool) -> None:
        super().__init__(message)
        self.full = full


class PartAwayError(UnfinishedError):
    """The folder or the disk of an unfinished download is not there now. Nothing is lost: it may come back."""

    def __init__(self, target: Path) -> None:
        self.reason = f"the folder {target.parent} is gone, or its disk is not connected"
        super().__init__(
            f"{target} cannot be continued now: {self.reason}.",
            code="folder-away",
            hint=f"The download continues when it is back. If it was deleted, give the download up with: {command_line('cancel', 'GROUP/NAME')}",
        )


def is_away(part: Path, target: Path, map_file: Path) -> bool:
    """Return whether the folder of an unfinished download is not there, or another disk is in its place. Then nothing may
    be made anew. Raises OSError and PieceMapDamagedError."""
    if not target.parent.is_dir():
        return True
    if os.path.lexists(part):
        return False
    piece_map = PieceMap.load(map_file)
    piece_map.close()
    return piece_map.file_system != file_system_of(target.parent)


def new_part_paths(manifest_id: str, target: Path, maps: Path) -> tuple[Path, Path]:
    """Return new paths for a part, beside its target, and for its piece map, in the folder `maps`."""
    download_id = secrets.token_hex(4)
    return target.parent / unfinished_name(manifest_id, download_id), maps / f"{manifest_id}-{download_id}"


class PartStore:
    """The part at `path`. `map` records which pieces are written. `content` reads them, for example for other peers."""

    def __init__(
        self, manifest: Manifest, path: Path, target: Path, piece_map: PieceMap, umask: int = PROCESS_UMASK
    ) -> None:
        self.manifest = manifest
        self.path = path
        self.target = target
        self.map = piece_map
        self.content = Content(path, manifest.layout, None)
        self._digest = piece_digest(manifest.layout.algorithm)
        self._files = open_part(path, manifest.layout, piece_map, umask)
        self._sync_error: OSError | None = None
        self.unsynced_bytes_max = self._files.unsynced_bytes_max  # call `sync` after so many bytes

    @classmethod
    def create(
        cls, manifest: Manifest, part: Path, target: Path, map_file: Path, umask: int = PROCESS_UMASK
    ) -> PartStore:
        """Make a new part, and reserve its room on the disk. If there is too little space, or the folder cannot be
        written to, raise TrimaranError and leave no files."""
        layout = manifest.layout
        holes = _pieces_of_zeros(manifest)
        needed_bytes = layout.size_bytes - layout.size_of(holes)
        piece_map = None
        try:
            target.parent.mkdir(parents=True, exist_ok=True)
            disk = os.statvfs(target.parent)
            free_bytes = disk.f_bavail * disk.f_frsize
            if disk.f_blocks and needed_bytes > free_bytes:  # some file systems do not report their size
                raise no_space(target, needed_bytes, free_bytes)
            inodes = make_part(part, layout, holes, umask)
            sync_folder(target.parent)
            file_system = file_system_of(target.parent)
            piece_map = PieceMap.create(map_file, layout.pieces, inodes, file_system=file_system)
            store = cls(manifest, part, target, piece_map, umask)
            store._add_holes(holes)
            return store
        except OSError as error:
            remove_part(part)
            if piece_map is not None:
                piece_map.delete()
            if is_disk_full(error):
                raise no_space(target, needed_bytes) from error
            if error.errno == errno.EFBIG:
                raise DeniedError(
                    f"A file of {format_size(layout.size_bytes)} is too large for the file system of {target.parent}.",
                    code="file-too-large",
                    hint="Choose a folder on another disk with -o. FAT takes files of less than 4 GiB.",
                ) from error
            raise DeniedError(
                f"Nothing can be written beside {target}: {error.strerror}.",
                code="target-unwritable",
                hint="Choose a folder you may write to with -o.",
            ) from error

    def _add_holes(self, holes: PieceSet) -> None:
        """Mark the pieces of zeros as written: every new file reads as zeros."""
        opened: set[int] = set()
        for index in indices_of(holes):
            for file_index, _, _ in self.manifest.layout.spans(index):
                if file_index not in opened:
                    opened.add(file_index)
                    os.close(self._files.open(file_index))
            self.map.add(index)

    @classmethod
    def resume(
        cls, manifest: Manifest, part: Path, target: Path, map_file: Path, umask: int = PROCESS_UMASK
    ) -> PartStore | None:
        """Open an existing part. Hash the pieces that may be wrong: those that were not synced, and those in files that
        another program may have replaced. Wrong ones count as missing.

        Return None if the part or its piece map is gone or damaged. Raises PartAwayError if its disk or folder is not
        there, and TrimaranError if the part cannot be read now.
        """
        layout = manifest.layout
        files = 0 if layout.kind == "file" else len(layout.files)
        piece_map, store = None, None
        try:
            if is_away(part, target, map_file):
                raise PartAwayError(target)
            piece_map = PieceMap.load(map_file)
            map_fits = (piece_map.pieces, len(piece_map.inodes)) == (layout.pieces, 1 + files)
            doubtful = find_doubtful(part, layout, piece_map, umask) if map_fits else None
            if doubtful is not None:
                store = cls(manifest, part, target, piece_map, umask)
                store._hash_again(doubtful | piece_map.unsynced)
                return store
        except PieceMapDamagedError:
            return None
        except (OSError, PartAwayError) as error:
            if store is not None:
                store.close()
            elif piece_map is not None:
                piece_map.close()
            if isinstance(error, PartAwayError):
                raise
            if is_disk_full(error):
                raise no_space(target, layout.size_bytes) from error
            raise UnfinishedError(
                f"The unfinished download of {target} cannot be opened now: {error.strerror}.",
                code="part-unreadable",
                hint="It is kept. To continue, get it again.",
            ) from error
        piece_map.close()
        return None

    def _hash_again(self, doubtful: PieceSet) -> None:
        """Read pieces from the disk, and forget the wrong ones. The others count as synced. Raises OSError."""
        if not doubtful:
            return
        try:
            self._files.sync()
        except OSError:
            self.map.remove(indices_of(self.map.unsynced))
            raise
        # The kernel's cache may have the right bytes, although the disk does not have them.
        layout = self.manifest.layout
        for file_index in {span.file_index for index in indices_of(doubtful) for span in layout.spans(index)}:
            with suppress(SourceChangedError):
                descriptor = self.content.open(file_index)
                drop_cache(descriptor)
                os.close(descriptor)
        wrong = wrong_pieces(self.content, self.manifest, lambda index: bool(doubtful >> index & 1))
        self.map.remove(wrong)
        self.sync()

    def check_and_write(self, index: int, piece: memoryview) -> bool:
        """Hash a piece, and write it unless it is written already. Return False, and write nothing, if its hash is
        wrong. Raises DiskError."""
        if self._digest(piece) != self.manifest.digest(index):
            return False
        if not self.map.has(index):
            try:
                self._files.write(index, piece)
            except OSError as error:
                raise DiskError(
                    f"writing beside {self.target} failed: {error.strerror}", full=is_disk_full(error)
                ) from error
            self.map.add(index)
        return True

    def copy_from(self, index: int, source: Content, spans: list[Span]) -> bool:
        """Copy a piece from other files of this peer. Return False if the copy has the wrong hash, or the files cannot
        be read.

        The copy is hashed, and not the source, because the source may change meanwhile. `copy_file_range` lets the
        kernel copy; btrfs and xfs then store the bytes only once.
        """
        if self.map.has(index):
            return True
        remaining = list(spans)
        try:
            for file_index, offset, length in self.manifest.layout.spans(index):
                descriptor = self._files.open(file_index)
                try:
                    while length:
                        source_file, source_offset, available = remaining[0]
                        count = min(length, available)
                        _copy(source, Span(source_file, source_offset, count), descriptor, offset)
                        offset += count
                        length -= count
                        remaining[0] = Span(source_file, source_offset + count, available - count)
                        if available == count:
                            remaining.pop(0)
                finally:
                    os.close(descriptor)
            copy = memoryview(bytearray(self.manifest.layout.piece_length(index)))
            self.content.read_piece(index, copy)
        except (OSError, SourceChangedError):
            return False
        if self._digest(copy) != self.manifest.digest(index):
            return False
        self.map.add(index)
        return True

    def sync(self) -> None:
        """Make sure that the pieces written so far survive a power failure, then mark them as synced.

        Raises OSError, also in all later calls: the kernel reports lost bytes only once, so a later sync that succeeds
        proves nothing.
        """
        if self._sync_error is not None:
            raise self._sync_error
        try:
            self.map.sync(self._files.sync)
        except OSError as error:
            self._sync_error = error
            raise

    def verify(self, is_stopped: Callable[[], bool] = lambda: False) -> list[int]:
        """Hash the written pieces, until `is_stopped`. Return the wrong pieces; they count as missing from now on."""
        wrong = wrong_pieces(
            self.content, self.manifest, lambda index: not is_stopped() and self.map.has(index)
        )
        if wrong:
            self.map.remove(wrong)
        return wrong

    def complete_files(self) -> list[StatSignature]:
        """Make the empty files and folders, which no piece contains, set the final file modes, and sync. Return the
        signatures of the files. Raises OSError."""
        self._files.complete()
        self.sync()
        return signatures_of(self.path, self.manifest.layout)

    def is_at(self, path: Path) -> bool:
        """Return whether `path` is the file or folder into which the pieces were written. Raises OSError."""
        return self._files.is_at(path)

    def close(self) -> None:
        """Close the files and the piece map; both stay on the disk."""
        self.map.close()
        self._files.close()

    def discard(self) -> None:
        """Delete the download and its piece map."""
        self.close()
        remove_part(self.path)
        self.map.delete()


def _pieces_of_zeros(manifest: Manifest) -> PieceSet:
    """Return the pieces that consist of zeros, as their hashes tell. Disk images have many. They need no room, and no
    peer must send them."""
    layout, digest = manifest.layout, piece_digest(manifest.layout.algorithm)
    lengths = {layout.piece_length(index) for index in (0, layout.pieces - 1) if layout.pieces}
    zeros = {length: digest(bytes(length)) for length in lengths}
    if not any(each in manifest.hashes for each in zeros.values()):
        return 0
    return mask_of(
        index for index in range(layout.pieces) if manifest.digest(index) == zeros[layout.piece_length(index)]
    )


def _copy(source: Content, span: Span, target: int, target_offset: int) -> None:
    """Copy one span of a source into an open file. Raises OSError and SourceChangedError."""
    file_index, offset, length = span
    descriptor = source.open(file_index)
    try:
        while length:
            count = _copy_range(descriptor, target, length, offset, target_offset)
            if count == 0:
                raise SourceChangedError(f"{source.file(file_index)} is shorter than it was")
            offset += count
            target_offset += count
            length -= count
    finally:
        os.close(descriptor)


def _copy_range(source: int, target: int, length: int, offset: int, target_offset: int) -> int:
    """Copy up to `length` bytes between open files, inside the kernel if it can. Return how many were copied."""
    if hasattr(os, "copy_file_range"):  # macOS has none
        try:
            copied: int = os.copy_file_range(source, target, length, offset, target_offset)
            return copied
        except OSError as error:
            if error.errno not in _CANNOT_COPY:
                raise
    return os.pwrite(target, os.pread(source, min(length, 1 << 20), offset), target_offset)
