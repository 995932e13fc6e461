"""The `cat` command, which streams shared files to stdout. `get -o -` uses it too."""

from __future__ import annotations

import codecs
import errno
import os
import select
import stat
import sys
from collections.abc import Sequence
from contextlib import suppress
from typing import Annotated

from cyclopts import Parameter

from trimaran.errors import Exit, TrimaranError, usage_error
from trimaran.formatting import format_size
from trimaran.hints import command_line
from trimaran.reports import Discovery, Entry, Progress, State
from trimaran.system.files import enlarge_pipe, file_status
from trimaran.values import Source, classify_source
from trimaran_cli.client import CommandClient
from trimaran_cli.commands.common.discovery import NO_DISCOVERY_OPTIONS, DiscoveryOptions
from trimaran_cli.commands.common.versions import At, version_at
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.output import Output
from trimaran_cli.progress import ProgressDisplay

PIPE_BYTES = 1 << 20  # The default pipe buffer of 64 KiB causes 16 times as many context switches.
# Control characters are escaped on a terminal, where an untrusted file could use them to set the clipboard, for
# example.
_ESCAPED = {
    code: f"\\x{code:02x}" for code in (*range(0x20), *range(0x7F, 0xA0)) if chr(code) not in "\t\n\r"
}


def cat(
    *shared: Annotated[str, Parameter(name="GROUP/NAME", required=True)],
    at: At = None,
    discovery: DiscoveryOptions = NO_DISCOVERY_OPTIONS,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Write shared files to stdout, without downloading them first. Every byte is verified.

    Data is fetched as the next program reads it. If that program exits early, as `head` does, this command exits with
    0. After a failure, the error says that the output is incomplete.

    Stdout gets only the file contents. `--json` changes only how errors are printed.

    For example:

        trimaran cat crew/dataset/train.csv

    Args:
        shared: One or more shared files. GROUP/NAME@3 is a version, and GROUP/FOLDER/PATH a file in a folder. Or a link from `trimaran send`.
    """
    shared = tuple(version_at(common, name, at) for name in shared)
    # In a pipeline, a progress bar would interfere with programs such as `less` that write to the terminal.
    is_to_file = stat.S_ISREG(file_status(sys.stdout.fileno()).st_mode)
    write_to_stdout(common.client, shared, discovery.to_discovery, has_bar=is_to_file and not common.quiet)


def write_to_stdout(
    client: CommandClient, shared: Sequence[str], discovery: Discovery, *, has_bar: bool
) -> None:
    """Stream shares or send links to stdout in order. A closed pipe counts as success."""
    sources = [classify_source(name) for name in shared]
    if Source.TORRENT in sources:
        raise usage_error(
            "A torrent cannot be written to stdout.", f"Download it: {command_line('get', 'TORRENT')}"
        )
    # Resolve all names first, so that a typo produces no output.
    entries = [
        name if source is Source.SEND_LINK else client.files.find_file(name)
        for name, source in zip(shared, sources, strict=True)
    ]
    with ProgressDisplay(Output(quiet=not has_bar or sys.stdout.isatty())) as display:
        output = _Stdout(display)
        try:
            for entry in entries:
                if isinstance(entry, Entry):
                    output.begin(entry)
                    client.files.read(entry, on_data=output.write)
                else:
                    client.read_link(entry, discovery=discovery, on_ready=output.begin, on_data=output.write)
        except BrokenPipeError:
            pass  # The reader has all the data that it needs.
        except OSError as error:
            raise TrimaranError(
                f"The output is incomplete: it could not be written ({error.strerror}).",
                code="not-written",
                exit_code=Exit.NO_SPACE if error.errno in (errno.ENOSPC, errno.EDQUOT) else Exit.UNEXPECTED,
                hint="Discard it, and write it to another place.",
            ) from error
        except KeyboardInterrupt:
            raise TrimaranError(
                "Interrupted; the output is incomplete.", exit_code=Exit.INTERRUPTED, code="interrupted"
            ) from None
        except TrimaranError as error:
            error.outcome = "definite"
            if output.written_bytes:
                error.message += (
                    f" The output is incomplete: it ends after {format_size(output.written_bytes)}."
                )
            raise


class _Stdout:
    """Writes file contents to stdout and reports progress. On a terminal, it rejects binary data and escapes controls."""

    def __init__(self, display: ProgressDisplay) -> None:
        self._display = display
        self._is_terminal = sys.stdout.isatty()
        self._entry: Entry | None = None
        self._done_bytes = 0  # This counts only the current entry.
        self.written_bytes = 0
        self._decoder = codecs.getincrementaldecoder("utf-8")("backslashreplace")
        with suppress(OSError):  # Stdout may have no descriptor.
            enlarge_pipe(sys.stdout.fileno(), PIPE_BYTES)

    def begin(self, entry: Entry) -> None:
        self._entry, self._done_bytes = entry, 0

    def write(self, data: bytes) -> None:
        assert self._entry is not None
        name = self._entry.path or self._entry.name
        if self._is_terminal and not self._done_bytes and b"\0" in data[:8192]:
            raise usage_error(
                f"{name} is binary, and would garble the terminal.", "Add: > FILE", code="binary-output"
            )
        rest = memoryview(data)
        if self._is_terminal:
            text = self._decoder.decode(data, final=self._done_bytes + len(data) >= self._entry.size_bytes)
            rest = memoryview(text.translate(_ESCAPED).encode())
        while rest:
            try:
                rest = rest[os.write(sys.stdout.fileno(), rest) :]
            except BlockingIOError:  # The pipe is in non-blocking mode.
                select.select([], [sys.stdout], [])
        self._done_bytes += len(data)
        self.written_bytes += len(data)
        self._display.update(
            Progress(
                group=self._entry.group,
                name=name,
                state=State.DOWNLOADING,
                done_bytes=self._done_bytes,
                size_bytes=self._entry.size_bytes,
                message="to stdout",
            )
        )
