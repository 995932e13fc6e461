"""Rewrites the errors of the cyclopts parser as short messages with a pointer to the relevant help."""

from __future__ import annotations

import inspect
from collections.abc import Sequence

from cyclopts import (
    CoercionError,
    CycloptsError,
    MissingArgumentError,
    UnknownCommandError,
    UnknownOptionError,
    UnusedCliTokensError,
)

from trimaran.errors import TrimaranError, usage_error

from .arguments import command_first
from .suggestions import SUGGESTIONS


def parser_error(error: CycloptsError, arguments: Sequence[str]) -> TrimaranError:
    """Convert a parser error to a usage error, suggesting a replacement for an unknown command."""
    words = command_first(arguments)
    message = _message(error)
    for count in range(1, len(words) + 1):  # The longest match wins.
        name = " ".join(words[:count])
        if name in SUGGESTIONS:
            message = f'Unknown command "{name}". Did you mean "{SUGGESTIONS[name]}"?'
    return usage_error(message, " ".join(["See: trimaran", *(error.command_chain or ()), "--help"]))


def _message(error: CycloptsError) -> str:
    text = " ".join(str(error).split())
    command = " ".join(["trimaran", *(error.command_chain or ())])
    if isinstance(error, MissingArgumentError):
        if error.keyword is not None:
            return f"{error.keyword} needs a value."
        if error.argument is not None:
            return f"`{command}` needs {error.argument.name}."
    if isinstance(error, UnusedCliTokensError | UnknownOptionError | CoercionError) and _takes_password(
        error
    ):
        # The rejected word may be the password, so the message does not quote it.
        return (
            f"`{command}` got an unknown option or too many arguments. It takes no password as an argument."
        )
    if isinstance(error, UnusedCliTokensError) and error.unused_tokens:
        # `share *` may have thousands, so name only the first.
        return f'Too many arguments, from "{error.unused_tokens[0]}" on.'
    if isinstance(error, UnknownCommandError):
        word = error.unused_tokens[0] if error.unused_tokens else ""
        message, _, subcommands = text.partition(" Available commands: ")
        if not error.command_chain:
            return "The command is missing." if word.startswith("-") else message
        if word.startswith("-"):
            return f"`{command}` needs a subcommand: {subcommands}"
        return message if "Did you mean" in message else f"{message} `{command}` has: {subcommands}"
    return text if text.endswith((".", "?", "!")) else f"{text}."


def _takes_password(error: CycloptsError) -> bool:
    return error.target is not None and "password_stdin" in inspect.signature(error.target).parameters
