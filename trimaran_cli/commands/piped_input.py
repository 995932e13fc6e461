"""The input of `share -` and `send -`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import BinaryIO

from peer.paths import PathError, check_share_name
from trimaran.errors import usage_error

STDIN = Path("/dev/stdin")  # `cli/arguments.py` puts it in the place of `-`


def is_stream(path: Path) -> bool:
    """Whether a path means something that only this process has open: its stdin, or `<(...)` of a shell."""
    return path == STDIN or path.parent in (Path("/dev/fd"), Path("/proc/self/fd"))


@contextmanager
def opened_stream(path: Path, name: str | None) -> Iterator[tuple[BinaryIO, str]]:
    """Open the input, and return it with its name. Nothing is read yet."""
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
                "`-` stands for the output of another program, but the input is the terminal. Nothing was done.",
                "Put that program and a | before this command, or name a file.",
            )
        yield source, name
