"""Says which modes a target supports. Two-way sync works only on a share that is a folder."""

from __future__ import annotations

from typing import NamedTuple

from peer.home.records import FolderConfig
from trimaran.hints import command_line


class Unsupported(NamedTuple):
    """Why a mode cannot be used, and what to do instead. Both are whole sentences."""

    reason: str
    advice: str


def shared_folder_advice(group: str) -> str:
    return f"To work together in a folder: {command_line('sync add', f'{group}/NAME', 'DIR')}"


def why_mode_is_unsupported(folder: FolderConfig, *, is_file: bool) -> Unsupported | None:
    """Return why a folder cannot have its mode, or None. `is_file` says that its share or its path is a file."""
    if not folder.is_two_way or (folder.is_single_share and not is_file):
        return None
    download = command_line("sync add", folder.target, folder.path, mode="receive-only")
    if folder.is_single_share:
        kind, one_way = "a single file", f"To sync it one way, run `{download}`, or use --mode send-only."
    else:
        kind, one_way = "a whole group", f"To download everything, run `{download}`."
    return Unsupported(
        reason=f"Two-way sync works on one shared folder, but {folder.target} is {kind}.",
        advice=f"{one_way} {shared_folder_advice(folder.group.name)}",
    )
