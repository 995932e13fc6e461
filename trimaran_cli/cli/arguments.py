"""Preprocessing of the command line, for syntax that the cyclopts parser does not accept.

The option and command names below repeat those of `CommonOptions` and `COMMANDS`, and must be kept in step
with them.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

from trimaran.home import home_folder
from trimaran.settings import environment_variable

_WITH_SUBCOMMANDS = frozenset(
    {
        "link",
        "replica",
        "sync",
        "transfer",
        "group",
        "member",
        "device",
        "invite",
        "key",
        "trash",
        "tracker",
        "cluster",
        "cluster operator",
        "cluster user",
    }
)
_OPTIONS_WITH_VALUE = frozenset({"--home", "--trackers", "--ca", "--config"})
_FLAGS = frozenset({"--insecure", "--json", "--quiet", "-q"})


def command_first(arguments: Sequence[str]) -> list[str]:
    """Move the command in front of any global options. Users may write those first, but the parser expects them last.

    For example, `--home H group --json list -q` becomes `group list --home H --json -q`. The scan stops once
    the command is complete, or at an unknown option. The rest of the line keeps its order.
    """
    command: list[str] = []
    options: list[str] = []
    index = 0
    while index < len(arguments):
        word = arguments[index]
        option, equals, _ = word.partition("=")
        if word in _FLAGS or (equals and option in _OPTIONS_WITH_VALUE):
            options.append(word)
        elif word in _OPTIONS_WITH_VALUE and index + 1 < len(arguments):
            options += arguments[index : index + 2]
            index += 1
        elif word.startswith("-"):
            break
        else:
            command.append(word)
            if " ".join(command) not in _WITH_SUBCOMMANDS:
                index += 1
                break
        index += 1
    return [*command, *options, *arguments[index:]]


def menu_environment(arguments: Sequence[str]) -> dict[str, str] | None:
    """Convert global options such as `--home DIR` to environment variables for the menu.

    An empty command line gives an empty dict. Return None if the line has anything else, such as a command,
    `--json` or an option without a value. The menu is not started then.
    """
    variables = {}
    words = iter(arguments)
    for word in words:
        option, _, value = word.partition("=")
        if option in _OPTIONS_WITH_VALUE:
            value = value or next(words, "")
        elif word == "--insecure":
            value = "true"
        if not value or option not in (*_OPTIONS_WITH_VALUE, "--insecure"):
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
            changed[index] = "/dev/stdin"
        elif words[0] == "get" and word == "-" and before in ("-o", "--output"):
            changed[index] = "/dev/stdout"
        elif words[0] == "get" and word in ("-o-", "-o=-", "--output=-"):
            changed[index] = "--output=/dev/stdout"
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
