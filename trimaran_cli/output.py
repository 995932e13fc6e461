"""Terminal and JSON output.

Every command prints through `Output`: results on stdout, notes and errors on stderr.

With `--json`, stdout carries only JSON documents, one per line, and an error is one JSON document on stderr.
Human-readable output has its control characters escaped, because names come from other users.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from itertools import zip_longest

import msgspec
import orjson
from rich.cells import cell_len, chop_cells

from state_machine.schema.names import is_key_user
from trimaran.errors import ErrorDocument, TrimaranError
from trimaran.formatting import format_user, printable
from trimaran.reports import Diagnosis, DownloadSource, SwarmPeer

_WRAPPED_COLUMNS = frozenset({"NAME", "PATH", "ADDRESS"})  # These columns wrap if the terminal is too narrow.
_WRAPPED_WIDTH_MIN = 16
_COLUMN_GAP = "  "
_NUMBER = re.compile(r"\d+(\.\d+)?( ?([KMGT]i)?B(/s)?|%)?")
_recorded: ContextVar[list[TrimaranError]] = ContextVar("recorded")
_hints: ContextVar[list[str]] = ContextVar("hints")


@dataclass(frozen=True, slots=True)
class Output:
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
        _record_hints(lines)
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
            _record_hints(lines)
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
        head_line, *lines = _table_lines(heads, cells)
        if sys.stdout.isatty() and os.environ.get("TERM") != "dumb":
            head_line = f"\x1b[1m{head_line}\x1b[0m"
        _write_lines([head_line, *lines])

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
        return f"{format_user(peer.user)}/{peer.device or peer.peer_id[:12]}"
    return peer.user or peer.peer_id[:12]


def abridged(lines: list[str], count_max: int, hint: str) -> list[str]:
    """Return at most `count_max` lines, and a hint on how to see the others. The list may already be partial."""
    if len(lines) <= count_max:
        return lines
    return [*lines[:count_max], f"and more; {hint}"]


@contextmanager
def recorded_errors() -> Iterator[list[TrimaranError]]:
    """Collect the errors that are printed inside the `with` block."""
    errors: list[TrimaranError] = []
    before = _recorded.set(errors)
    try:
        yield errors
    finally:
        _recorded.reset(before)


@contextmanager
def recorded_hints() -> Iterator[list[str]]:
    """Collect the results and notes that suggest a command, and are printed inside the `with` block."""
    hints: list[str] = []
    before = _hints.set(hints)
    try:
        yield hints
    finally:
        _hints.reset(before)


def _record_hints(lines: Iterable[str]) -> None:
    hints = _hints.get([])
    hints.extend(line for line in lines if ": trimaran " in line and line not in hints)


def _write_lines(lines: Iterable[str]) -> None:
    text = "".join(f"{line}\n" for line in lines)
    _write(text.encode(sys.stdout.encoding or "utf-8", "backslashreplace"))


def _write(data: bytes) -> None:
    sys.stdout.flush()
    sys.stdout.buffer.write(data)
    sys.stdout.flush()


def _json_line(document: object) -> bytes:
    return orjson.dumps(msgspec.to_builtins(document), option=orjson.OPT_APPEND_NEWLINE)


def _table_lines(heads: Sequence[str], rows: Sequence[Sequence[str]]) -> Iterator[str]:
    """Format a table, with numbers aligned to the right. Rich would take seconds for thousands of rows."""
    numeric = [all(map(_NUMBER.fullmatch, column)) for column in zip(*rows, strict=True)]
    widths = _column_widths(heads, rows)
    for row in (heads, *rows):
        wrapped = [
            chop_cells(cell, width) if cell_len(cell) > width else [cell]
            for cell, width in zip(row, widths, strict=True)
        ]
        for line in zip_longest(*wrapped, fillvalue=""):
            columns = []
            for cell, width, is_numeric in zip(line, widths, numeric, strict=True):
                padding = " " * (width - cell_len(cell))
                columns.append(padding + cell if is_numeric else cell + padding)
            yield _COLUMN_GAP.join(columns).rstrip()


def _column_widths(heads: Sequence[str], rows: Sequence[Sequence[str]]) -> list[int]:
    """Return the width of each column. On a terminal, a column that can wrap shrinks to make the table fit."""
    widths = [max(map(cell_len, column)) for column in zip(heads, *rows, strict=True)]
    for index, head in enumerate(heads):
        if head in _WRAPPED_COLUMNS and sys.stdout.isatty():
            other_columns = sum(widths) - widths[index] + len(_COLUMN_GAP) * (len(widths) - 1)
            available = shutil.get_terminal_size().columns - other_columns
            widths[index] = min(widths[index], max(_WRAPPED_WIDTH_MIN, available))
    return widths


def problem_lines(problem: Diagnosis) -> list[str]:
    """Return the cause of a problem, followed by its remedy and its details as indented lines."""
    return [problem.cause, *(f"  {line}" for line in (problem.remedy, *problem.details))]
