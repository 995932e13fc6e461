"""The program that downloads one magnet link or torrent file with libtorrent.

`process.py` starts it: `python -m peer.torrent.downloader`. It reads one request (`messages.py`) from stdin, writes
answers to stdout, and ends when stdin is closed, also because the command that started it was killed.

It has a process of its own because libtorrent reads what strangers send. If that ends the process, the command goes on
and says so.

The unfinished download lies in a hidden folder beside its target. It needs no list of complete pieces: after an
interruption libtorrent hashes what is there.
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

from cluster.api.durable_files import sync_data, sync_folder
from peer.errors import translate_system_error
from peer.paths import staging_name
from peer.storage.atomic import Tree, remove_tree, rename_new
from peer.storage.obeyed_names import refuse_homes
from peer.torrent.messages import Answer, Complete, Download, Failed, Running
from trimaran.errors import ConflictError, TrimaranError, UsageError
from trimaran.ownership import is_own, make_own_folder
from trimaran.reports import State

REPORT_SECONDS: Final = 0.25
# The DHT tells many strangers who downloads what. It is asked only when trackers and named peers bring nobody.
DHT_AFTER_SECONDS: Final = 10.0

# uTP is off: it was slower than TCP, and with Transmission it moved nothing. No port is opened on the router.
SETTINGS: Final[dict[str, Any]] = {
    "alert_mask": libtorrent.alert.category_t.error_notification,
    "allow_multiple_connections_per_ip": True,
    "enable_dht": False,
    "enable_incoming_utp": False,
    "enable_lsd": False,
    "enable_natpmp": False,
    "enable_outgoing_utp": False,
    "enable_upnp": False,
    "listen_interfaces": "",
    "stop_tracker_timeout": 1,
}


class Stopped(Exception):
    """The command that started this program has ended, or wants the download to stop."""


class Downloader:
    """One download. `report` is called with its state a few times a second."""

    def __init__(self, request: Download, report: Callable[[Running], None], stop: Event) -> None:
        self._params = _read_source(request.source)
        self._folder = Path(request.folder)
        self._home = Path(request.home)
        self._report = report
        self._stop = stop
        has_others = bool(self._params.trackers or self._params.peers or self._params.url_seeds)
        self._dht_at = time.monotonic() + (DHT_AFTER_SECONDS if has_others else 0.0)
        hashes = self._params.info_hashes
        self._info_hash = str(hashes.v1 if hashes.has_v1() else hashes.v2)
        self._part = self._folder / staging_name(self._info_hash)
        self._session = libtorrent.session(
            SETTINGS
            | {
                "listen_interfaces": "0.0.0.0:0,[::]:0",
                "download_rate_limit": request.down_bytes_per_second,
                "upload_rate_limit": request.up_bytes_per_second,
            }
        )

    def run(self) -> Complete:
        """Download everything, and give it its name. Raises TrimaranError, OSError and Stopped."""
        self._folder.mkdir(parents=True, exist_ok=True)
        make_own_folder(self._part)
        torrent = self._add(_fixed_path(self._part))
        status = self._wait(torrent, lambda status: status.has_metadata)
        self._params.ti = torrent.torrent_file()
        files = self._params.ti.files()
        target = self._folder / Path(files.file_path(0)).parts[0]
        try:
            refuse_homes(self._home, target)
        except TrimaranError:
            self._close()
            remove_tree(self._part)
            raise
        if self._params.ti.priv():
            self._dht_at = math.inf
        if os.path.lexists(target):
            self._close()
            remove_tree(self._part)
            self._check_existing(target, files)
        else:
            status = self._wait(torrent, lambda status: status.is_seeding)
            self._close()
            _sync(self._part)
            try:
                with Tree(self._part) as part, Tree(self._folder) as folder:
                    rename_new(part.at(target.name), folder.at(target.name))
            except FileExistsError:
                raise _conflict(target) from None
            remove_tree(self._part)
            sync_folder(self._folder)
        return Complete(
            path=str(target),
            size_bytes=files.total_size(),
            info_hash=self._info_hash,
            received_bytes=status.total_payload_download,
        )

    def _add(self, folder: Path) -> Any:
        self._params.save_path = str(folder)
        self._params.flags &= ~(libtorrent.torrent_flags.auto_managed | libtorrent.torrent_flags.paused)
        return self._session.add_torrent(self._params)

    def _wait(self, torrent: Any, is_reached: Callable[[Any], bool]) -> Any:
        """Report the state until it `is_reached`, and return it."""
        while not is_reached(status := torrent.status()):
            self._raise_errors(status)
            self._report(_running(status))
            if not status.num_peers and time.monotonic() >= self._dht_at:
                self._session.apply_settings({"enable_dht": True})
            if self._stop.wait(REPORT_SECONDS):
                self._close()
                raise Stopped
        return status

    def _check_existing(self, target: Path, files: Any) -> None:
        """Return if the target is the complete download already. Otherwise raise TrimaranError.

        The sizes are compared first, because libtorrent would make missing files and shorten files that are too long.
        """
        expected = {
            files.file_path(index): files.file_size(index)
            for index in range(files.num_files())
            if not files.file_flags(index) & libtorrent.file_flags_t.flag_pad_file
        }
        if _sizes(target) != expected:
            raise _conflict(target)
        self._dht_at = math.inf
        self._params.flags |= libtorrent.torrent_flags.upload_mode  # without requests for wrong pieces
        self._session = libtorrent.session(SETTINGS)  # without a port
        torrent = self._add(self._folder)
        states = libtorrent.torrent_status.states
        checking = (states.checking_files, states.checking_resume_data, states.queued_for_checking)
        if not self._wait(torrent, lambda status: status.state not in checking).is_seeding:
            raise _conflict(target)

    def _raise_errors(self, status: Any) -> None:
        """Raise OSError if the disk is full or cannot be written."""
        for alert in self._session.pop_alerts():
            if isinstance(alert, libtorrent.file_error_alert):
                raise OSError(alert.error.value(), alert.error.message(), alert.filename())
        if status.errc.value():
            raise OSError(status.errc.value(), status.errc.message())

    def _close(self) -> None:
        """End the session. This returns when all received pieces are written."""
        del self._session


def _fixed_path(folder: Path) -> Path:
    """Return a path that leads to this folder until the process ends, if the system has one. libtorrent follows links, and
    in a team's folder another user can put a folder with links in the place of ours."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    if not is_own(os.fstat(descriptor), folder.parent):
        raise OSError(errno.EPERM, "another user replaced the folder", str(folder))
    fixed = Path(f"/proc/self/fd/{descriptor}")
    return fixed if fixed.exists() else folder


