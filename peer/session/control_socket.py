"""The control socket, `HOME/control.sock`, through which commands call the process that runs the peer of their home.

A connection carries one call. The caller sends a `Call`. The server answers with any number of `ProgressAnswer`s, then
with a `ResultAnswer` or an `ErrorAnswer`. Each message is its length (4 bytes), then msgpack. A caller that closes the
connection cancels its call. Only the user who owns the home can connect (file mode 0600).

`ControlServer` is the server's side, and `call` the caller's. `verbs.py` decides which calls there are.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import socket
import struct
import tempfile
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any, Final, Literal, TypeVar

import msgspec
from msgspec import Struct

from peer.api import Exit, OnProgress, Progress, TrimaranError
from peer.errors import translate_system_error
from peer.home.home import Home
from peer.ownership import is_trusted
from state_machine.hints import command_line

log = logging.getLogger("trimaran.peer.control")

MESSAGE_BYTES_MAX: Final = 64 << 20
UNSENT_BYTES_MAX: Final = 1 << 20  # while a caller has not read so many bytes, it is sent no more progress
ANSWER_SECONDS_MAX: Final = 0.2  # how long a stopping server waits for the ends of calls
# Codes of errors which mean that the process that ran the peer ended before the call did.
PEER_ENDED_CODES: Final = frozenset({"peer-stopped", "peer-ended"})
_LENGTH: Final = struct.Struct(">I")
_PATH_BYTES_MAX: Final = 100  # for the path of a socket, Linux allows 107 bytes, and macOS 103

R = TypeVar("R")


class Call(Struct, frozen=True):
    verb: str
    arguments: dict[str, Any]


class ProgressAnswer(Struct, frozen=True, tag="progress"):
    progress: Progress


class ResultAnswer(Struct, frozen=True, tag="result"):
    result: Any


class ErrorAnswer(Struct, frozen=True, tag="error"):
    """The fields of a `TrimaranError`."""

    message: str
    exit_code: int
    code: str
    outcome: Literal["definite", "indefinite"]
    hint: str
    details: tuple[str, ...] = ()

    @classmethod
    def of(cls, error: TrimaranError) -> ErrorAnswer:
        return cls(error.message, int(error.exit_code), error.code, error.outcome, error.hint, error.details)

    def to_error(self) -> TrimaranError:
        return TrimaranError(
            self.message,
            exit_code=Exit(self.exit_code),
            code=self.code,
            outcome=self.outcome,
            hint=self.hint,
            details=self.details,
        )


_decode_call = msgspec.msgpack.Decoder(Call)
_decode_answer = msgspec.msgpack.Decoder(ProgressAnswer | ResultAnswer | ErrorAnswer)

# Performs a call: takes the verb, its arguments, and a function that sends progress to the caller. Returns the result.
Handler = Callable[[str, dict[str, Any], OnProgress], Awaitable[Any]]


def encode_message(message: Struct) -> bytes:
    """Return a message in the form in which it is sent: its length, then msgpack."""
    body = msgspec.msgpack.encode(message, enc_hook=str)
    return _LENGTH.pack(len(body)) + body


async def _read_message(reader: asyncio.StreamReader) -> bytes:
    """Return the msgpack of the next message. Raises ConnectionError and IncompleteReadError."""
    (length,) = _LENGTH.unpack(await reader.readexactly(_LENGTH.size))
    if length > MESSAGE_BYTES_MAX:
        raise ConnectionError("a message that is too long")
    return await reader.readexactly(length)


@contextlib.contextmanager
def _short_path(path: Path) -> Iterator[str]:
    """Context manager for a path of the socket that is short enough for the kernel. A long path is replaced by one that
    goes through a temporary link to its folder."""
    if len(os.fsencode(path)) <= _PATH_BYTES_MAX:
        yield str(path)
        return
    # Not in $TMPDIR, whose path may be long, too.
    with tempfile.TemporaryDirectory(prefix="trimaran-", dir="/tmp") as folder:
        link = Path(folder, "home")
        link.symlink_to(path.parent.absolute())
        yield str(link / path.name)


class ControlServer:
    """Receives the calls of other processes, and has `handler` perform them."""

    def __init__(self, home: Home, handler: Handler) -> None:
        self._path = home.control_socket
        self._log_file = home.log_file  # named in the hint of an unexpected error
        self._handler = handler
        self._server: asyncio.Server | None = None
        self._calls: set[asyncio.Task[None]] = set()

    async def start(self) -> None:
        """Accept calls. Does nothing if the server runs already: `LocalSession` calls this for each new engine."""
        if self._server is not None:
            return
        # This process has locked the home, so an existing socket can only be left from a killed process.
        self._path.unlink(missing_ok=True)
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            with _short_path(self._path) as path:
                listener.bind(path)
            # Before the socket listens, so that no other user can ever connect. (A umask would affect the files of all
            # threads.)
            self._path.chmod(0o600)
            self._server = await asyncio.start_unix_server(self._serve, sock=listener)
        except BaseException:
            listener.close()
            raise

    async def stop(self) -> None:
        """Accept no more calls, and cancel those that run. Their callers get the error `peer-stopped`."""
        if self._server is None:
            return
        self._server.close()
        self._path.unlink(missing_ok=True)
        self._server = None
        if self._calls:  # the process may be stopping because of one of them, whose answer must still be sent
            await asyncio.wait(self._calls, timeout=ANSWER_SECONDS_MAX)
        for call in self._calls:
            call.cancel()
        await asyncio.gather(*self._calls, return_exceptions=True)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Serve one connection."""
        try:
            call = _decode_call.decode(await _read_message(reader))
        except (ConnectionError, asyncio.IncompleteReadError, msgspec.DecodeError):
            writer.close()
            return
        # The server was stopped meanwhile, and the call would start the engine again.
        if self._server is None:
            writer.close()
            return
        answering = asyncio.create_task(self._answer(call, writer))
        self._calls.add(answering)
        answering.add_done_callback(self._calls.discard)
        closed_by_caller = asyncio.create_task(reader.read(1))
        try:
            await asyncio.wait({answering, closed_by_caller}, return_when=asyncio.FIRST_COMPLETED)
            if not answering.done():
                answering.cancel()
            await asyncio.gather(answering, return_exceptions=True)
        finally:
            closed_by_caller.cancel()
            writer.close()

    async def _answer(self, call: Call, writer: asyncio.StreamWriter) -> None:
        """Perform a call, and send its progress and its result or error."""

        def send_progress(progress: Progress) -> None:
            if writer.transport.get_write_buffer_size() < UNSENT_BYTES_MAX:
                writer.write(encode_message(ProgressAnswer(progress)))

        try:
            answer: Struct = ResultAnswer(await self._handler(call.verb, call.arguments, send_progress))
        except TrimaranError as error:
            answer = ErrorAnswer.of(error)
        except Exception as error:
            system_error = translate_system_error(error) if isinstance(error, OSError) else None
            if system_error is None:
                log.exception("the call of %s failed", call.verb)
            answer = ErrorAnswer.of(system_error or self._unexpected(error))
        except asyncio.CancelledError:
            with contextlib.suppress(ConnectionError):
                writer.write(encode_message(ErrorAnswer.of(_peer_stopped())))
            raise
        with contextlib.suppress(ConnectionError):
            writer.write(encode_message(answer))
            await writer.drain()

    def _unexpected(self, error: Exception) -> TrimaranError:
        return TrimaranError(
            f"Something unexpected happened in the running peer ({type(error).__name__}).",
            exit_code=Exit.UNEXPECTED,
            code="unexpected",
            outcome="indefinite",
            hint=f"The details are in {self._log_file}; please report them. "
            f"Before you repeat the command, see what the peer has: {command_line('ps')}",
        )


