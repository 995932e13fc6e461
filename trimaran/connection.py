"""The way from a client to the peer of one home: finding or starting its process, and one call over a socket.

`protocol.py` has the messages. Each call has a socket of its own, so threads and forked processes share nothing.
"""

from __future__ import annotations

import os
import socket
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, Self

import msgspec

from trimaran.errors import ConflictError, Exit, TrimaranError, UnfinishedError, interrupted
from trimaran.home import CONTROL_SOCKET
from trimaran.ownership import is_trusted
from trimaran.processes import helper_process, start_peer
from trimaran.protocol import (
    HELLO,
    LENGTH,
    MESSAGE_BYTES_MAX,
    Accepted,
    Call,
    Data,
    Event,
    Failure,
    Lifetime,
    Result,
    build,
    encode_message,
    peer_stopped,
    short_path,
)
from trimaran.settings import HomeOptions, is_cluster_of_home, options_of_home, uses_cluster_of_home
from trimaran.verbs.verb import Runs, Verb

REPEAT_SECONDS_MAX: Final = 30.0  # how long a call waits for a process that is starting or ending
_REPEATED_CODES: Final = frozenset({"home-in-use", "not-accepted", "command-ended"})
HELLO_SECONDS_MAX: Final = 10.0
RETRY_SECONDS: Final = 0.05
CANCEL_SECONDS_MAX: Final = 15.0  # how long a cancelled call may take to save its work
_ANSWERS: Final = msgspec.msgpack.Decoder(Accepted | Event | Data | Result | Failure)


class Connection:
    """Calls the peer of a home, and starts one if none runs."""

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
        message = encode_message(Call(verb.name, verb.encode(arguments), build()))
        waited_seconds, is_first_attempt = 0.0, True
        while not self.is_closed:
            begun = time.monotonic()
            try:
                with self._open(verb, is_first_attempt=is_first_attempt) as opened:
                    self._calls[opened] = os.getpid()
                    try:
                        if not self.is_closed:
                            return _exchange(opened, verb, message, arguments, self._options.home_folder)
                    finally:
                        del self._calls[opened]
            except TrimaranError as error:
                waited_seconds += min(time.monotonic() - begun, 1.0) + RETRY_SECONDS  # more was spent on work
                may_repeat = error.code in _REPEATED_CODES and waited_seconds < REPEAT_SECONDS_MAX
                if not may_repeat and not self.is_closed:
                    raise
            is_first_attempt = False
            time.sleep(RETRY_SECONDS)
        raise interrupted()

    def _open(self, verb: Verb, *, is_first_attempt: bool) -> AbstractContextManager[socket.socket]:
        """Return a socket whose other end performs the verb."""
        options = self.options
        if verb.runs is Runs.IN_PEER:
            self._start_peer(options)
        if verb.runs is Runs.APART:
            return self._open_apart(options)
        # The running peer would ask its own trackers. So it gets a call for others only if that needs its session.
        if not set(options.tracker_urls) <= set(options_of_home(options.home_folder).tracker_urls):
            if is_first_attempt:
                return self._open_apart(options)
            if not is_cluster_of_home(options):
                raise ConflictError(
                    "The peer of this home runs, and belongs to another cluster than the named one. Nothing was done.",
                    code="other-cluster",
                    hint="Give each cluster a home of its own, with --home.",
                )
        return connect_to_peer(options.home_folder) or self._open_without_peer(verb, options)

    def _start_peer(self, options: HomeOptions) -> None:
        start_peer(options)

    def _open_apart(self, options: HomeOptions) -> AbstractContextManager[socket.socket]:
        return helper_process(options)

    def _open_without_peer(self, verb: Verb, options: HomeOptions) -> AbstractContextManager[socket.socket]:
        if verb.runs is Runs.IN_PEER:  # it is starting or ending
            raise _not_accepted()
        return self._open_apart(options)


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
    error = _peer_ended() if answer is None else answer.to_error(answer.exit_code)
    # A user who stops a background peer also wants to stop the calls that wait for it.
    if error.code in ("peer-ended", "peer-stopped") and accepted.lifetime is Lifetime.COMMAND:
        if verb.is_repeatable:
            error.code = "command-ended"
        elif "on_data" in arguments:
            error.code = "peer-ended"  # `Files.read` goes on where it was
    elif answer is None and "on_data" in arguments and not (home / CONTROL_SOCKET).exists():
        error = (
            peer_stopped()
        )  # a killed peer leaves its socket; this one could not tell a client that did not read
    raise error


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


def peer_lifetime(home: Path) -> Lifetime | None:
    """How long the process goes on that answers in a home, in any version; None if there is none."""
    if (opened := connect_to_peer(home)) is None:
        return None
    with opened, suppress(ConnectionError):
        opened.sendall(encode_message(Call(HELLO, {}, build())))
        opened.settimeout(HELLO_SECONDS_MAX)
        try:
            opened.recv(1, socket.MSG_PEEK)
        except TimeoutError:
            return Lifetime.LASTING  # it is frozen, and `stop` must kill it
        if isinstance(answer := _receive(opened), Result):
            return Lifetime(answer.result)
    return None


def has_background_peer(home: Path) -> bool:
    return peer_lifetime(home) in (Lifetime.ON_DEMAND, Lifetime.LASTING)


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
        "The peer ended before it took the call. Nothing was done.", code="not-accepted", hint="Try again."
    )


def _peer_ended() -> TrimaranError:
    return UnfinishedError(
        "The running peer ended before this was done.",
        code="peer-ended",
        outcome="indefinite",
        hint="Run the command again; what is complete is kept.",
    )
