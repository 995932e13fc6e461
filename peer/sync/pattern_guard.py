"""Keeps `sync add` from publishing files that an earlier folder's patterns have kept private.

A folder that continues an earlier one must repeat each of its patterns, or state the opposite. That also holds
after `sync remove`, because moving a folder needs it.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from typing import Final

import msgspec

from peer.home.records import FolderConfig
from peer.home.state_db import StateDatabase
from peer.paths import may_overlap
from peer.patterns import Patterns
from peer.sync import errors
from trimaran.values import exact_pattern

SETTING_PREFIX: Final = "removed-folders/"  # The group's name follows.


class EarlierFolder(msgspec.Struct, frozen=True):
    """A folder that was removed, or is about to be replaced."""

    config: FolderConfig
    share_names: frozenset[str]  # In the group and on disk. They identify its files after a move.


def require_patterns(new: FolderConfig, old: FolderConfig) -> None:
    """Raise `ConflictError` if `new` omits a pattern that kept files of `old` from being synced."""
    exclude, include = (_translated(patterns, old, new) for patterns in (old.exclude, old.include))
    # Each tuple holds an option, its pattern, and the pattern that states the opposite.
    filters = [("--exclude", pattern, f"!{pattern}") for pattern in exclude if not pattern.startswith("!")]
    # Without any --include, everything is synced. Otherwise only its negated patterns keep files out.
    filters += [
        ("--include", pattern, pattern[1:] if pattern.startswith("!") else "*")
        for pattern in include
        if pattern.startswith("!") or not new.include
    ]
    given = {"--exclude": new.exclude, "--include": new.include}
    dropped = [
        (option, pattern, opposite)
        for option, pattern, opposite in filters
        if pattern not in given[option] and opposite not in given[option]
    ]
    if dropped:
        raise errors.drops_patterns(old, dropped)


def _translated(patterns: Iterable[str], old: FolderConfig, new: FolderConfig) -> Iterator[str]:
    """Yield the patterns that match in `new` what these matched in `old`.

    A pattern with an inner slash starts at the synced folder, which is one level higher for a whole group.
    """
    for pattern in patterns:
        negation, body = ("!", pattern[1:]) if pattern.startswith("!") else ("", pattern)
        first, _, rest = body.lstrip("/").partition("/")
        if bool(old.name) == bool(new.name) or "/" not in body.rstrip("/") or first == "**":
            yield pattern
        elif old.name:
            yield f"{negation}{exact_pattern(old.name)}/{body.lstrip('/')}"
        elif Patterns([f"/{first}"]).match(new.name):
            yield f"{negation}/{rest or '*'}"


def require_earlier_patterns(
    database: StateDatabase, new: FolderConfig, replaced: Iterable[EarlierFolder]
) -> None:
    """Apply `require_patterns` to each removed or `replaced` folder whose files `new` may publish. Blocks."""
    if new.publishes:
        for earlier in (*_load(database, new), *replaced):
            if earlier.config.receives and _may_have_files_of(new, earlier):
                require_patterns(new, earlier.config)


def remember(database: StateDatabase, removed: EarlierFolder) -> None:
    """Save the patterns of a folder that is being removed. Blocks. Raises `OSError`.

    A send-only folder's exclusions are saved like those of `share` instead.
    """
    config = removed.config
    saved = _load(database, config)
    if config.receives and config.selection.has_patterns and removed not in saved:
        _save(database, config, [*saved, removed])


def forget_superseded(database: StateDatabase, new: FolderConfig) -> None:
    """Forget the removed folders that a new two-way folder continues. Blocks. Raises `OSError`."""
    saved = _load(database, new)
    remaining = [
        earlier
        for earlier in saved
        if earlier.config.name != new.name or not _may_have_files_of(new, earlier)
    ]
    if new.mode == "two-way" and remaining != saved:
        _save(database, new, remaining)


def _may_have_files_of(new: FolderConfig, earlier: EarlierFolder) -> bool:
    """Whether a folder is at an earlier one's path, or has files under the name of one of its shares. Blocks."""
    entries: Collection[str] = [new.name] if os.path.lexists(new.path) else []
    with suppress(OSError):
        entries = os.listdir(new.path)  # noqa: PTH208 - only the names are needed
    names = [new.name] if new.name else entries
    is_related = may_overlap(new.path, earlier.config.path) or not earlier.share_names.isdisjoint(names)
    return bool(entries) and is_related


def _load(database: StateDatabase, folder: FolderConfig) -> list[EarlierFolder]:
    body = database.setting(SETTING_PREFIX + folder.group.name)
    return msgspec.msgpack.decode(body, type=list[EarlierFolder]) if body else []


def _save(database: StateDatabase, folder: FolderConfig, removed: list[EarlierFolder]) -> None:
    database.put_setting(SETTING_PREFIX + folder.group.name, msgspec.msgpack.encode(removed))
