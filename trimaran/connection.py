"""The connection from a client to the daemon of one home: finding or starting the daemon, and one call over its socket.

`protocol.py` has the messages. Each call has a socket of its own, so threads and forked processes share nothing.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, Self

import msgspec

from trimaran.errors import Exit, TrimaranError, UnfinishedError, interrupted
from trimaran.home import CONTROL_SOCKET, lock_holder
from trimaran.ownership import is_trusted
from trimaran.processes import start_daemon, wait_for_exit
from trimaran.protocol import (
    EXIT,
    LENGTH,
    MESSAGE_BYTES_MAX,
    Accepted,
    Call,
    Data,
    Event,
    Failure,
    Result,
    build,
    encode_message,
    peer_stopped,
    short_path,
)
from trimaran.settings import HomeOptions, options_of_home, uses_cluster_of_home
from trimaran.verbs.verb import Verb

ACCEPT_SECONDS_MAX: Final = 30.0  # How long a call waits for a daemon that is starting or exiting.
EXIT_ANSWER_SECONDS_MAX: Final = 10.0
RETRY_SECONDS: Final = 0.05
CANCEL_SECONDS_MAX: Final = 15.0  # how long a cancelled call may take to save its work
_ANSWERS: Final = msgspec.msgpack.Decoder(Accepted | Event | Data | Result | Failure)


class Connection:
    """Calls the daemon of a home, and starts it if it is not running."""

    def __init__(self, options: HomeOptions) -> None:
        self._options = options
        # Then the home's settings count as they are at each call: `join` and `start` change them.
        self.follows_home = uses_cluster_of_home(options)
        self._calls: dict[socket.socket, int] = {}  # the open ones, with the id of their process
        self.is_closed = False

    @property
    def options(self) -> HomeOptions:
        if not self.follows_home:
            return self._options
        return replace(options_of_home(self._options.home_folder), overrides=self._options.overrides)

    def to(self, options: HomeOptions) -> Self:
        """Return a connection of the same kind to another home."""
        return type(self)(options)

    def close(self) -> None:
        """Cancel the calls of this process, also those that other threads begin later. They raise `interrupted`."""
        self.is_closed = True
        for opened, pid in self._calls.copy().items():
            if pid == os.getpid():
                with suppress(OSError):
                    opened.shutdown(socket.SHUT_WR)

    def call(self, verb: Verb, arguments: dict[str, Any]) -> Any:
        """Return the report of a verb. Raises TrimaranError, and what a callback raises."""
        if self.is_closed:
            raise TrimaranError(
                "This client is closed. Nothing was done.",
                exit_code=Exit.INTERRUPTED,
                code="interrupted",
                hint="Make a new one with `trimaran.connect`.",
            )
        try:
            return self._call_when_accepted(verb, arguments)
        except TrimaranError as error:
            # A program that was running during an upgrade has the old build itself, so a restart would not help.
            is_daemon_outdated = error.code == "other-version" and build() == build.__wrapped__()
            if not is_daemon_outdated or not ask_to_exit(self._options.home_folder, if_idle=False):
                raise
        return self._call_when_accepted(verb, arguments)

    def _call_when_accepted(self, verb: Verb, arguments: dict[str, Any]) -> Any:
        data = verb.encode(arguments)
        deadline = time.monotonic() + ACCEPT_SECONDS_MAX
        while not self.is_closed:
            options = self.options
            try:
                with self._open(options) as opened:
                    self._calls[opened] = os.getpid()
                    try:
                        if not self.is_closed:
                            message = encode_message(Call(verb.name, data, build(), options))
                            return _exchange(opened, verb, message, arguments, options.home_folder)
                    finally:
                        del self._calls[opened]
            except TrimaranError as error:
                may_retry = error.code == "not-accepted" and time.monotonic() < deadline
                if not may_retry and not self.is_closed:
                    raise
            time.sleep(RETRY_SECONDS)
        raise interrupted()

    def _open(self, options: HomeOptions) -> socket.socket:
        if opened := connect_to_peer(options.home_folder):
            return opened
        start_daemon(options)
        if opened := connect_to_peer(options.home_folder):
            return opened
        raise _not_accepted()


def _exchange(
    opened: socket.socket, verb: Verb, message: bytes, arguments: dict[str, Any], home: Path
) -> Any:
    """Send a call, run its callbacks, and return its report."""
    with _cancelled_on_error(opened):
        with suppress(OSError):  # then there is no answer either
            opened.sendall(message)
        accepted = answer = _receive(opened)
        while isinstance(answer, Accepted | Event | bytes):
            if isinstance(answer, bytes):
                arguments["on_data"](answer)
            elif isinstance(answer, Event) and (callback := arguments[answer.callback]) is not None:
                callback(verb.decode_event(answer.callback, answer.value))
            answer = _receive(opened)
    if isinstance(answer, Result):
        return msgspec.convert(answer.result, verb.types["return"])
    if not isinstance(accepted, Accepted):
        if answer is None:
            raise _not_accepted()
        raise answer.to_error(answer.exit_code)
    if answer is not None:
        raise answer.to_error(answer.exit_code)
    # A killed daemon leaves its socket behind. A stopped one cannot send its error to a client that is not reading.
    raise _peer_ended() if (home / CONTROL_SOCKET).exists() else peer_stopped()


def connect_to_peer(home: Path) -> socket.socket | None:
    """Connect to the control socket of a home. Return None if no process listens there, or another user's."""
    path, opened = home / CONTROL_SOCKET, socket.socket(socket.AF_UNIX)
    opened.settimeout(None)  # the user's program may have set a default
    with suppress(OSError):
        if is_trusted(path.lstat(), home):
            with short_path(path) as short:
                opened.connect(short)
            return opened
    opened.close()
    return None


