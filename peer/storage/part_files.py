"""The files of a part, which is an unfinished download: makes, writes and syncs them, and recognizes them after a
restart.

A part is one file (`PartFile`) or a folder (`PartFolder`). `part_store.py` checks the pieces and then writes them
through this module, and `piece_map.py` records which pieces are written. All functions in this module block.

Large files are made at the start of a download, to reserve their room on the disk. Small files of a folder are made
when their first bytes arrive, because making ten thousand files would delay the start by half a second.

After a restart, another program may have replaced a file. The piece map records the inode of each file. The pieces of a
file with another inode are hashed before they count (`find_doubtful`); some file systems change all inodes when they
are mounted again.

A piece that consists of zeros is a *hole*: it is not written, and no room is reserved for it.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import shutil
import stat
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final, TypeAlias

from cluster.api.durable_files import sync_data, sync_open_folder
from peer.bitfield import PieceSet, indices_of
from peer.manifest import FileEntry, Layout
from peer.paths import replaced_path
from peer.storage.content import RootFolder
from peer.storage.piece_map import PieceMap
from trimaran.ownership import is_own

RESERVE_BYTES_MIN: Final = 1 << 20  # the room of smaller files is not reserved
# With more files and empty folders, one sync of the complete file system is faster.
_SYNC_EACH_MAX: Final = 64
# Errors if the user has replaced a file by a link or folder, or a folder by a file.
_WRONG_TYPE: Final = (errno.ELOOP, errno.EISDIR, errno.ENOTDIR, errno.EPERM)
# macOS has neither of the two. There, pieces are written through the page cache.
_DIRECT: Final = getattr(os, "O_DIRECT", 0)
_HUGE_PAGES: Final = getattr(mmap, "MADV_HUGEPAGE", 0)
# Smaller pieces go through the page cache: their files are small, and uploads then need not read them from the disk.
_DIRECT_PIECE_BYTES_MIN: Final = 1 << 20
# The file mode mask of this process. Reading it means setting it for all threads, so it is read only once.
PROCESS_UMASK: Final = os.umask(0o077)
os.umask(PROCESS_UMASK)
_libc = ctypes.CDLL(None, use_errno=True)


def piece_buffer(size_bytes: int) -> memoryview:
    """Return memory for a piece that the kernel can write to the disk without a copy: it starts at a page boundary."""
    memory = mmap.mmap(-1, size_bytes, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    with suppress(OSError):
        memory.madvise(_HUGE_PAGES)
    return memoryview(memory)


class PartFile:
    """An unfinished download of one file. Threads may write different pieces at once. All methods raise OSError."""

    # After more bytes, `PartStore.sync` should be called. This limits the duration of the last sync, for which the user
    # waits.
    unsynced_bytes_max: Final = 256 << 20

    def __init__(self, path: Path, layout: Layout, umask: int) -> None:
        self._piece_bytes = layout.piece_bytes
        self._mode = _mode(layout.files[0], umask)
        self._file = _open_own(path, os.O_RDWR)
        self._direct = -1
        if _DIRECT and layout.piece_bytes >= _DIRECT_PIECE_BYTES_MIN:
            with suppress(OSError):  # some file systems cannot
                self._direct = os.open(path, os.O_WRONLY | os.O_NOFOLLOW | os.O_CLOEXEC | _DIRECT)

    def write(self, index: int, piece: memoryview) -> None:
        """Write a piece, without the page cache if possible, because the cache would copy the bytes once more."""
        offset = index * self._piece_bytes
        if self._direct >= 0 and len(piece) % mmap.PAGESIZE == 0:
            try:
                _write_all(self._direct, piece, offset)
                return
            except OSError as error:
                # EINVAL: the disk needs another alignment, so use the page cache.
                if error.errno != errno.EINVAL:
                    raise
        _write_all(self._file, piece, offset)

    def open(self, file_index: int) -> int:
        """Open the file for writing; returns its descriptor."""
        assert file_index == 0
        return os.dup(self._file)

    def sync(self) -> None:
        sync_data(self._file)

    def complete(self) -> None:
        """Set the final mode. Until then only this user may read the file."""
        os.fchmod(self._file, self._mode)

    def is_at(self, path: Path) -> bool:
        """Return whether `path` is this file."""
        return _is_at(self._file, path)

    def close(self) -> None:
        for descriptor in (self._file, self._direct):
            if descriptor >= 0:
                os.close(descriptor)
        self._file = self._direct = -1


class PartFolder:
    """An unfinished download of a folder. Threads may write different pieces at once. All methods raise OSError.

    The folder stays open. Another user may be able to rename it and put another one in its place, for example in a shared
    folder of a team. Nothing is written or changed there, nor in any folder that a link leads to.
    """

    # Less than for a single file: small files go through the page cache, which waits for seconds before it writes.
    unsynced_bytes_max: Final = 64 << 20

    def __init__(self, path: Path, layout: Layout, piece_map: PieceMap, umask: int) -> None:
        self._layout = layout
        self._map = piece_map
        self._umask = umask
        # The kernel reports a failed write once to each descriptor that was open then. A descriptor that is opened for
        # each sync could miss an error that another program was told.
        self._folder = _open_own(path, os.O_RDONLY | os.O_DIRECTORY)

    def write(self, index: int, piece: memoryview) -> None:
        """Write a piece into the files that it covers, making those that do not exist yet."""
        new_inodes: dict[int, int] = {}
        with RootFolder(self._folder) as root:
            for file_index, offset, length in self._layout.spans(index):
                descriptor = self._open(root, file_index, new_inodes, length)
                try:
                    data, piece = piece[:length], piece[length:]
                    _write_all(descriptor, data, offset)
                finally:
                    os.close(descriptor)
        self._map.set_inodes(new_inodes)

    def open(self, file_index: int) -> int:
        """Open a file for writing, making it if needed; returns its descriptor."""
        new_inodes: dict[int, int] = {}
        with RootFolder(self._folder) as root:
            descriptor = self._open(root, file_index, new_inodes, 0)
        self._map.set_inodes(new_inodes)
        return descriptor

    def _open(self, root: RootFolder, file_index: int, new_inodes: dict[int, int], write_bytes: int) -> int:
        """Open a file, or make it and add its inode to `new_inodes`. A file may exist although the piece map does not
        have its inode, because another thread has just made it, or after a kill. Then it is used."""
        entry = self._layout.files[file_index]
        if self._map.inodes[file_index + 1]:
            return root.open(entry.path, os.O_WRONLY | os.O_NONBLOCK)
        descriptor = _make(root, entry, self._umask)
        try:
            if write_bytes < entry.size_bytes:
                os.ftruncate(descriptor, entry.size_bytes)
            new_inodes[file_index + 1] = os.fstat(descriptor).st_ino
        except OSError:
            os.close(descriptor)
            raise
        return descriptor

    def sync(self) -> None:
        names = len(self._layout.files) + len(self._layout.empty_folders)
        if names > _SYNC_EACH_MAX and hasattr(_libc, "syncfs"):
            if _libc.syncfs(self._folder) != 0:
                raise _last_error()
            return
        with RootFolder(self._folder) as root:
            for entry, inode in zip(self._layout.files, self._map.inodes[1:], strict=True):
                if inode:
                    descriptor = root.open(entry.path, os.O_WRONLY | os.O_NONBLOCK)
                    try:
                        os.fsync(descriptor)
                    finally:
                        os.close(descriptor)
            # On macOS, syncing a folder also empties the drive's cache, which may still hold the content of the files.
            for _, _, _, folder in os.fwalk(dir_fd=root.descriptor, topdown=False, onerror=_raise):
                sync_open_folder(folder)

    def complete(self) -> None:
        """Make the empty files and folders, and set the final modes of all folders. A folder keeps its setgid bit, which
        gives new files in it the group of a team."""
        for file_index, entry in enumerate(self._layout.files):
            if not entry.size_bytes:
                os.close(self.open(file_index))
        with RootFolder(self._folder) as root:
            for path in sorted(self._layout.folders(), reverse=True):  # the inner folders first
                folder = root.open(f"{path}/.", os.O_RDONLY | os.O_DIRECTORY, make_folders=True)
                try:
                    self._set_mode(folder)
                finally:
                    os.close(folder)
        self._set_mode(self._folder)

    def _set_mode(self, folder: int) -> None:
        os.fchmod(folder, 0o777 & ~self._umask | os.fstat(folder).st_mode & stat.S_ISGID)

    def is_at(self, path: Path) -> bool:
        """Return whether `path` is this folder."""
        return _is_at(self._folder, path)

    def close(self) -> None:
        if self._folder >= 0:
            os.close(self._folder)
            self._folder = -1


Part: TypeAlias = PartFile | PartFolder


def _open_own(path: Path, flags: int) -> int:
    """Open a part. Its inode would prove nothing: what another user puts in its place may get the same one."""
    descriptor = os.open(path, flags | os.O_NOFOLLOW | os.O_CLOEXEC)
    if not is_own(os.fstat(descriptor), path.parent):
        os.close(descriptor)
        raise OSError(errno.ESTALE, "it belongs to another user", str(path))
    return descriptor


def _is_at(descriptor: int, path: Path) -> bool:
    return os.path.samestat(os.fstat(descriptor), path.lstat())


def _write_all(descriptor: int, data: memoryview, offset: int) -> None:
    while data:
        count = os.pwrite(descriptor, data, offset)
        data, offset = data[count:], offset + count


def open_part(path: Path, layout: Layout, piece_map: PieceMap, umask: int) -> Part:
    """Open the file or folder of a download. `umask` decides the mode of the complete files. Raises OSError."""
    if layout.kind == "file":
        return PartFile(path, layout, umask)
    return PartFolder(path, layout, piece_map, umask)


def make_part(path: Path, layout: Layout, holes: PieceSet, umask: int) -> list[int]:
    """Make the file or folder of a download, and reserve its room, except for the pieces in `holes`. Return the inodes
    for its piece map: that of `path`, then each file's, 0 for files that are not made yet. Raises OSError."""
    ranges = _ranges_to_reserve(layout, holes)
    if layout.kind == "file":
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        try:
            return [_reserve(descriptor, layout.size_bytes, ranges.get(0, ()))]
        finally:
            os.close(descriptor)
    path.mkdir(mode=0o700)
    with RootFolder(path) as root:
        inodes = [os.fstat(root.descriptor).st_ino]
        for file_index, entry in enumerate(layout.files):
            if entry.size_bytes < RESERVE_BYTES_MIN:
                inodes.append(0)
                continue
            descriptor = _make(root, entry, umask)
            try:
                inodes.append(_reserve(descriptor, entry.size_bytes, ranges.get(file_index, ())))
            finally:
                os.close(descriptor)
        return inodes


