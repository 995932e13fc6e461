"""The file system abstraction of a Raft node, and the background thread that performs its writes.

The journal and the snapshot store access the disk only through the `Disk`, `File` and `Syncer` protocols.
`FolderDisk` and `ThreadSyncer` are the real implementations. The simulation substitutes disks that fail, fill
up or lose unsynced data.

While the node is running, only the sync thread writes, syncs, renames and removes files, so the event loop
never waits for an fsync.
"""

from __future__ import annotations

import errno
import os
import queue
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Protocol

from cluster.consensus import ConsensusStartError
from trimaran.system import locks
from trimaran.system.durable_files import drop_cache, sync_all, sync_data
from trimaran.system.entries import DirEntryRef, list_folder, open_folder, rename_over
from trimaran.system.files import file_status, open_for_reading, open_for_update, read_at
from trimaran.system.ownership import make_private_folder


class DiskFullError(OSError):
    """The disk is full, or no file descriptor is available. No data was lost, and the write can be retried."""


class File(Protocol):
    """A file opened for appending or reading. Only `sync` makes writes survive a power failure."""

    def append(self, data: bytes | bytearray) -> None:
        """Append all of `data`. After a `DiskFullError`, the file has its previous length."""

    def size(self) -> int: ...

    def read_at(self, offset: int, length: int) -> bytes: ...

    def truncate(self, size: int) -> None: ...

    def sync(self) -> None:
        """Block until all data is durable. Call this on the sync thread, or during startup."""

    def close(self) -> None: ...


class Disk(Protocol):
    """The data folder of one node. It is flat: file names contain no path separators."""

    def list(self) -> list[str]: ...

    def open_append(self, name: str) -> File:
        """Open a file for appending, reading and truncating, creating it if necessary."""

    def open_read(self, name: str) -> File:
        """Open a file for reading, bypassing stale data in the page cache. Raises `FileNotFoundError`."""

    def remove(self, name: str) -> None: ...

    def rename(self, old: str, new: str) -> None: ...

    def sync_folder(self) -> None:
        """Make earlier file creations, renames and removals durable."""


class Syncer(Protocol):
    """Runs blocking disk operations off the event loop, in FIFO order."""

    @property
    def current_operation(self) -> object | None:
        """An object whose identity stands for the operation in progress, or None if there is none."""

    def submit(self, work: Callable[[], None], done: Callable[[OSError | None], None]) -> None:
        """Run `work`, then call `done` on the event loop with the error that `work` raised, or with None."""

    def close(self) -> None: ...


_FULL = frozenset({errno.ENOSPC, errno.EDQUOT})
# Running out of file descriptors is treated like a full disk, because it can also be temporary.
_NO_FILE = _FULL | {errno.EMFILE, errno.ENFILE}
_COARSEST_TIMESTAMP_SECONDS = 2.0


