"""Terminal and JSON output.

Every command prints through `Output`: results on stdout, notes and errors on stderr.

With `--json`, stdout carries only JSON documents, one per line, and an error is one JSON document on stderr.
Human-readable output has its control characters escaped, because names come from other users.
"""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass

import msgspec
import orjson
from rich.cells import cell_len

from state_machine.schema.names import is_key_user
from trimaran.errors import ErrorDocument, TrimaranError
from trimaran.formatting import printable
from trimaran.reports import DownloadSource, SwarmPeer

_WRAPPED_COLUMNS = frozenset({"NAME", "PATH", "ADDRESS"})  # These columns wrap if the terminal is too narrow.
_WRAPPED_WIDTH_MIN = 16
_UNLIMITED_WIDTH = 4096
_NUMBER = re.compile(r"\d+(\.\d+)?( ?([KMGT]i)?B(/s)?|%)?")
_recorded: ContextVar[list[TrimaranError]] = ContextVar("recorded")


@dataclass(frozen=True, slots=True)
class Output:
    """Prints a command's output according to `--json` and `--quiet`."""

    json: bool = False
    quiet: bool = False

    @property
    def is_terminal(self) -> bool:
        """Whether the results are displayed on a terminal, which can show live views."""
        return sys.stdout.isatty() and not self.json

    def clear_screen(self) -> None:
        """On a terminal, make the next result replace the previous one."""
        if self.is_terminal:
            _write(b"\x1b[H\x1b[J")

    def result(self, document: object, text: str | list[str] | Callable[[], None]) -> None:
        """Print the result: `document` with `--json`, and otherwise `text`: one or more lines, or a function that prints."""
        if self.json:
            _write(_json_line(document))
        elif callable(text):
            text()
        elif isinstance(text, str):
            self.lines(text)
        else:
            self.lines(*text)

    def result_table(
        self, document: object, heads: Sequence[str], rows: Iterable[Sequence[object]], *, empty: str
    ) -> None:
        """Print the result: `document` with `--json`, and otherwise a table."""
        self.result(document, lambda: self.table(heads, rows, empty=empty))

    def lines(self, *lines: str) -> None:
        _write_lines(printable(line) for line in lines)

    def labelled(self, rows: Sequence[tuple[str, str]]) -> None:
        """Print aligned rows of a label and a value. A label is printed once for consecutive rows that share it."""
        width = max(len(label) for label, _ in rows)
        previous = ""
        for label, value in rows:
            self.lines(f"{'' if label == previous else label:<{width}}   {value}")
            previous = label

    def note(self, *lines: str) -> None:
        """Print informational lines on stderr, unless `--quiet` is set."""
        if not self.quiet:
            for line in lines:
                print(printable(line), file=sys.stderr, flush=True)

    def text_note(self, *lines: str) -> None:
        """Print a note that accompanies only the human-readable result, and is left out with `--json`."""
        if not self.json:
            self.note(*lines)

    def table(self, heads: Sequence[str], rows: Iterable[Sequence[object]], *, empty: str) -> None:
        """Print aligned columns, or the note `empty` when there are no rows."""
        cells = [[printable(str(cell)) for cell in row] for row in rows]
        if not cells:
            self.note(empty)
            return
        numeric = [all(_NUMBER.fullmatch(row[index]) for row in cells) for index in range(len(heads))]
        fit = _fitted_lines if sys.stdout.isatty() else _aligned_lines
        _write_lines(fit(heads, cells, numeric))

    def error(self, error: TrimaranError) -> None:
        """Print an error on stderr, as one JSON document or as a message with its details and hint."""
        # Outside `recorded_errors`, the error goes into a list that is discarded.
        _recorded.get([]).append(error)
        if self.json:
            sys.stderr.flush()
            sys.stderr.buffer.write(_json_line({"error": ErrorDocument.from_error(error)}))
            sys.stderr.flush()
            return
        has_colour = sys.stderr.isatty() and "NO_COLOR" not in os.environ
        label = "\x1b[1;31merror:\x1b[0m" if has_colour else "error:"
        outcome = " It may have taken effect." if error.outcome == "indefinite" else ""
        hint = f"\n  {printable(error.hint)}" if error.hint else ""
        details = "".join(f"\n    {printable(line)}" for line in error.details)
        print(f"{label} {printable(error.message)}{outcome}{details}{hint}", file=sys.stderr, flush=True)


