"""The notice about the disk space for earlier versions, which the commands that start to sync a folder print."""

from __future__ import annotations

from trimaran.hints import command_line
from trimaran_cli.output import Output


def note_history_budget(out: Output, budget_bytes: int) -> None:
    """Say how much space the history takes in proportion to the files, unless the budget is 0.

    This applies to every mode: a publisher copies what it publishes, and a receiver keeps what an update replaces. The
    budget itself is left to `status`, because it can be a thousand times the size of the folder.
    """
    if budget_bytes:
        out.note(
            "The history on this device grows by up to the size of each file that you add or change, or that an update "
            f"replaces. To see how large it has become: {command_line('status')}"
        )
