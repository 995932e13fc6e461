"""Messages between the peer and the libtorrent subprocess, as newline-delimited JSON.

The parent sends one `Download`. The subprocess responds with any number of `Running`, then `Complete` or
`Failed`.
"""

from __future__ import annotations

from typing import Final

from trimaran.errors import Exit, TrimaranError
from trimaran.reports import State
from trimaran.structs import FrozenStruct

LINE_BYTES_MAX: Final = 1 << 20


class Download(FrozenStruct):
    """The request. `source` is a magnet link, or the path of a torrent file."""

    source: str
    folder: str
    home: str  # The user's Trimaran home, which the download must not write to.
    down_bytes_per_second: int = 0  # 0 means unlimited.
    up_bytes_per_second: int = 0


class Running(FrozenStruct, tag=True):
    """A progress update. `size_bytes` is 0 until the torrent's metadata has arrived."""

    name: str
    state: State
    done_bytes: int
    size_bytes: int
    rate_bytes_per_second: int
    peers: int
    message: str = ""


class Complete(FrozenStruct, tag=True):
    """The download is complete, verified and durable."""

    path: str
    size_bytes: int
    info_hash: str
    received_bytes: int


class Failed(FrozenStruct, tag=True):
    """A serialized `TrimaranError`. If `code` is empty, the failure was unexpected and `message` is a
    traceback.
    """

    message: str
    code: str = ""
    exit_code: Exit = Exit.UNEXPECTED
    hint: str = ""

    def error(self) -> Exception:
        if not self.code:
            return RuntimeError(f"the BitTorrent process failed:\n{self.message}")
        return TrimaranError(self.message, exit_code=self.exit_code, code=self.code, hint=self.hint)


Answer = Running | Complete | Failed
