"""Reads passwords from stdin, from the environment, or from a prompt without echo."""

from __future__ import annotations

import getpass
import os
import sys

from cluster.api.types import PASSWORD_CHARS_MIN
from trimaran.errors import not_utf8_error, usage_error
from trimaran_cli.commands.common.stdin_lines import stdin_lines
from trimaran_cli.signals import while_typing


def is_password_given(from_stdin: bool) -> bool:
    """Return whether `current_password` can get a password without prompting."""
    return from_stdin or "TRIMARAN_PASSWORD" in os.environ


def current_password(from_stdin: bool, prompt: str = "Password: ") -> str:
    return _read_password(from_stdin, "TRIMARAN_PASSWORD", prompt)


def new_password(
    from_stdin: bool, variable: str = "TRIMARAN_NEW_PASSWORD", prompt: str = "New password: "
) -> str:
    """Read a new password, and check its length. On a terminal, the user must type it twice."""
    password = _read_password(from_stdin, variable, prompt)
    if len(password) < PASSWORD_CHARS_MIN:
        raise usage_error(
            f"A password has at least {PASSWORD_CHARS_MIN} characters; this one has {len(password)}.",
            "Nothing was done. Choose a longer one.",
        )
    was_typed = not from_stdin and variable not in os.environ
    if was_typed and _read_password(from_stdin, variable, "Repeat the password: ") != password:
        raise usage_error("The two passwords differ.", "Nothing was done. Try again.")
    return password


def _read_password(from_stdin: bool, variable: str, prompt: str) -> str:
    if from_stdin:
        password = next(stdin_lines(), "")
        if not password:
            raise usage_error("There is no password on stdin.", "Write it there, followed by a line break.")
        return password
    if variable in os.environ:
        try:
            os.environ[variable].encode()
        except UnicodeEncodeError:
            raise not_utf8_error() from None
        return os.environ[variable]
    if not sys.stdin.isatty():
        raise usage_error(
            "There is no terminal on which to type the password.", f"Set {variable}, or use --password-stdin."
        )
    try:
        return type_password(prompt)
    except EOFError:
        raise usage_error(
            "No password was typed.", "Nothing was done. Type it, or use --password-stdin."
        ) from None


def type_password(prompt: str) -> str:
    """Prompt for a password without echo. Raises EOFError if the input ends."""
    with while_typing():
        return getpass.getpass(prompt)
