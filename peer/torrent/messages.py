"""Messages between the peer and the libtorrent subprocess, as newline-delimited JSON.

The parent sends one `Download`. The subprocess responds with any number of `Running`, and then with `Complete`,
`Failed` or `Crashed`.
"""

from __future__ import annotations

from typing import Final

from trimaran.errors import ErrorDocument, Exit
from trimaran.reports import Progress, TorrentResult
from trimaran.structs import FrozenStruct

LINE_BYTES_MAX: Final = 1 << 20


class Download(FrozenStruct):
    """The request. `source` is a magnet link, or the path of a torrent file."""

    source: str
    name: str  # The name that progress reports show.
    folder: str
    home: str  # The user's Trimaran home, which the download must not write to.
    down_bytes_per_second: int = 0  # 0 means unlimited.
    up_bytes_per_second: int = 0


class Running(FrozenStruct, tag=True):
    progress: Progress  # Its `size_bytes` is 0 until the torrent's metadata has arrived.


class Complete(FrozenStruct, tag=True):
    """The download is complete, verified and durable."""

    result: TorrentResult


class Failed(FrozenStruct, tag=True):
    error: ErrorDocument
    exit_code: Exit


class Crashed(FrozenStruct, tag=True):
    traceback: str


Response = Running | Complete | Failed | Crashed
