"""Preprocessing of the command line, for syntax that the cyclopts parser does not accept.

The option names below repeat those of `CommonOptions`, and must be kept in step with them.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from itertools import islice, pairwise
from pathlib import Path

from trimaran.home import home_folder
from trimaran.settings import environment_variable
from trimaran.system.files import STDIN, STDOUT

from .command_tree import COMMANDS

_WITH_SUBCOMMANDS = {
    entry.split()[0] for section in COMMANDS.values() for entry in section if entry.endswith(":app")
} | {"cluster operator", "cluster user"}
_OPTIONS_WITH_VALUE = frozenset({"--home", "--trackers", "--ca", "--config"})
_FLAGS = frozenset({"--json", "--quiet", "-q"})


def command_first(arguments: Sequence[str]) -> list[str]:
    """Move the command in front of any global options. Users may write those first, but the parser expects them last.

    For example, `--home H group --json list -q` becomes `group list --home H --json -q`. The scan stops once
    the command is complete, or at an unknown option. The rest of the line keeps its order.
    """
    command: list[str] = []
    options: list[str] = []
    words = iter(arguments)
    for word in words:
        if word.startswith("-"):
            options.append(word)
            if word in _OPTIONS_WITH_VALUE:
                options += islice(words, 1)
            elif word not in _FLAGS and word.partition("=")[0] not in _OPTIONS_WITH_VALUE:
                break
        else:
            command.append(word)
            if " ".join(command) not in _WITH_SUBCOMMANDS:
                break
    return [*command, *options, *words]


def menu_environment(arguments: Sequence[str]) -> dict[str, str] | None:
    """Convert global options such as `--home DIR` to environment variables for the menu.

    An empty command line gives an empty dict. Return None if the line has anything else, such as a command,
    `--json` or an option without a value. The menu is not started then.
    """
    variables = {}
    words = iter(arguments)
    for word in words:
        option, _, value = word.partition("=")
        value = value or next(words, "")
        if not value or option not in _OPTIONS_WITH_VALUE:
            return None
        variables[environment_variable(option.removeprefix("--"))] = value
    return variables


def expand_stdio_dashes(words: Sequence[str]) -> list[str]:
    """Replace `-` with /dev/stdin or /dev/stdout, because the parser would read it as an option."""
    # `words[0]` is the command, because `command_first` has run. The options listed for `share` and `send`
    # take text, so a `-` after one of them is its value.
    changed = list(words)
    for index, (before, word) in enumerate(pairwise(words), start=1):
        if words[0] in ("share", "send") and word == "-" and before not in ("--name", "--message", "-m"):
            changed[index] = str(STDIN)
        elif words[0] == "get" and word == "-" and before in ("-o", "--output"):
            changed[index] = str(STDOUT)
        elif words[0] == "get" and word in ("-o-", "-o=-", "--output=-"):
            changed[index] = f"--output={STDOUT}"
    return changed


def selected_home(arguments: Sequence[str]) -> Path:
    """Return the home that a command line selects, even if the line is invalid. Crash logs are written there."""
    home = os.environ.get("TRIMARAN_HOME", "")
    for before, word in pairwise(["", *arguments]):
        if word.startswith("--home="):
            home = word.removeprefix("--home=")
        elif before == "--home":
            home = word
    return home_folder(home)
