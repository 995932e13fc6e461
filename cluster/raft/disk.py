"""The files of a node, and the thread that writes them.

Journal and snapshots use the disk only through the protocols `Disk`, `File` and `Syncer`. `FolderDisk` and
`ThreadSyncer` implement them for a real folder. The simulation (`chaos_tests/simulation/disk.py`) implements disks
that fail, fill up, or lose what was not synced.

Once the node runs, only the sync thread writes, syncs, renames and removes files, so that the event loop never waits
for a disk.
"""

from __future__ import annotations

import errno
import fcntl
import os
import queue
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Protocol

from cluster.api.durable_files import drop_cache, sync_all, sync_data
from cluster.consensus import ConsensusStartError


class DiskFullError(OSError):
    """There is no room, or no file descriptor for a new file. No data is lost, and the write can be repeated later."""


class File(Protocol):
    """A file opened for appending or reading. Only `sync` makes writes survive a power failure."""

    def append(self, data: bytes | bytearray) -> None:
        """Append all of `data`. After a `DiskFullError` the file has its former length."""

    def size(self) -> int: ...

    def read_at(self, offset: int, length: int) -> bytes: ...

    def truncate(self, size: int) -> None: ...

    def sync(self) -> None:
        """Wait until all data is on the disk. Called on the sync thread, or before the node has joined."""

    def close(self) -> None: ...


class Disk(Protocol):
    """The data folder of one node. File names have no separators."""

    def list(self) -> list[str]: ...

    def open_append(self, name: str) -> File:
        """Open a file for appending, reading and truncating. Creates it if it is missing."""

    def open_read(self, name: str) -> File:
        """Open a file for reading, past the kernel's cache. Raises `FileNotFoundError`."""

    def remove(self, name: str) -> None: ...

    def rename(self, old: str, new: str) -> None: ...

    def sync_folder(self) -> None: ...


class Syncer(Protocol):
    """Runs blocking disk work outside the event loop, in the order of submission."""

    def submit(self, work: Callable[[], None], done: Callable[[OSError | None], None]) -> None:
        """Run `work`, then call `done` on the event loop, with the error that `work` raised or None."""

    def close(self) -> None: ...


_FULL = frozenset({errno.ENOSPC, errno.EDQUOT})
# Without free descriptors no file can be created. Like a full disk, that can end while the node waits.
_NO_FILE = _FULL | {errno.EMFILE, errno.ENFILE}


class FolderFile:
    """A real file."""

    def __init__(self, name: str, descriptor: int) -> None:
        self._name = name
        self._descriptor = descriptor
        self._size = os.fstat(descriptor).st_size

    def append(self, data: bytes | bytearray) -> None:
        rest = memoryview(data)
        try:
            while rest:
                rest = rest[os.write(self._descriptor, rest) :]
        except OSError as error:
            os.ftruncate(self._descriptor, self._size)
            if error.errno in _FULL:
                raise DiskFullError(error.errno, "no room left", self._name) from error
            raise
        self._size += len(data)

    def size(self) -> int:
        return self._size

    def read_at(self, offset: int, length: int) -> bytes:
        parts = []
        while length > 0 and (part := os.pread(self._descriptor, length, offset)):
            parts.append(part)
            offset += len(part)
            length -= len(part)
        return parts[0] if len(parts) == 1 else b"".join(parts)

    def truncate(self, size: int) -> None:
        os.ftruncate(self._descriptor, size)
        self._size = size

    def sync(self) -> None:
        sync_data(self._descriptor)

    def close(self) -> None:
        if self._descriptor >= 0:
            descriptor, self._descriptor = self._descriptor, -1
            os.close(descriptor)


class FolderDisk:
    """A real folder, locked by this process until `close`.

    Raises `ConsensusStartError` if another process has locked it, or if it cannot be used.
    """

    LOCK = "lock"

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._descriptors = ExitStack()
        try:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            self._folder_descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        except OSError as error:
            raise ConsensusStartError(
                f"The data folder {folder} cannot be used: {error.strerror}. Check its path and its permissions."
            ) from error
        self._descriptors.callback(os.close, self._folder_descriptor)
        try:
            lock = self._open(self.LOCK, os.O_RDWR | os.O_CREAT)
            self._descriptors.callback(os.close, lock)
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            self.close()
            if isinstance(error, BlockingIOError):
                raise ConsensusStartError(
                    f"The data folder {folder} is in use by another process. Only one node may run on it: "
                    "stop the other one first, or give this one a folder of its own."
                ) from error
            raise ConsensusStartError(
                f"The data folder {folder} cannot be locked: {error.strerror}. Check its permissions and that its "
                "file system supports locks."
            ) from error

    def list(self) -> list[str]:
        return sorted(os.listdir(self._folder_descriptor))  # noqa: PTH208 - by descriptor: the folder may be renamed

    def open_append(self, name: str) -> FolderFile:
        try:
            descriptor = self._open(name, os.O_RDWR | os.O_CREAT | os.O_APPEND)
        except OSError as error:
            if error.errno in _NO_FILE:
                raise DiskFullError(error.errno, os.strerror(error.errno), name) from error
            raise
        return FolderFile(name, descriptor)

    def open_read(self, name: str) -> FolderFile:
        descriptor = self._open(name, os.O_RDONLY)
        try:
            # After a failed sync the kernel's cache may differ from the disk. Write what is not written yet, and drop
            # the cache, so that reading shows what is on the disk.
            sync_data(descriptor)
            drop_cache(descriptor)
        except OSError:
            os.close(descriptor)
            raise
        return FolderFile(name, descriptor)

    def remove(self, name: str) -> None:
        os.unlink(name, dir_fd=self._folder_descriptor)

    def rename(self, old: str, new: str) -> None:
        os.rename(old, new, src_dir_fd=self._folder_descriptor, dst_dir_fd=self._folder_descriptor)

    def sync_folder(self) -> None:
        sync_all(self._folder_descriptor)

    def close(self) -> None:
        """Unlock the folder. Journal and snapshots must be closed before."""
        self._folder_descriptor = -1  # a late call then fails, instead of reaching another folder
        self._descriptors.close()

    def _open(self, name: str, flags: int) -> int:
        return os.open(name, flags | os.O_CLOEXEC, 0o600, dir_fd=self._folder_descriptor)


class ThreadSyncer:
    """The sync thread.

    `report` calls a function on the event loop from another thread, as `loop.call_soon_threadsafe` does.
    """

    def __init__(self, report: Callable[..., object]) -> None:
        self._report = report
        self._queue: queue.SimpleQueue[tuple[Callable[[], None], Callable[[OSError | None], None]] | None]
        self._queue = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="raft-sync", daemon=True)
        self._thread.start()

    def submit(self, work: Callable[[], None], done: Callable[[OSError | None], None]) -> None:
        self._queue.put((work, done))

    def close(self) -> None:
        """Finish the submitted work, then end the thread."""
        self._queue.put(None)
        self._thread.join()

    def _run(self) -> None:
        while (item := self._queue.get()) is not None:
            work, done = item
            outcome: OSError | None = None
            try:
                work()
            except OSError as error:
                outcome = error
            except Exception as error:  # report a bug too: the callers must not wait for ever
                outcome = OSError(errno.EIO, f"{type(error).__name__}: {error}")
            with suppress(RuntimeError):  # the event loop is closed
                self._report(done, outcome)