def _ranges_to_reserve(layout: Layout, holes: PieceSet) -> dict[int, list[tuple[int, int]]]:
    """Return the ranges (offset, end) of each large file that are outside `holes`."""
    if not holes:
        return {
            file_index: [(0, entry.size_bytes)]
            for file_index, entry in enumerate(layout.files)
            if entry.size_bytes >= RESERVE_BYTES_MIN
        }
    ranges: dict[int, list[tuple[int, int]]] = {}
    for index in range(layout.pieces):
        if holes >> index & 1:
            continue
        for file_index, offset, length in layout.spans(index):
            if layout.files[file_index].size_bytes < RESERVE_BYTES_MIN:
                continue
            known = ranges.setdefault(file_index, [])
            start = known.pop()[0] if known and known[-1][1] == offset else offset
            known.append((start, offset + length))
    return ranges


def remove_part(part: Path) -> None:
    """Delete an unfinished download, and the previous version that it replaced. Missing files are no error."""
    for path in (part, replaced_path(part)):
        with suppress(OSError):
            if path.is_dir() and not path.is_symlink():
                for _, _, _, folder in os.fwalk(path):
                    with suppress(OSError):  # a read-only folder cannot be emptied
                        os.fchmod(folder, 0o700)
                shutil.rmtree(path, ignore_errors=True)
            else:
                path.unlink()