def peer_label(peer: DownloadSource | SwarmPeer) -> str:
    """Return a peer's display name. Many devices share an access key, so their labels include the device."""
    if is_key_user(peer.user):
        return f"{peer.user}/{peer.device or peer.peer_id[:12]}"
    return peer.user or peer.peer_id[:12]


def abridged(lines: list[str], count_max: int, hint: str) -> list[str]:
    """Return at most `count_max` lines, followed by the number of omitted lines and a hint on how to see them."""
    if len(lines) <= count_max:
        return lines
    return [*lines[:count_max], f"and {len(lines) - count_max} more; {hint}"]


@contextmanager
def recorded_errors() -> Iterator[list[TrimaranError]]:
    """Collect the errors that are printed inside the `with` block."""
    errors: list[TrimaranError] = []
    before = _recorded.set(errors)
    try:
        yield errors
    finally:
        _recorded.reset(before)


def _write_lines(lines: Iterable[str]) -> None:
    text = "".join(f"{line}\n" for line in lines)
    _write(text.encode(sys.stdout.encoding or "utf-8", "backslashreplace"))


def _write(data: bytes) -> None:
    sys.stdout.flush()
    sys.stdout.buffer.write(data)
    sys.stdout.flush()


def _json_line(document: object) -> bytes:
    return orjson.dumps(msgspec.to_builtins(document), option=orjson.OPT_APPEND_NEWLINE)


def _aligned_lines(heads: Sequence[str], rows: Sequence[Sequence[str]], numeric: Sequence[bool]) -> list[str]:
    """Format a table of unlimited width, for pipes and files. Rich would take seconds for thousands of rows."""
    widths = [max(map(cell_len, column)) for column in zip(heads, *rows, strict=True)]
    lines = []
    for row in (heads, *rows):
        columns = []
        for cell, width, is_numeric in zip(row, widths, numeric, strict=True):
            padding = " " * (width - cell_len(cell))
            columns.append(padding + cell if is_numeric else cell + padding)
        lines.append("  ".join(columns).rstrip())
    return lines


def _fitted_lines(heads: Sequence[str], rows: Sequence[Sequence[str]], numeric: Sequence[bool]) -> list[str]:
    """Format a table for the terminal's width, wrapping names and paths if necessary."""
    from rich.console import Console  # noqa: PLC0415 - slow to load, and pipes need none of it
    from rich.table import Table  # noqa: PLC0415
    from rich.text import Text  # noqa: PLC0415

    table = Table(box=None, pad_edge=False, padding=(0, 2, 0, 0), header_style="bold")
    for head, is_numeric in zip(heads, numeric, strict=True):
        table.add_column(head, justify="right" if is_numeric else "left", no_wrap=True, overflow="ellipsis")
    for row in rows:
        table.add_row(*(Text(cell) for cell in row))
    # Rich ignores a changed width on dumb terminals unless a height is given.
    console = Console(height=25, highlight=False)
    # Measure the table on a very wide console, to learn its width without wrapping.
    terminal_width, console.width = console.width, _UNLIMITED_WIDTH
    needed_width = max(20, console.measure(table).maximum)
    console.width = min(terminal_width, needed_width)
    excess_width = needed_width - terminal_width
    # In a table that is too wide, a wrappable column gives up the whole excess, down to a minimum width. The
    # console is then sized to the table, so the other columns are not cut even if the table still does not
    # fit. The arithmetic assumes one wrappable column. Without any, Rich truncates the cells.
    for column, head, cells in zip(table.columns, heads, zip(*rows, strict=True), strict=True):
        if excess_width > 0 and head in _WRAPPED_COLUMNS:
            longest = max(map(cell_len, cells))
            column.width = min(longest, max(_WRAPPED_WIDTH_MIN, longest - excess_width))
            column.no_wrap, column.overflow = False, "fold"
            console.width = needed_width - longest + column.width
    with console.capture() as captured:
        console.print(table)
    return [line.rstrip() for line in captured.get().splitlines()]
