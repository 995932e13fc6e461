"""The subprocess that downloads one magnet link or torrent file with libtorrent.

It runs as `python -m peer.torrent.downloader`, reads one `Download` request from stdin, and writes progress
and the result to stdout. It exits when stdin closes, which also happens if the parent is killed.

libtorrent parses untrusted network input in native code. Running it in a subprocess lets the parent survive
and report a crash.

Data is staged in a hidden folder next to the target. No resume data is kept: after an interruption,
libtorrent rehashes the existing files.

The torrent chooses the target's name, so `reject_homes` keeps it from writing into a home.
`reject_unsafe_target` keeps it from planting a startup file.
"""

from __future__ import annotations

import errno
import math
import os
import sys
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from threading import Event, Thread
from typing import Any, Final

import libtorrent
import msgspec

from peer.errors import system_error
from peer.paths import staging_name
from peer.storage.unsafe_paths import reject_homes, reject_unsafe_target
from peer.torrent.messages import Complete, Crashed, Download, Failed, Response, Running
from trimaran.errors import ConflictError, ErrorDocument, TrimaranError, UsageError
from trimaran.network.proxy import proxy_for
from trimaran.reports import Progress, State, TorrentResult
from trimaran.system.durable_files import sync_data, sync_folder
from trimaran.system.entries import Tree, open_folder, pinned_path, remove_tree, rename_new
from trimaran.system.files import file_status, open_regular_file
from trimaran.system.ownership import is_owned_by_user, make_own_folder

REPORT_SECONDS: Final = 0.25
# The DHT reveals to many nodes who downloads what, so it is a fallback for when trackers and explicit peers
# yield no connection.
DHT_AFTER_SECONDS: Final = 10.0

# uTP is disabled: it was slower than TCP, and transferred nothing with Transmission. No router port is
# mapped.
SETTINGS: Final[dict[str, Any]] = {
    "alert_mask": libtorrent.alert.category_t.error_notification,
    "allow_multiple_connections_per_ip": True,
    "enable_dht": False,
    "enable_incoming_utp": False,
    "enable_lsd": False,
    "enable_natpmp": False,
    "enable_outgoing_utp": False,
    "enable_upnp": False,
    "ignore_limits_on_local_network": False,
    "listen_interfaces": "",
    "stop_tracker_timeout": 1,
}
_STATES: Final = libtorrent.torrent_status.states
_CHECKING: Final = (_STATES.checking_files, _STATES.checking_resume_data, _STATES.queued_for_checking)


def _proxy_settings() -> dict[str, Any]:
    """Return libtorrent's settings for the proxy. It cannot exempt single hosts. Raises OSError."""
    if (proxy := proxy_for("")) is None:
        return {}
    kind = f"{proxy.scheme}_pw" if proxy.user else proxy.scheme
    return {
        "proxy_type": int(getattr(libtorrent.proxy_type_t, kind)),
        "proxy_hostname": proxy.host,
        "proxy_port": proxy.port,
        "proxy_username": proxy.user or "",
        "proxy_password": proxy.password or "",
    }


class Stopped(Exception):
    """The parent process exited or cancelled the download."""


