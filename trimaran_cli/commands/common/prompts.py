from __future__ import annotations

import sys
from collections.abc import Callable

from trimaran.errors import TrimaranError, UsageError, usage_error
from trimaran.formatting import printable
from trimaran.hints import DEVICE_INVITE_HINT
from trimaran.pasted_links import find_link
from trimaran.system.terminal import discard_unread_input
from trimaran_cli.commands.common.stdin_lines import stdin_lines
from trimaran_cli.common_options import login_name
from trimaran_cli.signals import while_typing


def confirm(question: str, *, yes: bool) -> None:
    """Confirm an irreversible action. Raises `UsageError` (`declined`) unless the user agrees.

    There is no prompt with `--yes`, or if stdin is not a terminal.
    """
    if not yes and sys.stdin.isatty() and not ask_yes_no(question):
        raise UsageError("Nothing was done.", code="declined")


def ask_yes_no(question: str) -> bool:
    """Prompt for yes or no. The default is no."""
    return ask_text(f"{printable(question)} [y/N] ").lower() in ("y", "yes")


def ask_name(question: str, default: str) -> str:
    """Ask for a name. Returns `default` if the user only presses Enter, or if there is no terminal."""
    if not sys.stdin.isatty():
        return default
    return ask_text(f"{question} [{default}]: ") or default


def ask_text(prompt: str) -> str:
    """Ask for a line of text on the terminal, or read it from stdin."""
    with while_typing():
        if sys.stdin.isatty():
            sys.stderr.write(prompt)
            sys.stderr.flush()
        line = sys.stdin.readline()
    if not line:
        raise usage_error("Nothing was typed.", "Nothing was done.")
    return line.strip()


def ask_link(prompt: str) -> str:
    """Read pasted text from the terminal or from stdin, until it contains a complete link or the input ends."""
    is_terminal, text = sys.stdin.isatty(), ""
    with while_typing():
        if is_terminal:
            sys.stderr.write(prompt)
            sys.stderr.flush()
        for line in stdin_lines():
            is_first = not text
            text += f"{line}\n"
            if find_link(text).is_complete or (is_terminal and not text.strip()):
                break
            if is_terminal and is_first:
                sys.stderr.write("Waiting for the rest of the invite. Ctrl-C cancels.\n")
    if is_terminal:
        discard_unread_input()  # The rest of a pasted mail must not answer the next prompt, or reach the shell.
    if not text:
        raise usage_error("Nothing was typed.", "Nothing was done.")
    return text


def prompt_for_name_if_needed[R](name: str | None, call: Callable[[str | None], R]) -> R:
    """Run a call that may create an account, and prompt for a user name if it is missing or taken.

    `call` first gets `name`, which is None if the user gave none. It raises the code `name-needed` if it must
    create an account, and `conflict` if the name is taken. A name from the command line is never replaced.
    """
    is_given = name is not None
    while True:
        try:
            return call(name)
        except TrimaranError as error:
            if error.code == "name-needed" and name is None:
                name = ask_name("Your name", login_name())
            elif error.code == "conflict" and name is not None and not is_given and sys.stdin.isatty():
                sys.stderr.write(
                    f"If {printable(name)} is you, press Ctrl-C: you need a device invite. {DEVICE_INVITE_HINT}\n"
                )
                name = ask_name(f"{name} is taken here. Another name", f"{name}2")
            else:
                raise