def _read_source(source: str) -> Any:
    try:
        if source.startswith("magnet:"):
            return libtorrent.parse_magnet_uri(source)
        return libtorrent.load_torrent_buffer(Path(source).read_bytes())
    except RuntimeError as error:
        raise UsageError(
            f"{source[:300]} is not a valid {'magnet link' if source.startswith('magnet:') else 'torrent file'}: {error}.",
            code="bad-torrent",
            hint="Fetch it again where you found it.",
        ) from None


def _running(status: Any) -> Running:
    states = libtorrent.torrent_status.states
    message = ""
    if status.state in (states.checking_files, states.checking_resume_data, states.queued_for_checking):
        state = State.VERIFYING
    elif status.num_peers:
        state = State.DOWNLOADING
        message = "" if status.has_metadata else "asking for the list of files"
    else:
        state, message = State.WAITING, "no peer with this download was found yet"
    return Running(
        name=status.name,
        state=state,
        done_bytes=status.total_wanted_done,
        size_bytes=status.total_wanted,
        rate_bytes_per_second=status.download_payload_rate,
        peers=status.num_peers,
        message=message,
    )


def _sizes(target: Path) -> dict[str, int]:
    """Return the sizes of all files at `target`, by their path in its parent folder."""
    files = [target] if target.is_file() else [each for each in target.rglob("*") if each.is_file()]
    return {str(each.relative_to(target.parent)): each.stat().st_size for each in files}


def _sync(folder: Path) -> None:
    """Write all files in a folder to the disk, and their names."""
    for path, _, names in os.walk(folder):
        for name in names:
            descriptor = os.open(Path(path, name), os.O_RDONLY | os.O_NOFOLLOW)
            try:
                sync_data(descriptor)
            finally:
                os.close(descriptor)
        sync_folder(Path(path))


def _conflict(target: Path) -> TrimaranError:
    return ConflictError(
        f"{target} exists and has other content. It was left as it is.",
        code="target-exists",
        hint="Choose another folder with -o.",
    )


def _failure(error: Exception) -> Failed:
    known = error if isinstance(error, TrimaranError) else None
    if isinstance(error, OSError):
        known = translate_system_error(error)
    if known is None:
        return Failed(message="".join(traceback.format_exception(error)))
    return Failed(message=known.message, code=known.code, exit_code=known.exit_code, hint=known.hint)


def main() -> None:
    stop = Event()
    request = msgspec.json.decode(sys.stdin.buffer.readline(), type=Download)

    def wait_for_end() -> None:
        sys.stdin.buffer.read()
        stop.set()

    def write(answer: Answer) -> None:
        sys.stdout.buffer.write(msgspec.json.encode(answer) + b"\n")
        sys.stdout.buffer.flush()

    Thread(target=wait_for_end, daemon=True).start()
    with suppress(Stopped, BrokenPipeError):
        try:
            write(Downloader(request, write, stop).run())
        except (Stopped, BrokenPipeError):
            raise
        except Exception as error:
            write(_failure(error))
    os._exit(0)  # the thread may still wait for stdin


if __name__ == "__main__":
    main()
