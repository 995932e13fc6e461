"""Saves the options of `share` for later versions, so that an excluded file is not published by mistake.

A working copy keeps its own options. Permission to share secrets or to follow links ends with it. The
exclusions are also saved under the share's name and its path, so that they apply when the files are moved,
renamed or shared anew.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from peer.home.records import SavedOptions, ShareRequest, WorkingCopy
from peer.home.state_db import StateDatabase


def saved_options_of(database: StateDatabase, copy: WorkingCopy) -> SavedOptions:
    """Return the options that the next version of a working copy inherits. Blocks."""
    return copy.saved_options or SavedOptions(
        exclude=_joined(_load(database, copy, copy.name), _load(database, copy, copy.path))
    )


def save_exclusions(database: StateDatabase, copy: WorkingCopy, name: str) -> None:
    """Save the exclusions of a working copy for its path and for a share's name. Blocks. Raises `OSError`."""
    exclude = saved_options_of(database, copy).exclude
    for key in (name, copy.path):  # They cannot collide, because only a path has a slash.
        if joined := _joined(_load(database, copy, key), exclude):
            database.put_setting(_setting_name(copy, key), msgspec.msgpack.encode(joined))


def _load(database: StateDatabase, copy: WorkingCopy, key: str) -> tuple[str, ...]:
    """Return the exclusions that are saved under `key`, which is a share's name or a local path."""
    body = database.setting(_setting_name(copy, key))
    return msgspec.msgpack.decode(body, type=tuple[str, ...]) if body else ()


def _setting_name(copy: WorkingCopy, key: str) -> str:
    return f"exclusions/{copy.group.name}/{key}"


def with_options(earlier: SavedOptions, given: ShareRequest) -> tuple[SavedOptions, list[str]]:
    """Merge the options of a `share` command into the saved ones, and return the result.

    Also return the saved options that still apply although the command did not repeat them, formatted as
    command-line flags to show to the user.
    """
    kept = [f"--exclude={pattern}" for pattern in earlier.exclude if pattern not in given.exclude]
    kept += [
        f"--allow-secret={pattern}" for pattern in earlier.allow_secrets if pattern not in given.allow_secrets
    ]
    kept += ["--dereference"] if earlier.dereference and given.dereference is None else []
    saved_options = SavedOptions(
        exclude=_joined(earlier.exclude, given.exclude),
        allow_secrets=_joined(earlier.allow_secrets, given.allow_secrets),
        dereference=earlier.dereference if given.dereference is None else given.dereference,
    )
    return saved_options, kept


def _joined(earlier: Sequence[str], later: Sequence[str]) -> tuple[str, ...]:
    """Return both lists of patterns as one. The later ones come last, because the last match decides."""
    return (*(pattern for pattern in earlier if pattern not in later), *later)
