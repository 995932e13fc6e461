"""Downloads one magnet link or torrent file.

Data is staged in a hidden folder next to the target. No resume data is kept: after an interruption,
libtorrent rehashes the existing files.

The torrent chooses the target's name, so `reject_homes` keeps it from writing into a home.
`reject_unsafe_target` keeps it from planting a startup file.
"""

from __future__ import annotations

import asyncio
import errno
import math
import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import NoneType
from typing import Any, Final

from peer.errors import system_error
from peer.paths import staging_name
from peer.storage.unsafe_paths import reject_homes, reject_unsafe_target
from peer.torrent.process import SessionProcess, session_process
from trimaran.errors import ConflictError, TrimaranError, UsageError
from trimaran.network.proxy import proxy_for
from trimaran.reports import OnProgress, Progress, State, TorrentResult
from trimaran.structs import FrozenStruct
from trimaran.system.durable_files import sync_data, sync_folder
from trimaran.system.entries import Tree, open_folder, pinned_path, remove_tree, rename_new
from trimaran.system.files import file_status, open_regular_file
from trimaran.system.ownership import is_owned_by_user, make_own_folder
from trimaran.tasks import finish_in_thread

REPORT_SECONDS: Final = 0.25
# The DHT reveals to many nodes who downloads what, so it is a fallback for when trackers and explicit peers
# yield no connection.
DHT_AFTER_SECONDS: Final = 10.0


class TorrentRequest(FrozenStruct):
    """The request. `source` is a magnet link, or the path of a torrent file."""

    source: str
    name: str  # The name that progress reports show.
    folder: Path
    home: Path  # The user's Trimaran home, which the download must not write to.
    down_bytes_per_second: int = 0  # 0 means unlimited.
    up_bytes_per_second: int = 0


class _Source(FrozenStruct):
    problem: str = ""
    info_hash: str = ""
    has_sources: bool = False  # It names trackers, peers or web seeds.


class _Status(FrozenStruct):
    has_metadata: bool
    is_checking: bool
    is_complete: bool
    peers: int
    done_bytes: int
    size_bytes: int  # It is 0 until the metadata has arrived.
    received_bytes: int
    bytes_per_second: int


class _Metadata(FrozenStruct):
    name: str
    size_bytes: int
    is_private: bool
    file_sizes: dict[str, int]


async def download(request: TorrentRequest, on_progress: OnProgress) -> TorrentResult:
    """Download into a staging folder, and then rename the result into place. Raises `TrimaranError`.

    An existing target is verified and never overwritten. After a cancellation, the next call resumes.
    """
    message = "starting libtorrent"  # Its first start downloads it.
    on_progress(
        Progress(
            group="", name=request.name, state=State.WAITING, done_bytes=0, size_bytes=0, message=message
        )
    )
    try:
        with ExitStack() as pins:  # They outlast the subprocess, which writes through them.
            async with session_process() as session:
                return await _Downloader(request, session, on_progress).run(pins)
    except OSError as error:
        raise system_error(error) from error


@dataclass
class _Downloader:
    """Runs one download. Stop the session before moving or deleting staged files, because it may be writing them."""

    _request: TorrentRequest
    _session: SessionProcess
    _on_progress: OnProgress
    _dht_start_time: float = math.inf  # Monotonic.

    async def run(self, pins: ExitStack) -> TorrentResult:
        request, session, started_at = self._request, self._session, time.monotonic()
        source = await session.call(_Source, "read", request.source)
        if source.problem:
            raise _invalid(request.source, source.problem)
        self._dht_start_time = started_at + (DHT_AFTER_SECONDS if source.has_sources else 0.0)
        staging = request.folder / staging_name(source.info_hash)
        pinned = await finish_in_thread(pins.enter_context, _pinned_staging(staging))
        await session.call(NoneType, "start", pinned.as_posix(), _settings(request), False)
        status = await self._wait(lambda status: status.has_metadata)
        metadata = await session.call(_Metadata, "metadata")
        target = request.folder / metadata.name
        try:
            await asyncio.to_thread(reject_homes, request.home, target)
            await asyncio.to_thread(reject_unsafe_target, target)
        except TrimaranError:
            await self._discard(staging)
            raise
        if metadata.is_private:
            self._dht_start_time = math.inf  # A private torrent must not use the DHT (BEP 27).
        if await asyncio.to_thread(os.path.lexists, target):
            await self._discard(staging)
            await self._check_existing(target, metadata)
        else:
            status = await self._wait(lambda status: status.is_complete)
            await session.call(NoneType, "stop")
            await finish_in_thread(_move_into_place, staging, target)
        return TorrentResult(
            path=target.as_posix(),
            size_bytes=metadata.size_bytes,
            verified=True,
            seconds=time.monotonic() - started_at,
            info_hash=source.info_hash,
            received_bytes=status.received_bytes,
        )

    async def _wait(self, is_reached: Callable[[_Status], bool]) -> _Status:
        """Report progress until `is_reached(status)` is true, and return that status."""
        while not is_reached(status := await self._session.call(_Status, "status")):
            self._on_progress(_progress(self._request.name, status))
            if not status.peers and time.monotonic() >= self._dht_start_time:
                await self._session.call(NoneType, "enable_dht")
            await asyncio.sleep(REPORT_SECONDS)
        return status

    async def _discard(self, staging: Path) -> None:
        await self._session.call(NoneType, "stop")
        await asyncio.to_thread(remove_tree, staging)

    async def _check_existing(self, target: Path, metadata: _Metadata) -> None:
        """Verify that an existing target is the complete download. Raises TrimaranError if it is not.

        Sizes are compared first, because libtorrent would create missing files and truncate oversized files.
        """
        if await asyncio.to_thread(_file_sizes, target) != metadata.file_sizes:
            raise _conflict(target)
        self._dht_start_time = math.inf
        # Without settings, the session listens on no port.
        await self._session.call(NoneType, "start", target.parent.as_posix(), {}, True)
        if not (await self._wait(lambda status: not status.is_checking)).is_complete:
            raise _conflict(target)


