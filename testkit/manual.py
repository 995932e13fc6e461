"""Finds the commands of Trimaran in the code blocks of a manual."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from itertools import takewhile
from typing import Final

from trimaran_cli.cli.arguments import command_first, expand_stdio_dashes
from trimaran_cli.cli.command_tree import build_app

_OPERATORS: Final = frozenset({"|", "&", "&&", ">", "<", ";"})


def documented_commands(page: str) -> Iterator[list[str]]:
    """Yield the arguments of each command `trimaran` that begins a line or follows a pipe, `sudo` or a variable."""
    for block in re.findall(r"```(?:sh|yaml)\n(.*?)```", page, re.DOTALL):
        for line in block.replace("\\\n", " ").splitlines():
            prefix = r"(?:^[ -]*(?:run: )?(?:\w+=\S+ )?|\| |sudo -u \S+ (?:--\S+ )?)"
            if found := re.search(rf"{prefix}trimaran (?!trimaran|--preserve-env)(.*)", line):
                words = shlex.split(found[1], comments=True)
                yield list(takewhile(lambda word: word not in _OPERATORS, words))


def parse_command(arguments: list[str]) -> None:
    """Parse a command line as this checkout does, without running it. Raises an error if it is invalid."""
    words = expand_stdio_dashes(command_first(arguments))
    build_app(words[0]).parse_args(words, exit_on_error=False, print_error=False)