class Downloader:
    """Runs one download. `report` receives its progress every `REPORT_SECONDS`, and `stop` cancels it.

    After `_close`, `_session` does not exist and its torrent handles are invalid. Close the session before
    moving or deleting the staged files, because libtorrent may still be writing them.
    """

    def __init__(self, request: Download, report: Callable[[Running], None], stop: Event) -> None:
        self._params = _read_source(request.source)
        self._name = request.name
        self._folder = Path(request.folder)
        self._home = Path(request.home)
        self._report = report
        self._stop = stop
        has_other_sources = bool(self._params.trackers or self._params.peers or self._params.url_seeds)
        self._dht_start_time = time.monotonic() + (DHT_AFTER_SECONDS if has_other_sources else 0.0)
        hashes = self._params.info_hashes
        self._info_hash = str(hashes.v1 if hashes.has_v1() else hashes.v2)
        self._staging = self._folder / staging_name(self._info_hash)
        self._session = libtorrent.session(
            SETTINGS
            | _proxy_settings()
            | {
                "listen_interfaces": "0.0.0.0:0,[::]:0",
                "download_rate_limit": request.down_bytes_per_second,
                "upload_rate_limit": request.up_bytes_per_second,
            }
        )

    def run(self) -> TorrentResult:
        """Download into the staging folder, then rename the result into place.

        An existing target is verified and never overwritten. Raises TrimaranError, OSError and Stopped.
        """
        started_at = time.monotonic()
        self._folder.mkdir(parents=True, exist_ok=True)
        make_own_folder(self._staging)
        torrent = self._add(_pinned_path(self._staging))
        status = self._wait(torrent, lambda status: status.has_metadata)
        # Keep the metadata ("torrent info") in the parameters, so that `_check_existing` need not fetch it.
        self._params.ti = torrent.torrent_file()
        files = self._params.ti.files()
        # All paths of a torrent start with its name, which is the single file or the top folder.
        target = self._folder / Path(files.file_path(0)).parts[0]
        try:
            reject_homes(self._home, target)
            reject_unsafe_target(target)
        except TrimaranError:
            self._close()
            remove_tree(self._staging)
            raise
        if self._params.ti.priv():
            self._dht_start_time = math.inf  # A private torrent must not use the DHT (BEP 27).
        if os.path.lexists(target):
            self._close()
            remove_tree(self._staging)
            self._check_existing(target, files)
        else:
            status = self._wait(torrent, lambda status: status.is_seeding)
            self._close()
            _sync(self._staging)
            try:
                with Tree(self._staging) as part, Tree(self._folder) as folder:
                    rename_new(part.at(target.name), folder.at(target.name))
            except FileExistsError:
                raise _conflict(target) from None
            remove_tree(self._staging)
            sync_folder(self._folder)
        return TorrentResult(
            path=target.as_posix(),
            size_bytes=files.total_size(),
            verified=True,
            seconds=time.monotonic() - started_at,
            info_hash=self._info_hash,
            received_bytes=status.total_payload_download,
        )

    def _add(self, folder: Path) -> Any:
        """Start the torrent in `folder` at once, bypassing libtorrent's queue, and return its handle."""
        self._params.save_path = folder.as_posix()
        self._params.flags &= ~(libtorrent.torrent_flags.auto_managed | libtorrent.torrent_flags.paused)
        return self._session.add_torrent(self._params)

    def _wait(self, torrent: Any, is_reached: Callable[[Any], bool]) -> Any:
        """Report progress until `is_reached(status)` is true, and return that status.

        Raises `Stopped` if the download is asked to stop first.
        """
        while not is_reached(status := torrent.status()):
            self._raise_errors(status)
            self._report(Running(progress=_progress(self._name, status)))
            if not status.num_peers and time.monotonic() >= self._dht_start_time:
                self._session.apply_settings({"enable_dht": True})
            if self._stop.wait(REPORT_SECONDS):
                self._close()
                raise Stopped
        return status

    def _check_existing(self, target: Path, files: Any) -> None:
        """Verify that an existing target is the complete download. Raises TrimaranError if it is not.

        Sizes are compared first, because libtorrent would create missing files and truncate oversized files.
        """
        expected = {
            files.file_path(index): files.file_size(index)
            for index in range(files.num_files())
            if not files.file_flags(index) & libtorrent.file_flags_t.flag_pad_file
        }
        if _file_sizes(target) != expected:
            raise _conflict(target)
        self._dht_start_time = math.inf
        # Upload mode keeps libtorrent from downloading over pieces that do not match.
        self._params.flags |= libtorrent.torrent_flags.upload_mode
        self._session = libtorrent.session(SETTINGS)  # This session listens on no port.
        torrent = self._add(self._folder)
        if not self._wait(torrent, lambda status: status.state not in _CHECKING).is_seeding:
            raise _conflict(target)

    def _raise_errors(self, status: Any) -> None:
        """Raise OSError if the disk is full or cannot be written."""
        for alert in self._session.pop_alerts():
            if isinstance(alert, libtorrent.file_error_alert):
                raise OSError(alert.error.value(), alert.error.message(), alert.filename())
        if status.errc.value():
            raise OSError(status.errc.value(), status.errc.message())

    def _close(self) -> None:
        """Destroy the libtorrent session. Blocks until all received pieces are written."""
        del self._session


def _pinned_path(folder: Path) -> Path:
    """Return a path that is pinned to this folder, or `folder` itself if the system has none.

    libtorrent follows symlinks, and in a multi-user directory another user could swap the folder for one that
    contains links. The descriptor is deliberately never closed, because the path is valid only while it is
    open.
    """
    descriptor = open_folder(folder, follows_links=False)
    if not is_owned_by_user(file_status(descriptor), folder.parent):
        raise OSError(errno.EPERM, "another user replaced the folder", folder.as_posix())
    return pinned_path(descriptor) or folder


def _read_source(source: str) -> Any:
    try:
        if source.startswith("magnet:"):
            params = libtorrent.parse_magnet_uri(source)
            if params.info_hashes.get_best().is_all_zeros():
                raise RuntimeError("its info hash is zero")
            return params
        return libtorrent.load_torrent_buffer(Path(source).read_bytes())
    except RuntimeError as error:
        kind = "magnet link" if source.startswith("magnet:") else "torrent file"
        raise UsageError(
            f"{source[:300]} is not a valid {kind}: {error}.",
            code="bad-torrent",
            hint="Get it again from its source.",
        ) from None


def _progress(name: str, status: Any) -> Progress:
    message = ""
    if status.state in _CHECKING:
        state = State.VERIFYING
    elif status.num_peers:
        state = State.DOWNLOADING
        message = "" if status.has_metadata else "fetching metadata"
    else:
        state, message = State.WAITING, "no peer with this download was found yet"
    rate = status.download_payload_rate
    return Progress(
        group="",
        name=name,
        state=state,
        done_bytes=status.total_wanted_done,
        size_bytes=status.total_wanted,
        rate_bytes_per_second=rate,
        seconds_left=(status.total_wanted - status.total_wanted_done) / rate if rate else None,
        peers=status.num_peers,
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


def _failure(error: Exception) -> Failed | Crashed:
    known = system_error(error) if isinstance(error, OSError) else error
    if isinstance(known, TrimaranError):
        return Failed(error=ErrorDocument.from_error(known), exit_code=known.exit_code)
    return Crashed(traceback="".join(traceback.format_exception(error)))


def main() -> None:
    stop = Event()
    request = msgspec.json.decode(sys.stdin.buffer.readline(), type=Download)

    def wait_for_eof() -> None:
        sys.stdin.buffer.read()
        stop.set()

    def write(response: Response) -> None:
        sys.stdout.buffer.write(msgspec.json.encode(response) + b"\n")
        sys.stdout.buffer.flush()

    Thread(target=wait_for_eof, daemon=True).start()
    with suppress(Stopped, BrokenPipeError):
        try:
            write(Complete(result=Downloader(request, write, stop).run()))
        except Stopped, BrokenPipeError:
            raise
        except Exception as error:
            write(_failure(error))
    os._exit(0)  # Skip interpreter shutdown, because the thread may still be blocked on stdin.


if __name__ == "__main__":
    main()
