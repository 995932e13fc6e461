"""Reads passwords and invites from stdin line by line, in any encoding that `decode_text` reads."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from functools import cache
from typing import Final, TextIO

from trimaran.errors import usage_error
from trimaran.text_files import NotTextError, decode_text

_INPUT_BYTES_MAX: Final = 1 << 16


def stdin_lines() -> Iterator[str]:
    """Return the iterator over the unread lines of stdin, without their line breaks. It raises `UsageError`."""
    return _lines(sys.stdin)


@cache
def _lines(stream: TextIO) -> Iterator[str]:
    """Yield each line as soon as it is complete, because a program may keep its pipe open."""
    data, lines_read = b"", 0
    while len(data) < _INPUT_BYTES_MAX:
        chunk = os.read(stream.fileno(), _INPUT_BYTES_MAX)
        data += chunk
        try:
            *lines, rest = decode_text(data).split("\n")  # Only the start of the input shows its encoding.
        except NotTextError as error:
            raise usage_error(f"The input on stdin cannot be read: {error}.", "Pass it as UTF-8.") from None
        if rest and not chunk:
            lines.append(rest)
        yield from (line.rstrip("\r") for line in lines[lines_read:])
        lines_read = len(lines)
        if not chunk:
            return
    raise usage_error("The input on stdin is too long.")
