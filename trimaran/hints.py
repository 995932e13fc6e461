"""Shell quoting for the commands that messages suggest.

Users paste these commands into a shell, and other users choose the names in them. To prevent shell injection, always
build a command with `command_line`, never by concatenation. An uppercase word such as GROUP is a placeholder. Put the
command at the end of its message or between backticks, so that no punctuation is pasted with it.
"""

from __future__ import annotations

import re
from itertools import groupby
from typing import Final

_NEEDS_NO_QUOTES: Final = re.compile(r"[\w@+:,./-][\w@%+=:,./-]*")
# PowerShell also accepts typographic quotes. A backslash is special only before another one, or before the last quote.
_SPECIAL_IN_DOUBLE_QUOTES: Final = re.compile(r'[$`!"\u201c-\u201e]|\\(\\|$)')
_SINGLE_QUOTES: Final = "'\u2018\u2019\u201a\u201b"


def command_line(command: str, /, *arguments: object, **options: object) -> str:
    """Return a quoted `trimaran` command line, in which no argument can be read as an option or as shell code.

    `command` is fixed text, such as "member accept". Options are as in `option_words`.

    >>> command_line("get", "crew/my film", output="/tmp", replace=True)
    'trimaran get "crew/my film" --output /tmp --replace'
    >>> command_line("sync add", "-x", quota="1G")
    'trimaran sync add --quota 1G -- -x'
    """
    names = [str(argument) for argument in arguments]
    if any(name.startswith("-") for name in names):
        return shell_line("trimaran", *command.split(), *option_words(**options), "--", *names)
    return shell_line("trimaran", *command.split(), *names, *option_words(**options))


def option_words(**options: object) -> list[str]:
    """Convert keywords to CLI options: `data_dir="x"` becomes `--data-dir x`.

    True is a flag; False and None are omitted.
    """
    words = []
    for name, value in options.items():
        option = f"--{name.replace('_', '-')}"
        if value is True:
            words.append(option)
        elif value is not None and value is not False:
            words += [f"{option}={value}"] if str(value).startswith("-") else [option, str(value)]
    return words


def shell_line(*words: object) -> str:
    """Quote and join words, so that sh, bash, zsh, fish and PowerShell read none of them as code.

    The result is the same on every system, because a tracker's hints are pasted on other devices. An ordinary word gets
    double quotes, which the Command Prompt of Windows reads too. Any other word is exact only in a Unix shell.

    `shlex.join` is not enough: fish reads a backslash inside single quotes as an escape, PowerShell has no escape for
    a single quote outside them, and a terminal must not get control characters. Those are written as `$'\\xNN'`
    (POSIX.1-2024, 2.2.4), which bash and zsh read.
    """
    return " ".join(_quoted(str(word)) for word in words)


def _quoted(word: str) -> str:
    if _NEEDS_NO_QUOTES.fullmatch(word):
        return word
    if word.isprintable() and not _SPECIAL_IN_DOUBLE_QUOTES.search(word):
        return f'"{word}"'
    parts = []
    for kind, chars in groupby(word, _kind_of):
        text = "".join(chars)
        if kind == "backslash":
            parts.append(text * 2)
        elif kind == "double-quoted":
            parts.append(f'"{text}"')
        elif kind == "invisible":
            parts += ["$'", *(f"\\x{byte:02x}" for byte in text.encode("utf-8", "surrogateescape")), "'"]
        else:
            parts.append(f"'{text}'")
    return "".join(parts)


def _kind_of(char: str) -> str:
    if char == "\\":
        return "backslash"
    # PowerShell may pass each quoted part as an argument, so no part with other text may start like an option.
    if char in _SINGLE_QUOTES or char == "-":
        return "double-quoted"
    return "plain" if char.isprintable() else "invisible"


DEVICE_INVITE_HINT: Final = (
    f"Create it on your other device with `{command_line('invite create', device=True)}`, or ask an operator if you "
    f"have lost that device. Then run here: {command_line('join')}"
)
"""Explains how to get a device invite. It follows a sentence that mentions the invite."""
SWITCH_LABEL: Final = "Allow connections from other networks"  # The web UI's name for the setting `map_port`.
NEW_KEY = "Ask an admin of the group for a new key, and put it into TRIMARAN_KEY."


LAPTOP_TRACKER_ADVICE = (
    f"Sync pauses while this device is off or away. To avoid that, run `{command_line('cluster offer', 'GROUP')}` on two "
    f"more devices, so that any two of the three are enough. Or run `{command_line('invite create', tracker=True)}`, and "
    f"then `{command_line('cluster take-over')}` on a device that stays on."
)
