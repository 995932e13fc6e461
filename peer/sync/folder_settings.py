"""Finds and changes the settings of a shared or synced path.

`share` and `sync add` both start from the path's saved `FolderConfig`, and change only the options that they are
given. The record outlives `sync remove` and `unshare`. A path also inherits the patterns of every record whose files
it may have, so that moving or renaming a private file does not publish it. Permissions are never inherited.

Functions that take the database block, and raise `OSError` if they cannot save.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from msgspec.structs import replace

from peer.home.records import FolderConfig, GroupKey, WorkingCopy
from peer.home.state_db import StateDatabase
from peer.paths import may_overlap
from peer.patterns import Patterns
from trimaran.errors import usage_error
from trimaran.reports import OPTION_FLAGS, FolderOptions
from trimaran.values import exact_pattern

SHARE_OPTIONS: Final = ("exclude", "allow_secrets", "dereference")
_PERMISSIONS: Final = ("allow_secrets", "allow_unsafe", "allow_mass_deletion", "dereference")


def options_to_reset(names: Collection[str], options: Collection[str] = OPTION_FLAGS) -> tuple[str, ...]:
    """Return the `options` that are named, by their field, their flag or "all". Raises `UsageError`."""
    flags = [OPTION_FLAGS[option] for option in options]
    if unknown := set(names).difference(options, flags, ["all"]):
        raise usage_error(
            f"There is no option {min(unknown)!r} to reset. Nothing was changed.",
            f"Choose from: {', '.join(flags)}, all.",
        )
    return tuple(option for option in options if {option, OPTION_FLAGS[option], "all"}.intersection(names))


def with_options(saved: FolderConfig, given: Mapping[str, Any], reset: Iterable[str] = ()) -> FolderConfig:
    """Reset some options, and then apply the given ones. Patterns are added, and None changes nothing."""
    settings = replace(saved, **{option: getattr(FolderOptions(), option) for option in reset})
    for option, value in given.items():
        if isinstance(value, tuple):
            value = _joined(getattr(settings, option), value)
        if value is not None:
            settings = replace(settings, **{option: value})
    return settings


def describe_changes(old: FolderOptions, new: FolderOptions) -> tuple[str, ...]:
    """Return a line for each option that a command has removed or set."""
    before, after = old.flags(), new.flags()
    return (
        *(f"Removed {flag}" for flag in before if flag not in after),
        *(f"Set {flag}" for flag in after if flag not in before),
    )


def for_group(settings: FolderConfig, group: GroupKey) -> FolderConfig:
    """Return settings without their permissions if those were given to another group of the same name."""
    return (
        settings
        if settings.group == group
        else with_options(replace(settings, group=group), {}, _PERMISSIONS)
    )


def for_new_folder(database: StateDatabase, group: GroupKey, name: str, path: str) -> FolderConfig:
    """Return the settings from which `sync add` starts at a path that is not synced."""
    # A share's own exclusions apply inside a group folder anyway; see `for_copy`.
    records = [record for record in database.group_settings(group.name) if name or record.receives]
    return _resolve(FolderConfig(group=group, name=name, path=path), records)


def for_copy(database: StateDatabase, copy: WorkingCopy, folder: FolderConfig | None) -> FolderConfig:
    """Return a working copy's own settings. If its synced `folder` is a group folder, that one's apply too."""
    if folder is not None and folder.name:
        return folder
    # What a folder elsewhere chose not to download says nothing about the files here.
    records = [
        record
        for record in database.copy_settings(copy)
        if not record.receives or (folder is None and may_overlap(record.path, copy.path))
    ]
    settings = _resolve(FolderConfig(group=copy.group, name=copy.name, path=copy.path), records)
    if folder is not None and settings.copy_id != copy.id:
        # In a group folder, a member decides which share gets the path.
        return with_options(settings, {}, _PERMISSIONS)
    return settings


def save_for_copy(database: StateDatabase, copy: WorkingCopy, settings: FolderConfig) -> None:
    """Save the settings of `share`. They replace those that they have inherited from paths that are gone."""
    with database.transaction():
        records = [record for record in database.copy_settings(copy) if record.name]
        for record in records:
            if record.state == "shared" and not os.path.lexists(record.path):
                database.delete_folder(copy.user, record)
        if records or settings.flags():
            database.put_folder(copy.user, replace(settings, copy_id=copy.id))


def carry_over(
    database: StateDatabase, old: WorkingCopy, new: WorkingCopy, folder: FolderConfig | None
) -> None:
    """Save the settings of `share` for the name or path that a working copy is about to get."""
    settings = for_copy(database, old, folder)
    if settings.flags() and settings.state != "synced":
        exclude = _joined(for_copy(database, new, folder).exclude, settings.exclude)
        database.put_folder(new.user, replace(settings, name=new.name, path=new.path, exclude=exclude))


def has_content(path: str) -> bool:
    """Whether a path exists, and is not an empty directory. Blocks."""
    return any(Path(path).iterdir()) if Path(path).is_dir() else os.path.lexists(path)


def _resolve(default: FolderConfig, records: Iterable[FolderConfig]) -> FolderConfig:
    """Return a path's own record, or else `default`, with the patterns of the related records saved after it."""
    own = inherited = default
    for record in records:
        if (record.name, record.path) == (default.name, default.path):
            own, inherited = for_group(record, default.group), default
        elif _may_have_files_of(default, record):
            include = tuple(_translated(record.include, record, default))
            if record.include and not include:
                include = ("!*",)  # Nothing of this share was included.
            exclude = tuple(_translated(record.exclude, record, default))
            inherited = with_options(inherited, {"include": include, "exclude": exclude})
    return replace(
        own, include=own.include or inherited.include, exclude=_joined(inherited.exclude, own.exclude)
    )


def _may_have_files_of(new: FolderConfig, earlier: FolderConfig) -> bool:
    """Whether a path is where another record's files were, or has files under the name of one of its shares."""
    if earlier.receives:
        is_elsewhere = (
            earlier.state == "synced" and earlier.path != new.path and os.path.lexists(earlier.path)
        )
        if is_elsewhere or not has_content(new.path):
            return False
    names = [new.name] if new.name else [entry.name for entry in Path(new.path).iterdir()]
    return may_overlap(new.path, earlier.path) or not {earlier.name, *earlier.share_names}.isdisjoint(names)


def _translated(patterns: Iterable[str], old: FolderConfig, new: FolderConfig) -> Iterator[str]:
    """Yield the patterns that match in `new` what these matched in `old`.

    A pattern with an inner slash starts at the synced folder, which is one level higher for a whole group.
    """
    is_same_level = bool(old.name) == bool(new.name) or old.path == new.path
    for pattern in patterns:
        negation, body = ("!", pattern[1:]) if pattern.startswith("!") else ("", pattern)
        first, _, rest = body.lstrip("/").partition("/")
        if is_same_level or "/" not in body.rstrip("/") or first == "**":
            yield pattern
        elif old.name:
            yield f"{negation}{exact_pattern(old.name)}/{body.lstrip('/')}"
        elif Patterns([f"/{first}"]).match(new.name):
            yield f"{negation}/{rest or '*'}"


def _joined(earlier: Sequence[str], later: Sequence[str]) -> tuple[str, ...]:
    """Return both lists of patterns as one. The later ones come last, because the last match decides."""
    return (*(pattern for pattern in earlier if pattern not in later), *later)