def find_doubtful(path: Path, layout: Layout, piece_map: PieceMap, umask: int) -> PieceSet | None:
    """Return the pieces that must be hashed, because another program may have replaced their file. Return None if
    `path` is no part of this layout. What cannot be a file of the part is deleted, and its pieces are removed from the
    map. Raises OSError if the files cannot be read now."""
    try:
        present = os.lstat(path)
    except FileNotFoundError:
        return None
    if layout.kind == "file":
        if not stat.S_ISREG(present.st_mode) or present.st_size != layout.size_bytes:
            return None
        if present.st_ino == piece_map.inodes[0]:
            return 0
        return piece_map.mask if present.st_nlink == 1 else None
    if not stat.S_ISDIR(present.st_mode):
        return None
    doubtful = missing = 0
    new_inodes: dict[int, int] = {}
    with RootFolder(path) as root:
        for file_index, entry in enumerate(layout.files):
            inode = piece_map.inodes[file_index + 1]
            try:
                found = _status(root, entry)
                if inode and found is not None and found.st_size == entry.size_bytes:
                    if found.st_ino == inode:
                        continue
                    if found.st_nlink == 1:  # otherwise it is also a file of another program
                        os.close(_make(root, entry, umask))  # it exists, and gets its mode
                        doubtful |= _pieces_of(layout, file_index)
                        new_inodes[file_index + 1] = found.st_ino
                        continue
                root.remove(entry.path)
            except OSError as error:
                if error.errno in _WRONG_TYPE:
                    return None
                if error.errno != errno.ENOENT:
                    raise
            # Also if the map has no inode for the file: after a power failure, it may still have the bits of the file's
            # pieces.
            missing |= _pieces_of(layout, file_index)
            if inode:
                new_inodes[file_index + 1] = 0
    if missing & piece_map.mask:
        piece_map.remove(indices_of(missing & piece_map.mask))
    piece_map.set_inodes(new_inodes)
    return doubtful & piece_map.mask


