"""Messages between a command and the process in which libtorrent runs: one JSON document a line.

`process.py` writes the request and reads the answers. `downloader.py` does the reverse.
"""

from __future__ import annotations

from typing import Final

from msgspec import Struct

from trimaran.errors import Exit, TrimaranError
from trimaran.reports import State

LINE_BYTES_MAX: Final = 1 << 20


class Download(Struct, frozen=True, kw_only=True):
    """The request. `source` is a magnet link, or the path of a torrent file."""

    source: str
    folder: str
    home: str  # of the user; nothing is written there
    down_bytes_per_second: int = 0  # 0 is unlimited
    up_bytes_per_second: int = 0


class Running(Struct, frozen=True, kw_only=True, tag=True):
    """The state of the download. `size_bytes` is 0 until the list of files has arrived."""

    name: str
    state: State
    done_bytes: int
    size_bytes: int
    rate_bytes_per_second: int
    peers: int
    message: str = ""


class Complete(Struct, frozen=True, kw_only=True, tag=True):
    """The download is complete, verified and on the disk."""

    path: str
    size_bytes: int
    info_hash: str
    received_bytes: int


class Failed(Struct, frozen=True, kw_only=True, tag=True):
    """The fields of a `TrimaranError`; or a traceback as `message`, if `code` is empty."""

    message: str
    code: str = ""
    exit_code: Exit = Exit.UNEXPECTED
    hint: str = ""

    def error(self) -> Exception:
        if not self.code:
            return RuntimeError(f"the BitTorrent process failed:\n{self.message}")
        return TrimaranError(self.message, exit_code=self.exit_code, code=self.code, hint=self.hint)


Answer = Running | Complete | Failed
