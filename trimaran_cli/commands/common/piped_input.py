"""Opens the piped input of `share -` and `send -`.

The daemon, a separate process, normally opens shared paths itself. It cannot open this process's pipes, so
the command reads them and saves the data to a file first.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from peer.paths import PathError, check_share_name
from trimaran.errors import usage_error
from trimaran.system.files import STDIN, is_own_descriptor


def is_stream(path: Path) -> bool:
    """Return whether a path is a descriptor of this process, such as stdin or `<(...)`, which the daemon cannot open."""
    return is_own_descriptor(path)


@contextmanager
def opened_stream(path: Path, name: str | None) -> Iterator[tuple[BinaryIO, str]]:
    """Validate `name`, and yield the opened stream with that name. Nothing is read from the stream."""
    if name is None:
        raise usage_error("The input has no name. Nothing was read.", "Add one, like: --name backup.tar")
    try:
        check_share_name(name)
    except PathError as error:
        raise usage_error(
            f"{name[:300]!r} cannot be the name of a file: {error.reason}. Nothing was read.",
            "Choose another with --name.",
            code="bad-name",
        ) from error
    with open(0 if path == STDIN else path, "rb", closefd=path != STDIN) as source:
        if source.isatty():
            raise usage_error(
                "`-` reads from a pipe, but stdin is a terminal. Nothing was done.",
                "Pipe data into this command, or name a file.",
            )
        yield source, name