def has_background_peer(home: Path) -> bool:
    """Whether a daemon accepts calls in this home. Starts none."""
    if opened := connect_to_peer(home):
        opened.close()
    return opened is not None


def ask_to_exit(home: Path, *, if_idle: bool) -> bool:
    """Ask the daemon of any build to exit, and wait until it has. Return False if it stays, as a foreground one does."""
    daemon, opened = lock_holder(home), connect_to_peer(home)
    if opened is None:
        return True
    with opened, suppress(OSError):
        opened.settimeout(EXIT_ANSWER_SECONDS_MAX)
        opened.sendall(encode_message(Call(EXIT, {"if_idle": if_idle}, build())))
        if _receive(opened) == Result(False):
            return False
    if daemon is not None and not has_background_peer(home):
        wait_for_exit(daemon.pid)
    return True


def _receive(opened: socket.socket) -> Accepted | Event | bytes | Result | Failure | None:
    """Return the next message, or the bytes of `Data`; None if the connection has ended."""
    with suppress(OSError, EOFError, msgspec.DecodeError):
        (length,) = LENGTH.unpack(_read(opened, LENGTH.size))
        answer: Accepted | Event | Data | Result | Failure = _ANSWERS.decode(_read(opened, length))
        return _read(opened, answer.size_bytes) if isinstance(answer, Data) else answer
    return None


def _read(opened: socket.socket, size_bytes: int) -> bytes:
    parts = []
    while size_bytes > 0:
        if size_bytes > MESSAGE_BYTES_MAX or not (part := opened.recv(size_bytes, socket.MSG_WAITALL)):
            raise EOFError
        parts.append(part)
        size_bytes -= len(part)
    return b"".join(parts)  # a single part is not copied


@contextmanager
def _cancelled_on_error(opened: socket.socket) -> Iterator[None]:
    """After Ctrl-C or an error of a callback, cancel the call, and wait until the peer has saved its work."""
    try:
        yield
    except BaseException:
        with suppress(OSError):
            opened.shutdown(socket.SHUT_WR)  # `close` would not do if a forked process has the socket too
            opened.settimeout(CANCEL_SECONDS_MAX)
            while opened.recv(1 << 16):
                pass
        raise


def _not_accepted() -> TrimaranError:
    return UnfinishedError(
        "The daemon did not accept the call. Nothing was done.", code="not-accepted", hint="Try again."
    )


def _peer_ended() -> TrimaranError:
    return UnfinishedError(
        "The daemon died before this call had finished.",
        code="peer-ended",
        outcome="indefinite",
        hint="Run the command again; what is complete is kept.",
    )
