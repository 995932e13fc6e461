"""The questions that `sync add` asks on a terminal before it starts."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from pathlib import Path

from trimaran.client import Client
from trimaran.errors import TrimaranError
from trimaran.formatting import format_count, printable
from trimaran.reports import PublishPreview, SyncMode
from trimaran.spelling import closest_name
from trimaran_cli.commands.common.prompts import ask_yes_no, confirm


def confirm_publishing(client: Client, shared: str, preview: Callable[[], PublishPreview]) -> None:
    """Name the files that a folder is about to publish, and ask. Ask again about any that have appeared meanwhile."""
    group, seen = shared.partition("/")[0], set[str]()
    while True:
        found = preview()
        unseen = [path for path in found.files if path not in seen]
        if not unseen:
            return
        notes = [] if seen else [*found.warnings, *_notes_on_name(client, shared)]
        for line in (f"Files to publish from {found.path}:", *(f"  {path}" for path in unseen), *notes):
            print(printable(line), file=sys.stderr)  # This is part of the question, so `--quiet` keeps it.
        files = format_count(len(unseen), "more file" if seen else "file")
        confirm(f"Publish {files} to the members of {group}?", yes=False)
        seen.update(unseen)


def _notes_on_name(client: Client, shared: str) -> list[str]:
    group, _, name = shared.partition("/")
    shares = _share_names(client, group)
    if shares is None or name in shares:
        return []
    match = closest_name(name, shares)
    return [f"This creates the share {shared}." + (f" Did you mean {group}/{match}?" if match else "")]


def offer_new_folder(client: Client, shared: str, path: Path, mode: SyncMode | None, *, yes: bool) -> None:
    """Offer to create the directory if neither it nor the share exists. Without it, the device waits for the share."""
    group, _, name = shared.partition("/")
    if os.path.lexists(path) or not path.parent.is_dir() or not _starts_publishing(client, group, path, mode):
        return
    shares = _share_names(client, group)
    # A typo must not create a share. The command itself suggests the similar name.
    if shares is None or name in shares or closest_name(name, shares):
        return
    if yes or ask_yes_no(f"{group} has no share {name}. Create it, with the new folder {path}?"):
        path.mkdir()


def _share_names(client: Client, group: str) -> list[str] | None:
    """Return the names of a group's shares, or None after an error, which the command itself then reports."""
    try:
        return [share.name for share in client.files.shares(group)]
    except TrimaranError:
        return None


def _starts_publishing(client: Client, group: str, path: Path, mode: SyncMode | None) -> bool:
    """Whether the user may write to the group, and does not publish `path` to it yet."""
    for synced in client.sync.list():
        if (
            synced.group == group
            and Path(synced.folder) == path.resolve()
            and (mode is None or synced.publishes)
        ):
            return False
    return not any(own.name == group and own.role == "reader" for own in client.groups.list(own=True))
