"""Asks before a command gives up files of which no other device has confirmed a copy."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from typing import Final

from trimaran.errors import TrimaranError
from trimaran.formatting import format_names
from trimaran.reports import OnProgress
from trimaran_cli.output import Output
from trimaran_cli.progress import ProgressDisplay

from .prompts import confirm

NAMES_SHOWN: Final = 20


def confirm_last_copy[R](
    out: Output, call: Callable[[bool, OnProgress | None], R], question: str, *, yes: bool
) -> R:
    """Run `call(force, on_progress)`, and after the error `last-copy` ask whether to force it. `yes` skips the check.

    A script cannot be asked, so it fails if files would be erased, which the error's details then list.
    """
    if not yes:
        try:
            with ProgressDisplay(out) as display:
                return call(False, display.update)
        except TrimaranError as error:
            if error.code != "last-copy":
                raise
            if error.details and not sys.stdin.isatty():
                error.hint = f"{error.hint} To delete these files anyway, add --yes."
                raise
            out.text_note(error.message.removesuffix(" Nothing was changed."))
        confirm(question, yes=False)
    return call(True, None)


def note_last_copies(out: Output, names: Sequence[str]) -> None:
    """Name what the group may lose."""
    if names:
        out.text_note(
            f"This may delete the last copy of {format_names(names, NAMES_SHOWN)}. "
            "No device has confirmed a copy outside its trash and cache."
        )