class FolderFile:
    def __init__(self, name: str, descriptor: int) -> None:
        self._name = name
        self._descriptor = descriptor
        self._size = file_status(descriptor).st_size

    def append(self, data: bytes | bytearray) -> None:
        rest = memoryview(data)
        try:
            while rest:
                rest = rest[os.write(self._descriptor, rest) :]
        except OSError as error:
            os.ftruncate(self._descriptor, self._size)
            if error.errno in _FULL:
                raise DiskFullError(error.errno, "no space left on device", self._name) from error
            raise
        self._size += len(data)

    def size(self) -> int:
        return self._size

    def read_at(self, offset: int, length: int) -> bytes:
        parts = []
        while length > 0 and (part := read_at(self._descriptor, length, offset)):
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
    """A `NodeDisk` backed by a real folder, on which this process holds an exclusive lock until `close`.

    Raises `ConsensusStartError` if the folder is inaccessible or locked by another process.
    """

    LOCK = "lock"

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._descriptors = ExitStack()
        try:
            make_private_folder(folder, parents=True)
            self._folder_descriptor = open_folder(folder)
        except OSError as error:
            raise ConsensusStartError(
                f"The data folder {folder} cannot be used: {error.strerror}. Check its path and permissions."
            ) from error
        self._descriptors.callback(os.close, self._folder_descriptor)
        try:
            lock = open_for_update(self.LOCK, folder=self._folder_descriptor)
            self._descriptors.callback(os.close, lock)
            locks.lock(lock, waits=False)
            # Nothing writes this file, and no program can set the time of a file's last change.
            self.origin = str(file_status(lock).st_ctime_ns)
        except OSError as error:
            self.close()
            if isinstance(error, BlockingIOError):
                raise ConsensusStartError(
                    f"The data folder {folder} is in use by another process. "
                    "Stop that process, or give this node its own folder."
                ) from error
            raise ConsensusStartError(
                f"The data folder {folder} cannot be locked: {error.strerror}. Check its permissions and that its "
                "file system supports locks."
            ) from error

    def list(self) -> list[str]:
        return sorted(list_folder(self._folder_descriptor))  # The folder may have been renamed.

    def was_rewritten(self, name: str) -> bool:
        descriptor = open_for_reading(name, folder=self._folder_descriptor)
        try:
            status = file_status(descriptor)
        finally:
            os.close(descriptor)
        # A write sets both times. A backup tool sets the time of modification back afterwards.
        return status.st_ctime - status.st_mtime > _COARSEST_TIMESTAMP_SECONDS

    def open_append(self, name: str) -> FolderFile:
        try:
            descriptor = open_for_update(name, folder=self._folder_descriptor, appends=True)
        except OSError as error:
            if error.errno in _NO_FILE:
                raise DiskFullError(error.errno, os.strerror(error.errno), name) from error
            raise
        return FolderFile(name, descriptor)

    def open_read(self, name: str) -> FolderFile:
        descriptor = open_for_reading(name, folder=self._folder_descriptor)
        try:
            # After a failed fsync, the page cache may differ from the disk. Flush and then drop the cache, so
            # that reads return what is really on disk.
            sync_data(descriptor)
            drop_cache(descriptor)
        except OSError:
            os.close(descriptor)
            raise
        return FolderFile(name, descriptor)

    def remove(self, name: str) -> None:
        DirEntryRef(self._folder_descriptor, name).unlink()

    def rename(self, old: str, new: str) -> None:
        rename_over(DirEntryRef(self._folder_descriptor, old), DirEntryRef(self._folder_descriptor, new))

    def sync_folder(self) -> None:
        sync_all(self._folder_descriptor)

    def close(self) -> None:
        """Unlock the folder. Close the journal and the snapshot store first."""
        self._folder_descriptor = -1  # Makes a late call fail instead of using a recycled descriptor.
        self._descriptors.close()


class ThreadSyncer:
    """A `Syncer` with one worker thread, called the sync thread.

    `report` must schedule a call on the event loop from another thread, like `loop.call_soon_threadsafe`.
    """

    def __init__(self, report: Callable[..., object]) -> None:
        self._report = report
        self.current_operation: object | None = None  # Only the sync thread sets this.
        self._queue: queue.SimpleQueue[tuple[Callable[[], None], Callable[[OSError | None], None]] | None]
        self._queue = queue.SimpleQueue()
        self._thread = threading.Thread(target=self._run, name="raft-sync", daemon=True)
        self._thread.start()

    def submit(self, work: Callable[[], None], done: Callable[[OSError | None], None]) -> None:
        self._queue.put((work, done))

    def close(self) -> None:
        """Finish the submitted work and join the thread. Blocks."""
        self._queue.put(None)
        self._thread.join()

    def _run(self) -> None:
        while (item := self._queue.get()) is not None:
            work, done = item
            self.current_operation = item
            outcome: OSError | None = None
            try:
                work()
            except OSError as error:
                outcome = error
            except Exception as error:  # Report bugs too, so that callers do not wait forever.
                outcome = OSError(errno.EIO, f"{type(error).__name__}: {error}")
            self.current_operation = None
            with suppress(RuntimeError):  # Raised if the event loop is closed.
                self._report(done, outcome)
