"""Commands in hints. Every message that advises a command makes it here, from its words.

People paste these commands into a shell, and other people choose the names in them. So a command is never put together
as text. The module is in the lowest layer because the rules of the state machine give hints, too.
"""

from __future__ import annotations

import shlex


def command_line(*words: object) -> str:
    """Return `trimaran` and these words as a line for a POSIX shell. Each word reaches the program unchanged."""
    return shlex.join(["trimaran", *map(str, words)])


def shell_line(*words: object) -> str:
    return shlex.join(map(str, words))
