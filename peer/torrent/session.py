# /// script
# requires-python = ">=3.10,<3.14"
# dependencies = ["libtorrent==2.1.1"]
# ///
"""The script that runs one torrent in libtorrent. It decides nothing, and imports nothing of Trimaran.

It reads calls from stdin, each a line of JSON with the name of a method of `Session` and its arguments, and writes each
result as a line to stdout. It exits when stdin closes, which also happens if the parent is killed. With the argument
`--interpreter`, it only prints the path of its Python.
"""

from __future__ import annotations

import json
import stat
import sys
from pathlib import Path
from typing import Any

import libtorrent

# uTP is disabled: it was slower than TCP, and transferred nothing with Transmission. No router port is mapped.
SETTINGS: dict[str, Any] = {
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
_STATES = libtorrent.torrent_status.states
_CHECKING = (_STATES.checking_files, _STATES.checking_resume_data, _STATES.queued_for_checking)


class Session:
    """The methods raise `OSError` if a file cannot be read or written."""

    def read(self, source: str) -> dict[str, Any]:
        """Parse a magnet link or a torrent file. The result has a `problem` if it is invalid."""
        try:
            if source.startswith("magnet:"):
                self._params = params = libtorrent.parse_magnet_uri(source)
                if params.info_hashes.get_best().is_all_zeros():
                    return {"problem": "its info hash is zero"}
                # Only a whole torrent can be verified, so the link's selection of files (BEP 53) is ignored.
                params.file_priorities = []
                params.flags &= ~libtorrent.torrent_flags.default_dont_download
            elif not stat.S_ISREG(Path(source).stat().st_mode):  # Reading a pipe could block indefinitely.
                return {"problem": "it is not a regular file"}
            else:
                self._params = params = libtorrent.load_torrent_buffer(Path(source).read_bytes())
        except RuntimeError as error:
            return {"problem": str(error)}
        hashes = params.info_hashes
        return {
            "info_hash": str(hashes.v1 if hashes.has_v1() else hashes.v2),
            "has_sources": bool(params.trackers or params.peers or params.url_seeds),
        }

    def start(self, folder: str, settings: dict[str, Any], only_checks: bool) -> None:
        """Start the torrent in `folder` at once, bypassing libtorrent's queue."""
        if "proxy_type" in settings:
            settings["proxy_type"] = int(getattr(libtorrent.proxy_type_t, settings["proxy_type"]))
        self._params.save_path = folder
        self._params.flags &= ~(libtorrent.torrent_flags.auto_managed | libtorrent.torrent_flags.paused)
        if only_checks:  # Upload mode keeps libtorrent from downloading over pieces that do not match.
            self._params.flags |= libtorrent.torrent_flags.upload_mode
        self._session = libtorrent.session(SETTINGS | settings)
        self._torrent = self._session.add_torrent(self._params)

    def status(self) -> dict[str, Any]:
        status = self._torrent.status()
        for alert in self._session.pop_alerts():
            if isinstance(alert, libtorrent.file_error_alert):
                raise OSError(alert.error.value(), alert.error.message(), alert.filename())
        if status.errc.value():
            raise OSError(status.errc.value(), status.errc.message())
        return {
            "has_metadata": status.has_metadata,
            "is_checking": status.state in _CHECKING,
            "is_complete": status.is_seeding,
            "peers": status.num_peers,
            "done_bytes": status.total_wanted_done,
            "size_bytes": status.total_wanted,
            "received_bytes": status.total_payload_download,
            "bytes_per_second": status.download_payload_rate,
        }

    def metadata(self) -> dict[str, Any]:
        """Describe the torrent, once the status has its metadata. A later `start` need not fetch that again."""
        self._params.ti = info = self._torrent.torrent_file()
        files = info.files()
        return {
            # All paths of a torrent start with its name, which is the single file or the top folder.
            "name": Path(files.file_path(0)).parts[0],
            "size_bytes": files.total_size(),
            "is_private": info.priv(),
            "file_sizes": {
                files.file_path(index): files.file_size(index)
                for index in range(files.num_files())
                if not files.file_flags(index) & libtorrent.file_flags_t.flag_pad_file
            },
        }

    def enable_dht(self) -> None:
        self._session.apply_settings({"enable_dht": True})

    def stop(self) -> None:
        """Return when all received pieces are written, and libtorrent uses no file."""
        vars(self).pop("_session", None)


def main() -> None:
    if sys.argv[1:] == ["--interpreter"]:
        print(sys.executable)
        return
    session = Session()
    for line in sys.stdin:
        method, *arguments = json.loads(line)
        try:
            response = {"result": getattr(session, method)(*arguments)}
        except OSError as error:
            response = {"error": [error.errno, error.strerror, error.filename]}
        print(json.dumps(response), flush=True)
    session.stop()


if __name__ == "__main__":
    main()
