"""Questions that a command asks on a terminal."""

from __future__ import annotations

import signal
import sys

from peer.api import Exit, TrimaranError
from peer.home.identity import load_sign_in
from trimaran.common_options import CommonOptions
from trimaran.errors import usage_error
from trimaran.formatting import printable
from trimaran.output import Output
from trimaran.signals import signal_handlers


def confirm(question: str, *, yes: bool) -> None:
    """Ask before an act that cannot be undone. Raises `TrimaranError` (`declined`) unless the user agrees.

    `yes` is the option `--yes`. A script is not asked, because it has no terminal.
    """
    if (
        not yes
        and sys.stdin.isatty()
        and ask_text(f"{printable(question)} [y/N] ").lower() not in ("y", "yes")
    ):
        raise TrimaranError("Nothing was done.", exit_code=Exit.USAGE, code="declined")


def ask_name(question: str, default: str) -> str:
    """Ask for a name. Returns `default` if the user only presses Enter, or if there is no terminal."""
    return ask_text(f"{question} [{default}]: ") or default if sys.stdin.isatty() else default


def note_unused_name(common: CommonOptions, name: str | None) -> None:
    """Tell the user that `--name` does not count, if the home is signed in under another one."""
    sign_in = load_sign_in(common.home_folder)
    if name and sign_in is not None and sign_in.user != name:
        Output.of(common).note(f"This home has the account {sign_in.user} already, so --name does not count.")


def ask_text(prompt: str) -> str:
    """Ask for a line of text on the terminal, or read it from stdin.

    Meanwhile signals raise `KeyboardInterrupt`, because `input` blocks the event loop that usually handles them.
    """
    with signal_handlers(
        dict.fromkeys((signal.SIGINT, signal.SIGTERM, signal.SIGHUP), signal.default_int_handler)
    ):
        if sys.stdin.isatty():
            sys.stderr.write(prompt)
            sys.stderr.flush()
        line = sys.stdin.readline()
    if not line:
        raise usage_error("Nothing was typed.", "Nothing was done.")
    return line.strip()