def _pieces_of(layout: Layout, file_index: int) -> PieceSet:
    pieces = layout.pieces_of_file(file_index)
    return (1 << pieces.stop) - (1 << pieces.start)


def _status(root: RootFolder, entry: FileEntry) -> os.stat_result | None:
    """Return the status of an entry's file; None if it is no regular file. Raises OSError."""
    try:
        descriptor = root.open(entry.path, os.O_RDWR | os.O_NONBLOCK)
    except OSError as error:
        if error.errno in (errno.ELOOP, errno.EISDIR, errno.ENXIO):
            return None
        raise
    try:
        return os.fstat(descriptor)
    finally:
        os.close(descriptor)


def _make(root: RootFolder, entry: FileEntry, umask: int) -> int:
    """Make a file with its final mode, and return its descriptor. The mode of the root folder keeps other users out."""
    flags = os.O_RDWR | os.O_CREAT | os.O_NONBLOCK
    descriptor = root.open(entry.path, flags, make_folders=True)
    try:
        os.fchmod(descriptor, _mode(entry, umask))
    except OSError:
        os.close(descriptor)
        raise
    return descriptor


def _mode(entry: FileEntry, umask: int) -> int:
    return (0o777 if entry.executable else 0o666) & ~umask


def _reserve(descriptor: int, size_bytes: int, ranges: Iterable[tuple[int, int]]) -> int:
    """Give an open file its size, and return its inode. Reserve the blocks of `ranges` if the file system supports that;
    otherwise the file is sparse. (`os.posix_fallocate` is not used, because without that support it writes into every
    block.)"""
    os.ftruncate(descriptor, size_bytes)
    if size_bytes >= RESERVE_BYTES_MIN and hasattr(_libc, "fallocate"):
        for start, end in ranges:
            if _libc.fallocate(descriptor, 0, ctypes.c_longlong(start), ctypes.c_longlong(end - start)) != 0:
                error = _last_error()
                if error.errno not in (errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL, errno.ENODEV):
                    raise error
                break
    return os.fstat(descriptor).st_ino


def _raise(error: OSError) -> None:
    raise error


def _last_error() -> OSError:
    code = ctypes.get_errno()
    return OSError(code, os.strerror(code))
