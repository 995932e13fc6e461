"""Leaves a tracker's files to the tracker's user when a command runs as root.

An operator easily forgets `sudo -u trimaran`, and the service could not read the files that root writes. Rejecting such
a command would break containers that run as root on a volume of another user, so the files change their owner instead.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

from trimaran.home import expand_path, owner_of_tracker, recorded_data_folder
from trimaran.system.other_users import keeping_owner

# Parameters that name a directory with private keys, whose ownership must be checked.
FOLDERS_WITH_KEYS: Final = ("data_dir", "operator")
# Parameters of the `tracker` and `cluster` commands that name a data directory or snapshots.
_FOLDERS_OR_SNAPSHOTS: Final = ("source", "path", "file")


@contextmanager
def keeping_tracker_owners(command: str, arguments: Mapping[str, Any], home: Path) -> Iterator[None]:
    """Keep the owner of each tracker's directory that a command may write to. `arguments` are its parsed arguments."""
    folders = _paths(arguments, FOLDERS_WITH_KEYS)
    if owner_of_tracker(home):
        folders.append(home)  # The owner's daemon needs the home's other files too.
    elif recorded := recorded_data_folder(home):
        folders.append(recorded)
    named = _paths(arguments, _FOLDERS_OR_SNAPSHOTS) if command in ("tracker", "cluster") else []
    with ExitStack() as stack:
        owners = {stack.enter_context(keeping_owner(folder)) for folder in folders}
        for path in named:
            # A snapshot contains secrets, so only a user who has the node's data anyway may get it. No `tracker`
            # command writes a snapshot.
            is_data_folder = command == "tracker" and os.path.exists(path / "cluster.json")
            stack.enter_context(keeping_owner(path, only_for=None if is_data_folder else owners))
        yield


def _paths(arguments: Mapping[str, Any], parameters: tuple[str, ...]) -> list[Path]:
    return [expand_path(arguments[name]) for name in parameters if arguments.get(name)]
