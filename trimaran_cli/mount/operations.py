"""The FUSE operations of a mount.

The inode number of a file is a keyed hash of its path and its state, so an inode never changes. The kernel can therefore
cache its pages, and a file that is open or mapped keeps its content when a new version takes its path. A directory
keeps its inode, so that a shell in it sees new versions.
"""

from __future__ import annotations

import errno
import os
import secrets
import stat
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import partial
from itertools import count
from typing import Any, Final

import pyfuse3
import trio
from msgspec.structs import replace

from trimaran.client import Client
from trimaran.errors import TrimaranError
from trimaran.open_file import OpenFile
from trimaran.reports import Entry
from trimaran_cli.mount.tree import MountedTree

CURSORS_MAX: Final = 16  # Each buffers up to 4 MiB.
FOLLOW_SECONDS: Final = 1.0  # How long the kernel trusts a name, unless the mount is pinned.
FOREVER_SECONDS: Final = 1e6
BLOCK_BYTES: Final = 128 << 10
NAME_BYTES_MAX: Final = 255
_MODES: Final = {"folder": stat.S_IFDIR | 0o755, "file": stat.S_IFREG | 0o644, "link": stat.S_IFLNK | 0o777}


@dataclass(slots=True)
class _Node:
    path: str
    entry: Entry  # From the latest version that is known to have this inode.
    lookups: int = 0  # The kernel's references.
    compared_with: Entry | None = None  # The top in which `_read_range` has last looked for the file.


