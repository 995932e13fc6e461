from __future__ import annotations

from pathlib import Path
from typing import Annotated, Final

from cyclopts import App, Parameter

from trimaran.formatting import format_count, format_names, format_size, format_time
from trimaran.hints import command_line
from trimaran_cli.commands.common.arguments import Yes
from trimaran_cli.commands.common.last_copies import note_last_copies
from trimaran_cli.commands.common.prompts import confirm
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.progress import ProgressDisplay

Below = Annotated[Path | None, Parameter(name="PATH", help="Only files that were at or below this path.")]

REASONS: Final = {
    "replaced": "replaced",
    "dropped": "deleted",
    "changed": "edited here",
    "shared": "shared here",
}

app = App(name="trash", help="List, restore and delete the files that updates have replaced on this device.")


@app.command(name="list")
def list_trash(below: Below = None, /, *, common: CommonOptions = DEFAULTS) -> None:
    """List the files that updates have replaced or deleted on this device.

    They stay for 30 days, in `.trimaran/trash` or in the history store. When space runs out, published files are evicted early.
    Files that were edited here, and the last version of each file that was shared here, never are.

    For example:

        trimaran trash list ~/Trimaran/crew
    """
    listed = common.client.trash.list(below)
    rows = [
        (
            item.id,
            format_time(item.trashed_at),
            REASONS[item.reason],
            item.version,
            format_size(item.size_bytes),
            item.path,
        )
        for item in listed
    ]
    out = common.output
    out.result_table(
        listed, ("ID", "WHEN", "WHY", "VERSION", "SIZE", "PATH"), rows, empty="The trash is empty."
    )
    if listed:
        out.text_note(f"To restore one: {command_line('trash restore', 'ID')}")


@app.command
def restore(
    what: Annotated[Path, Parameter(name="ID|PATH")],
    /,
    *,
    output: Annotated[Path | None, Parameter(alias="-o")] = None,
    common: CommonOptions = DEFAULTS,
) -> None:
    """Move files out of the trash.

    A path restores the newest copy of each file at or below it. Nothing is overwritten: if a path is in use, its file
    stays in the trash.

    For example:

        trimaran trash restore ~/Trimaran/crew/plan.odt --output recovered

    Args:
        what: An id from the list, or the path of a file or folder.
        output: Put it into this folder, not where it was.
    """
    found = common.client.trash.restore(what, output)
    out, restored = common.output, [item for item in found if not item.stays]
    where = restored[0].stored_at if len(restored) == 1 else format_count(len(restored), "file")
    out.result(found, f"Restored {where}.")
    if staying := [item.path for item in found if item.stays]:
        out.note(
            f"Still in the trash, because the path is in use: {format_names(staying)}. "
            f"To restore it elsewhere: {command_line('trash restore', what, output='restored')}"
        )


@app.command
def empty(below: Below = None, /, *, yes: Yes = False, common: CommonOptions = DEFAULTS) -> None:
    """Permanently delete the files in the trash.

    Before it asks, the command names the files of listed versions that no other device confirms to have.

    For example:

        trimaran trash empty ~/Trimaran/crew
    """
    client = common.client
    listed = client.trash.list(below)
    if listed and not yes:
        with ProgressDisplay(common.output) as display:
            last = client.trash.last_copies(below, on_progress=display.update)
        note_last_copies(common.output, [f"{item.path} (version {item.version})" for item in last])
        own = sum(item.reason in ("changed", "shared") for item in listed)
        yours = f", {own} of them your own" if own else ""
        confirm(f"Delete {format_count(len(listed), 'file')} permanently{yours}?", yes=yes)
    deleted = client.trash.empty(below)
    size = format_size(sum(item.size_bytes for item in deleted))
    common.output.result(deleted, f"Deleted {format_count(len(deleted), 'file')}, {size}.")