def _settings(request: TorrentRequest) -> dict[str, Any]:
    """Return libtorrent's settings for a download. It cannot exempt single hosts from the proxy. Raises OSError."""
    settings = {
        "listen_interfaces": "0.0.0.0:0,[::]:0",
        "download_rate_limit": request.down_bytes_per_second,
        "upload_rate_limit": request.up_bytes_per_second,
    }
    if (proxy := proxy_for("")) is None:
        return settings
    return settings | {
        "proxy_type": f"{proxy.scheme}_pw" if proxy.user else proxy.scheme,
        "proxy_hostname": proxy.host,
        "proxy_port": proxy.port,
        "proxy_username": proxy.user or "",
        "proxy_password": proxy.password or "",
    }


@contextmanager
def _pinned_staging(folder: Path) -> Iterator[Path]:
    """Create a staging folder, and yield a path that is pinned to it, or `folder` itself if the system has none.

    libtorrent follows symlinks, and in a multi-user directory another user could swap the folder for one that
    contains links.
    """
    folder.parent.mkdir(parents=True, exist_ok=True)
    make_own_folder(folder)
    descriptor = open_folder(folder, follows_links=False)
    try:
        if not is_owned_by_user(file_status(descriptor), folder.parent):
            raise OSError(errno.EPERM, "another user replaced the folder", folder.as_posix())
        yield pinned_path(descriptor) or folder
    finally:
        os.close(descriptor)


def _move_into_place(staging: Path, target: Path) -> None:
    _sync(staging)
    try:
        with Tree(staging) as part, Tree(target.parent) as folder:
            rename_new(part.at(target.name), folder.at(target.name))
    except FileExistsError:
        raise _conflict(target) from None
    remove_tree(staging)
    sync_folder(target.parent)


def _invalid(source: str, problem: str) -> TrimaranError:
    kind = "magnet link" if source.startswith("magnet:") else "torrent file"
    return UsageError(
        f"{source[:300]} is not a valid {kind}: {problem}.",
        code="bad-torrent",
        hint="Get it again from its source.",
    )


def _progress(name: str, status: _Status) -> Progress:
    message = ""
    if status.is_checking:
        state = State.VERIFYING
    elif status.peers:
        state = State.DOWNLOADING
        message = "" if status.has_metadata else "fetching metadata"
    else:
        state, message = State.WAITING, "no peer with this download was found yet"
    rate = status.bytes_per_second
    return Progress(
        group="",
        name=name,
        state=state,
        done_bytes=status.done_bytes,
        size_bytes=status.size_bytes,
        rate_bytes_per_second=rate,
        seconds_left=(status.size_bytes - status.done_bytes) / rate if rate else None,
        peers=status.peers,
        message=message,
    )


def _file_sizes(target: Path) -> dict[str, int]:
    """Return the size of every file at or below `target`, keyed by its path relative to the parent of `target`."""
    files = [target] if target.is_file() else [path for path in target.rglob("*") if path.is_file()]
    return {path.relative_to(target.parent).as_posix(): path.stat().st_size for path in files}


def _sync(folder: Path) -> None:
    """Flush all files and directories below `folder` to disk."""
    for path, _, names in os.walk(folder):
        for name in names:
            with open_regular_file(f"{path}/{name}", follows_links=False) as descriptor:
                sync_data(descriptor)
        sync_folder(Path(path))


def _conflict(target: Path) -> TrimaranError:
    return ConflictError(
        f"{target} exists and has other content. It was left as it is.",
        code="target-exists",
        hint="Choose another folder with -o.",
    )