async def call(
    path: Path,
    verb: str,
    arguments: dict[str, Any],
    result_type: type[R],
    on_progress: OnProgress | None = None,
) -> R:
    """Call the process that runs the peer, and return the result. Raises TrimaranError if the call fails, and
    ConnectionError if no process listens at `path`, or another user's."""
    try:
        if not is_trusted(path.lstat(), path.parent):
            raise PermissionError(f"{path} belongs to another user")
        with _short_path(path) as short_path:
            reader, writer = await asyncio.open_unix_connection(short_path)
    except OSError as error:
        raise ConnectionRefusedError(str(error)) from error
    try:
        writer.write(encode_message(Call(verb, arguments)))
        await writer.drain()
        while True:
            try:
                answer = _decode_answer.decode(await _read_message(reader))
            except (ConnectionError, asyncio.IncompleteReadError, msgspec.DecodeError) as error:
                raise _peer_ended() from error
            match answer:
                case ProgressAnswer():
                    if on_progress is not None:
                        on_progress(answer.progress)
                case ErrorAnswer():
                    raise answer.to_error()
                case ResultAnswer():
                    return msgspec.convert(answer.result, result_type, strict=False)
    finally:
        writer.close()


def _peer_stopped() -> TrimaranError:
    return TrimaranError(
        "The running peer was stopped before this was done.",
        exit_code=Exit.UNFINISHED,
        code="peer-stopped",
        outcome="indefinite",
        hint=f"What is complete is kept. Repeat this command, or first start the peer again: {command_line('start')}",
    )


def _peer_ended() -> TrimaranError:
    return TrimaranError(
        "The running peer ended before this was done.",
        exit_code=Exit.UNFINISHED,
        code="peer-ended",
        outcome="indefinite",
        hint="Run the command again; what is complete is kept.",
    )
