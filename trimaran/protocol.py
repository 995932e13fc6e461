"""The RPC protocol between a client and the daemon, on the Unix socket `HOME/control.sock`.

Each message is a 4-byte big-endian length followed by msgpack. A connection carries one call at a time: the client sends
`Call`, and the daemon responds with `Accepted`, an `Event` for each callback invocation, and finally `Result` or
`Failure`. A client cancels the call by closing its side. The callback `on_data` gets `Data` messages instead of
events; they are never dropped, so a slow client applies backpressure. While a call runs, the daemon also sends
`Waiting` at regular intervals, so that the client can tell a slow call from a daemon that has frozen.

A daemon serves only clients of its own build, and rejects the others with `other-version`. Such a client asks it to
`EXIT`, and starts its own daemon. A daemon never gives way to an earlier release. `Call`, `Failure` and `EXIT` must
therefore stay readable for all releases.
"""

from __future__ import annotations

import functools
import os
import struct
import zlib
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec import Struct

from trimaran import version
from trimaran.errors import ConflictError, ErrorDocument, Exit, TrimaranError, UnfinishedError
from trimaran.releases import is_later, release_of

# Asks an on-demand daemon to exit; with the argument `if_idle`, only if it is idle. The result says whether it does.
# With the argument `lingers` too, the daemon ends its session, but its process waits for the next command.
EXIT: Final = "exit"
LENGTH: Final = struct.Struct(">I")
MESSAGE_BYTES_MAX: Final = 256 << 20
IDLE_SECONDS_MAX: Final = 1.0  # The daemon closes a connection that gets no further call for this long.
WAITING_SECONDS: Final = 2.5  # The interval between `Waiting` messages.


class Call(Struct, frozen=True):
    method: str
    arguments: dict[str, Any]
    build: str
    options: Any = None  # The caller's `HomeOptions`. They are decoded only if the call is served.
    environment: str = ""  # The caller's `environment_digest`, in the first call of a connection.


class Accepted(Struct, frozen=True, tag="accepted"):
    """The daemon has started the call. A connection that closes before this message has had no effect."""


class Event(Struct, frozen=True, tag="event"):
    callback: str  # The name of the callback parameter.
    value: Any


class Waiting(Struct, frozen=True, tag="waiting"):
    """The call is still running."""

    explanation: str  # A sentence that says what it waits for, or "" if the user needs none.


class Data(Struct, frozen=True, tag="data"):
    """Announces raw bytes for `on_data`, which follow outside msgpack to save a copy on both sides."""

    size_bytes: int


class Result(Struct, frozen=True, tag="result"):
    result: Any


class Failure(ErrorDocument, frozen=True, tag="error", kw_only=True):
    exit_code: Exit


def encode_message(message: Struct) -> bytes:
    """Return the message with its length prefix."""
    body = msgspec.msgpack.encode(message, enc_hook=os.fspath)
    return LENGTH.pack(len(body)) + body


@functools.cache
def build_id() -> str:
    """Return the build id: the version, and a checksum of the source that declares RPC methods and result types.

    The checksum lets a developer's checkout replace a daemon that runs stale code of the same version.
    """
    folder = Path(__file__).parent
    files = [folder / "client.py", *sorted(folder.glob("reports/*.py")), *sorted(folder.glob("rpc/*.py"))]
    return f"{version.__version__}+{zlib.crc32(b''.join(file.read_bytes() for file in files)):08x}"


def version_mismatch_error(client: str, daemon: str) -> TrimaranError:
    hint = "Upgrade the installation that runs the daemon, and restart its service."
    if is_later(daemon, client):
        hint = f"Upgrade the trimaran package of this program or command to {release_of(daemon)}, and start it again."
    return ConflictError(
        f"The daemon has the version {daemon}, and its client has the version {client}. Nothing was done.",
        code="other-version",
        hint=hint,
    )


def daemon_stopped_error() -> TrimaranError:
    return UnfinishedError(
        "The daemon was stopped before this call had finished.",
        code="peer-stopped",
        outcome="indefinite",
        hint="Progress is kept. Run the same command again to continue.",
    )
