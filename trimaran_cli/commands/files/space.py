from __future__ import annotations

from typing import Final

from trimaran.formatting import format_size
from trimaran.hints import command_line
from trimaran_cli.common_options import DEFAULTS, CommonOptions
from trimaran_cli.progress import ProgressDisplay

KINDS: Final = {
    "folder": "synced folder",
    "replica": "replica",
    "history": "history",
    "trash": "trash",
    "unfinished": "unfinished downloads",
    "cache": "version cache",
    "read-cache": "read cache",
    "home": "index and logs",
}


def space(*, free: bool = False, common: CommonOptions = DEFAULTS) -> None:
    """Show what takes up this device's disks, and release what is safe.

    The sizes are those on the disk. To free more than `--free` does, use `sync free` for a synced folder, `trash empty`,
    `cache clear`, `transfer cancel`, or a lower `history_size`.

    For example:

        trimaran space
        trimaran space --free

    Args:
        free: First delete what can be fetched again: the read cache, and the unused cached versions and earlier states of files of which a device confirms a copy. Your own edits and tagged versions stay.
    """
    out = common.output
    with ProgressDisplay(out) as display:
        found = common.client.space(free=free, on_progress=display.update)
    # Several clusters may have one version cache.
    uses = list({(use.kind, use.path, use.size_bytes): use for use in reversed(found)}.values())[::-1]

    def show() -> None:
        for disk, last in {use.disk: use for use in uses}.items():
            rows = [
                (KINDS[use.kind], format_size(use.size_bytes), "" if use.path == disk else use.path)
                for use in uses
                if use.disk == disk and (use.size_bytes or use.kind == "folder")
            ]
            out.lines(
                f"The disk at {disk} has {format_size(last.free_bytes)} free, of {format_size(last.disk_bytes)}."
            )
            out.table(("WHAT", "SIZE", "WHERE"), rows, empty="Trimaran stores nothing there.")
        if free:
            out.lines(f"Released {format_size(sum(use.released_bytes for use in found))}.")

    out.result(uses, show)
    if not free:
        out.text_note(f"To release what can be fetched again: {command_line('space', free=True)}")