class Operations(pyfuse3.Operations):
    """Serves a tree. A file's handle is its inode number. `on_error` gets the path and the cause of each I/O error."""

    def __init__(
        self,
        client: Client,
        tree: MountedTree,
        owner: os.stat_result,
        on_error: Callable[[str, TrimaranError], None],
    ) -> None:
        super().__init__()
        self._files, self._tree, self._on_error = client.files, tree, on_error
        self._owner, self._secret = owner, secrets.token_hex()
        root = Entry(
            group="", group_id=0, name="", version=0, manifest_id="", path="", kind="folder", size_bytes=0,
            modified_at=datetime.now().astimezone().isoformat(),
        )  # fmt: skip
        self._nodes = {pyfuse3.ROOT_INODE: _Node("", root, lookups=1)}
        self._directories: dict[int, tuple[str, list[tuple[str, Entry]]]] = {}  # The open ones, by handle.
        self._handles = count()
        # The sequential readers, by inode and the offset at which each continues, oldest first.
        self._cursors: dict[tuple[int, int], tuple[OpenFile, trio.Lock]] = {}
        self.read_inodes: set[int] = set()  # Those of which the kernel may have pages.

    async def _call[T](self, path: str, work: Callable[[], T]) -> T:
        try:
            result: T = await trio.to_thread.run_sync(work, abandon_on_cancel=True)
        except TrimaranError as error:
            self._on_error(path, error)
            # A program must take only a path that is known not to exist for missing.
            raise pyfuse3.FUSEError(errno.ENOENT if error.code == "no-such-path" else errno.EIO) from None
        return result

    async def _find(self, path: str) -> Entry:
        entry = self._tree.known(path) or await self._call(path, partial(self._tree.find, path))
        if entry is None:
            raise pyfuse3.FUSEError(errno.ENOENT)
        return entry

    def _inode(self, path: str, entry: Entry) -> int:
        state = ""
        if entry.kind != "folder":
            content = entry.target or entry.file_hash or entry.manifest_id
            state = f"{entry.kind} {entry.size_bytes} {entry.is_executable} {entry.modified_at} {content}"
        # The hash of a string is SipHash. The secret keeps a member from choosing two files with the same one.
        return hash(f"{self._secret}{path}\0{state}") % (1 << 62) | 1 << 62

    def _attributes(self, inode: int, entry: Entry) -> Any:
        found = pyfuse3.EntryAttributes()
        found.st_ino, found.st_uid, found.st_gid = inode, self._owner.st_uid, self._owner.st_gid
        found.st_mode = _MODES[entry.kind] | (0o111 if entry.is_executable else 0)
        found.st_size = size_bytes = entry.size_bytes if entry.kind == "file" else len(entry.target.encode())
        # `cp` and `tar` would take a file with fewer blocks for sparse.
        found.st_blksize, found.st_blocks = BLOCK_BYTES, -(-size_bytes // 512)
        milliseconds = round(datetime.fromisoformat(entry.modified_at).timestamp() * 1000)
        found.st_atime_ns = found.st_mtime_ns = found.st_ctime_ns = milliseconds * 1_000_000
        seconds = FOREVER_SECONDS if self._tree.is_pinned else FOLLOW_SECONDS
        found.entry_timeout = 0 if entry.kind == "file" and not entry.file_hash else seconds
        found.attr_timeout = seconds if entry.kind == "folder" else FOREVER_SECONDS
        return found

    def _reference(self, inode: int, path: str, entry: Entry) -> None:
        node = self._nodes.setdefault(inode, _Node(path, entry))
        node.entry, node.lookups = entry, node.lookups + 1

    async def lookup(self, parent_inode: int, name: bytes, _context: object) -> Any:
        try:
            path = f"{self._nodes[parent_inode].path}/{name.decode()}".removeprefix("/")
        except UnicodeDecodeError:
            raise pyfuse3.FUSEError(errno.ENOENT) from None
        entry = await self._find(path)
        self._reference(inode := self._inode(path, entry), path, entry)
        return self._attributes(inode, entry)

    async def forget(self, inodes: Sequence[tuple[int, int]]) -> None:
        for inode, lookups in inodes:
            self._nodes[inode].lookups -= lookups
            if self._nodes[inode].lookups <= 0 and inode != pyfuse3.ROOT_INODE:
                del self._nodes[inode]
                self.read_inodes.discard(inode)

    async def getattr(self, inode: int, _context: object) -> Any:
        node = self._nodes[inode]
        current = self._tree.known(node.path) if node.entry.kind == "folder" else None
        return self._attributes(inode, current if current and current.kind == "folder" else node.entry)

    async def readlink(self, inode: int, _context: object) -> bytes:
        """`check_link` has made sure that the target stays in its share."""
        return self._nodes[inode].entry.target.encode()

    async def statfs(self, _context: object) -> Any:
        found = pyfuse3.StatvfsData()
        found.f_bsize, found.f_frsize, found.f_namemax = BLOCK_BYTES, BLOCK_BYTES, NAME_BYTES_MAX
        return found

    async def opendir(self, inode: int, _context: object) -> int:
        path = self._nodes[inode].path
        children = await self._call(path, partial(self._tree.children, path))
        self._directories[handle := next(self._handles)] = path, list(children.items())
        return handle

    async def readdir(self, handle: int, start: int, token: object) -> None:
        folder, children = self._directories[handle]
        for position in range(start, len(children)):
            name, entry = children[position]
            inode = self._inode(path := f"{folder}/{name}".removeprefix("/"), entry)
            if not pyfuse3.readdir_reply(token, name.encode(), self._attributes(inode, entry), position + 1):
                return
            self._reference(inode, path, entry)

    async def releasedir(self, handle: int) -> None:
        del self._directories[handle]

    async def open(self, inode: int, _flags: int, _context: object) -> Any:
        node = self._nodes[inode]
        if inode in self.read_inodes:  # Its cached pages must not outlive a withdrawal.
            await self._call(node.path, lambda: self._files._read(node.entry, 0, 0, lambda _: None))
        return pyfuse3.FileInfo(fh=inode, keep_cache=True)

    async def read(self, inode: int, offset: int, size_bytes: int) -> bytes:
        node = self._nodes[inode]
        self.read_inodes.add(inode)
        # The kernel sends the reads of one reader ahead, and those of a program's threads interleaved.
        file, lock = cursor = self._cursors.pop((inode, offset), None) or (
            OpenFile(lambda _, start, end: self._read_range(node, start, end), node.entry),
            trio.Lock(),
        )
        if offset + size_bytes < node.entry.size_bytes:
            self._cursors[inode, offset + size_bytes] = cursor
        if len(self._cursors) > CURSORS_MAX:
            del self._cursors[next(iter(self._cursors))]
        async with lock:
            file.seek(offset)
            if file.has_buffered(size_bytes):
                return file.read(size_bytes)
            return await self._call(node.path, partial(file.read, size_bytes))

    def _read_range(self, node: _Node, start: int, end: int) -> bytes:
        """Read from the current version if it has the same content, because the opened one may soon be pruned. Blocks."""
        top, _ = self._tree.locate(node.path)
        if top is not None and top.manifest_id != node.entry.manifest_id and top != node.compared_with:
            node.compared_with = top
            current = self._tree.find(node.path)
            is_same = current and current.file_hash == node.entry.file_hash != ""
            if current and is_same and current.size_bytes == node.entry.size_bytes:
                node.entry = replace(
                    current, modified_at=node.entry.modified_at, is_executable=node.entry.is_executable
                )
        return self._files.read_bytes(node.entry, start, end)

    async def release(self, _handle: int) -> None:
        """Nothing belongs to a handle."""
