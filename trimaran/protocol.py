"""The messages between a client and the daemon, on the control socket `HOME/control.sock`.

A connection carries one call. The client sends a `Call`. The server answers with `Accepted`, then with an `Event` for
each call of a callback, and last with a `Result` or a `Failure`. Each message is its length (4 bytes), then msgpack. A
client that closes its side cancels the call. The callback `on_data` gets `Data` instead of an `Event`: none is dropped, and
the server waits while the client does not read. `connection.py` is the client, `peer/process/control_server.py` the server.

Only equal builds work together. Builds of any age understand each other in two things: the call `EXIT`, and the
`Failure` with the code `other-version`.
"""

from __future__ import annotations

import contextlib
import functools
import os
import struct
import tempfile
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec import Struct

import trimaran
from trimaran.errors import ConflictError, ErrorDocument, Exit, TrimaranError, UnfinishedError

# Asks an on-demand daemon to exit; with the argument `if_idle`, only if it is idle. The result says whether it does.
EXIT: Final = "exit"
LENGTH: Final = struct.Struct(">I")
MESSAGE_BYTES_MAX: Final = 256 << 20
_PATH_BYTES_MAX: Final = 100  # for the path of a socket, Linux allows 107 bytes, and macOS 103


class Call(Struct, frozen=True):
    verb: str
    arguments: dict[str, Any]
    build: str
    options: Any = None  # The caller's `HomeOptions`. They are decoded only if the builds are equal.


class Accepted(Struct, frozen=True, tag="accepted"):
    """The call has begun. A connection that ends before this message has had no effect."""


class Event(Struct, frozen=True, tag="event"):
    callback: str  # the name of the parameter
    value: Any


class Data(Struct, frozen=True, tag="data"):
    """So many bytes for `on_data` follow, as they are. That spares both sides a copy."""

    size_bytes: int


class Result(Struct, frozen=True, tag="result"):
    result: Any


class Failure(ErrorDocument, frozen=True, tag="error", kw_only=True):
    exit_code: Exit


def encode_message(message: Struct) -> bytes:
    body = msgspec.msgpack.encode(message, enc_hook=os.fspath)
    return LENGTH.pack(len(body)) + body


@functools.cache
def build() -> str:
    """The version, and a checksum of the declarations of verbs and reports, which also change between versions."""
    folder = Path(__file__).parent
    files = [folder / "client.py", *sorted(folder.glob("reports/*.py")), *sorted(folder.glob("verbs/*.py"))]
    return f"{trimaran.__version__}+{zlib.crc32(b''.join(file.read_bytes() for file in files)):08x}"


def other_version(client: str, daemon: str) -> TrimaranError:
    return ConflictError(
        f"The daemon has the version {daemon}, and its client has the version {client}. Nothing was done.",
        code="other-version",
        hint="Install the same version for both, and restart the service or program that has the old one.",
    )


def peer_stopped() -> TrimaranError:
    return UnfinishedError(
        "The daemon was stopped before this call had finished.",
        code="peer-stopped",
        outcome="indefinite",
        hint="Progress is kept. Run the same command again to continue.",
    )


@contextlib.contextmanager
def short_path(path: Path) -> Iterator[str]:
    """Context manager for a path of a socket that is short enough for the kernel. A long path is replaced by one that
    goes through a temporary link to its folder."""
    if len(os.fsencode(path)) <= _PATH_BYTES_MAX:
        yield str(path)
        return
    # Not in $TMPDIR, whose path may be long, too.
    with tempfile.TemporaryDirectory(prefix="trimaran-", dir="/tmp") as folder:
        link = Path(folder, "home")
        link.symlink_to(path.parent.absolute())
        yield str(link / path.name)
