"""The notice about the disk space for earlier versions, which the commands that start to sync a folder print."""

from __future__ import annotations

from trimaran.formatting import format_size
from trimaran_cli.output import Output


def note_history_budget(out: Output, budget_bytes: int) -> None:
    """Say how much space the history may take, unless the budget is 0.

    This applies to every mode: a publisher copies what it publishes, and a receiver keeps what an update replaces.
    """
    if budget_bytes:
        out.note(
            f"The history of all folders may take up to {format_size(budget_bytes)} more on this device "
            "(the setting history_size)."
        )
