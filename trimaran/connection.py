"""The way from a client to the peer of one home: finding or starting its process, and one call over a socket.

`protocol.py` has the messages. Each call has a socket of its own, so threads and forked processes share nothing.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Any, Final, Self

import msgspec

from trimaran.errors import Exit, TrimaranError, interrupted
from trimaran.home import CONTROL_SOCKET
from trimaran.ownership import is_trusted
from trimaran.processes import helper_process, start_peer
from trimaran.protocol import (
    HELLO,
    LENGTH,
    MESSAGE_BYTES_MAX,
    Accepted,
    Call,
    Event,
    Failure,
    Result,
    build,
    encode_message,
    other_version,
    short_path,
)
from trimaran.settings import HomeOptions
from trimaran.verbs.verb import Runs, Verb

IN_USE_SECONDS_MAX: Final = 15.0  # how long a call waits for a process that is starting or ending
RETRY_SECONDS: Final = 0.05
CANCEL_SECONDS_MAX: Final = 15.0  # how long a cancelled call may take to save its work
_ANSWERS: Final = msgspec.msgpack.Decoder(Accepted | Event | Result | Failure)


class _RepeatError(Exception):
    """The process ended before it answered, and the call may be sent again."""


class Connection:
    """Calls the peer of a home, and starts one if none runs."""

    def __init__(self, options: HomeOptions) -> None:
        self.options = options
        self._calls: dict[socket.socket, int] = {}  # the open ones, with the id of their process

    def to(self, options: HomeOptions) -> Self:
        """Return a connection of the same kind to another home."""
        return type(self)(options)

    def close(self) -> None:
        """Cancel the calls of this process. They raise `interrupted`."""
        for opened, pid in self._calls.copy().items():
            if pid == os.getpid() and self._calls.pop(opened, None) is not None:
                with suppress(OSError):
                    opened.shutdown(socket.SHUT_WR)

    def call(self, verb: Verb, arguments: dict[str, Any]) -> Any:
        """Return the report of a verb. Raises TrimaranError, and what a callback raises."""
        message = encode_message(Call(verb.name, verb.encode(arguments), build()))
        waited_seconds, is_first_attempt = 0.0, True
        while True:
            begun = time.monotonic()
            try:
                with self._open(verb, is_first_attempt=is_first_attempt) as opened:
                    return self._exchange(opened, verb, message, arguments)
            except _RepeatError:
                waited_seconds = 0.0
            except TrimaranError as error:
                waited_seconds += min(time.monotonic() - begun, 1.0) + RETRY_SECONDS  # more was spent on work
                if error.code not in ("home-in-use", "not-accepted") or waited_seconds > IN_USE_SECONDS_MAX:
                    raise
            is_first_attempt = False
            time.sleep(RETRY_SECONDS)

    def _open(self, verb: Verb, *, is_first_attempt: bool) -> AbstractContextManager[socket.socket]:
        """Return a socket whose other end performs the verb."""
        home = self.options.home_folder
        if verb.runs is not Runs.APART and (opened := connect_to_peer(home)) is not None:
            return opened
        if verb.runs is not Runs.IN_PEER:
            return helper_process(self.options)
        start_peer(self.options)
        if (opened := connect_to_peer(home)) is None:
            raise _not_accepted()
        return opened

    def _exchange(self, opened: socket.socket, verb: Verb, message: bytes, arguments: dict[str, Any]) -> Any:
        accepted: Accepted | None = None
        self._calls[opened] = os.getpid()
        try:
            with suppress(OSError):  # then there is no answer either
                opened.sendall(message)
            with _cancelled_on_error(opened):
                while isinstance(answer := _receive(opened), Accepted | Event):
                    if isinstance(answer, Accepted):
                        accepted = answer
                    elif (callback := arguments[answer.callback]) is not None:
                        callback(verb.decode_event(answer.callback, answer.value))
        finally:
            is_cancelled = self._calls.pop(opened, None) is None
        if isinstance(answer, Result):
            return msgspec.convert(answer.result, verb.types["return"])
        if is_cancelled:
            raise interrupted()
        if accepted is None:
            if answer is None:
                raise _not_accepted()
            # An earlier build does not know this client's version, and has a hint that does not work.
            raise (
                other_version(build(), None)
                if answer.exit_code is Exit.USAGE
                else answer.to_error(answer.exit_code)
            )
        has_ended = answer is None or answer.code == "peer-stopped"
        # A user who stops `trimaran peer run` also wants to stop the calls that wait for it.
        if has_ended and verb.is_repeatable and verb.runs is Runs.IN_PEER and not accepted.is_peer_run:
            raise _RepeatError
        raise _peer_ended() if answer is None else answer.to_error(answer.exit_code)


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


def is_peer_run(home: Path) -> bool | None:
    """Whether `trimaran peer run` answers in a home, in any version. False if a short command does; None if nothing does."""
    if (opened := connect_to_peer(home)) is None:
        return None
    with opened, suppress(OSError):
        opened.sendall(encode_message(Call(HELLO, {})))
        if isinstance(answer := _receive(opened), Result):
            return bool(answer.result)
    return None


def _receive(opened: socket.socket) -> Accepted | Event | Result | Failure | None:
    """Return the next message; None if the connection has ended."""
    with suppress(OSError, EOFError, msgspec.DecodeError):
        (length,) = LENGTH.unpack(_read(opened, LENGTH.size))
        if length <= MESSAGE_BYTES_MAX:
            answer: Accepted | Event | Result | Failure = _ANSWERS.decode(_read(opened, length))
            return answer
    return None


def _read(opened: socket.socket, size_bytes: int) -> bytearray:
    data = bytearray()
    while len(data) < size_bytes:
        if not (part := opened.recv(min(size_bytes - len(data), 1 << 20))):
            raise EOFError
        data += part
    return data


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
    return TrimaranError(
        "The peer ended before it took the call. Nothing was done.",
        exit_code=Exit.UNFINISHED,
        code="not-accepted",
        hint="Try again.",
    )


def _peer_ended() -> TrimaranError:
    return TrimaranError(
        "The running peer ended before this was done.",
        exit_code=Exit.UNFINISHED,
        code="peer-ended",
        outcome="indefinite",
        hint="Run the command again; what is complete is kept.",
    )
