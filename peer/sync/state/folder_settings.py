"""Finds and changes the settings of a shared or synced path.

docs/design/sync.md explains how settings are kept and inherited.

A *record* is the saved `FolderConfig` of one target at one path. The database returns records oldest first, so in a
loop the newest one wins. The exclusions of a record that `receives` may only say what not to download. Those of any
other record, which comes from `share` or a send-only folder, always name private files, and are inherited more widely.

Inheritance errs towards privacy. Patterns pass to every path that may have the same files, together with their negations,
which belong to the same choice of files. *Permissions*, such as `allow_secrets`, are never inherited: not by another path,
by another group, or by a share that a member has put at the path. They only travel with a known move of the files
(`copy_nested`, `carry_over`).

    the record is                              its patterns pass to
    of `share` or a send-only folder           an overlapping path, and any path under the name of one of its shares
    of a receiving folder, stopped or missing  the same paths, if they already have files, which may have moved there
    of a receiving folder that is running      only an overlapping path that already has files

`_may_have_files_of` implements this table. `for_copy` narrows it for a path that the user did not give to `sync add`, and
`for_new_folder` also takes over the other options of a folder that the new one replaces.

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
from peer.storage.git_trees import check_choices
from trimaran.errors import usage_error
from trimaran.reports import OPTION_FLAGS, FolderOptions, SyncMode
from trimaran.values import exact_pattern

SHARE_OPTIONS: Final = ("exclude", "allow_secrets", "git", "dereference")
# `share` cannot set `include`, but applies that of a folder which was synced.
SHARE_SETTINGS: Final = (*SHARE_OPTIONS, "include")
_WHOLE_DIRECTORY: Final = "/**/**"  # What a pattern that names a directory amounts to inside it.
_PERMISSIONS: Final = ("allow_secrets", "allow_unsafe", "allow_mass_deletion", "git", "dereference")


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
        if option == "git":
            check_choices(value)
            value = _joined(settings.git, value)
        elif isinstance(value, tuple):
            patterns = _appended(getattr(settings, option), value)
            # A command that only excludes must take effect, even if a later negation has overridden its patterns.
            only_excludes = option == "exclude" and value == _without_negations(value)
            value = _joined(patterns, value) if only_excludes else patterns
        if value is not None:
            settings = replace(settings, **{option: value})
    return settings


def describe_changes(old: FolderOptions, new: FolderOptions) -> tuple[str, ...]:
    """Return a line for each option that a command has removed or set."""
    before, after = dict.fromkeys(old.flags()), dict.fromkeys(new.flags())
    return (
        *(f"Removed {flag}" for flag in before if flag not in after),
        *(f"Set {flag}" for flag in after if flag not in before),
    )


def for_group(settings: FolderConfig, group: GroupKey) -> FolderConfig:
    """Return settings without their permissions if those were given to another group of the same name."""
    return settings if settings.group == group else _without_permissions(replace(settings, group=group))


def _without_permissions(settings: FolderConfig) -> FolderConfig:
    return with_options(settings, {}, _PERMISSIONS)


def for_new_folder(
    database: StateDatabase, group: GroupKey, name: str, path: str, mode: SyncMode | None
) -> FolderConfig:
    """Return the settings from which `sync add` starts at a path that is not synced.

    The path continues an earlier folder of the same target if it replaces that folder, or may be a copy of it and is
    given no other `mode`. Otherwise a moved mirror would become an unchecked two-way folder.
    """
    # A share's own exclusions apply inside a group folder anyway; see `for_copy`.
    records = [record for record in database.group_settings(group.name) if name or record.receives]
    settings = FolderConfig(group=group, name=name, path=path)
    for record in records:
        # A device syncs a whole group to one place, so a new group folder takes the place of the previous one.
        is_replaced = not name and record.state == "synced"
        may_be_copy = record.state != "shared" and mode in (None, record.mode) and has_content(path)
        if record.name == name and (is_replaced or may_be_copy):
            # A negation can override an ignore rule, so a mere copy of a folder does not get it for its own options.
            exclude = _without_negations(record.exclude)
            settings = _without_permissions(replace(record, group=group, path=path, exclude=exclude))
    return _resolve(settings, records)


def for_moved_folder(database: StateDatabase, moved: FolderConfig) -> FolderConfig:
    """Return a moved folder's settings with the patterns that were saved for the files at its new path."""
    records = database.group_settings(moved.group.name)
    return _inherit(moved, [record for record in records if may_overlap(record.path, moved.path)])


def copy_nested(database: StateDatabase, user: str, folder: FolderConfig, path: str) -> None:
    """Save the settings of the paths inside a folder under the folder's new `path` too."""
    for record in database.group_settings(folder.group.name):
        if record.state != "synced" and record.path.startswith(f"{folder.path}/"):
            database.put_folder(user, replace(record, path=path + record.path.removeprefix(folder.path)))


def for_copy(database: StateDatabase, copy: WorkingCopy, folder: FolderConfig | None) -> FolderConfig:
    """Return a working copy's own settings. If its synced `folder` is a group folder, that one's apply too."""
    if folder is not None and folder.is_single_share:
        return folder
    # What a one-way folder elsewhere chose not to download says nothing about the files here.
    records = [
        record
        for record in database.copy_settings(copy)
        if not record.receives
        or (record.is_single_share and record.path == copy.path)
        or (folder is None and (record.publishes or may_overlap(record.path, copy.path)))
    ]
    settings = _resolve(FolderConfig(group=copy.group, name=copy.name, path=copy.path), records)
    if folder is not None and settings.copy_id != copy.id:
        # In a group folder, a member decides which share gets the path.
        return _without_permissions(settings)
    return settings


def save_for_copy(database: StateDatabase, copy: WorkingCopy, settings: FolderConfig) -> None:
    """Save the settings of `share`. They replace those that they have inherited from paths that are gone."""
    with database.transaction():
        records = [record for record in database.copy_settings(copy) if record.is_single_share]
        for record in records:
            if record.state == "shared" and not os.path.lexists(record.path):
                database.delete_folder(copy.user, record)
        if records or settings.flags():
            database.put_folder(copy.user, replace(settings, copy_id=copy.id))


def carry_over(
    database: StateDatabase, old: WorkingCopy, new: WorkingCopy, folder: FolderConfig | None
) -> None:
    """Save the settings of `share` for the name or path that a working copy is about to get."""
    settings, existing = for_copy(database, old, folder), for_copy(database, new, folder)
    if settings.state != "synced" and (settings.flags() or existing.flags()):
        exclude = _joined(existing.exclude, settings.exclude)
        database.put_folder(new.user, replace(settings, name=new.name, path=new.path, exclude=exclude))


def has_content(path: str) -> bool:
    """Whether a path exists, and is not an empty directory. Blocks."""
    return any(Path(path).iterdir()) if Path(path).is_dir() else os.path.lexists(path)


def _resolve(default: FolderConfig, records: Sequence[FolderConfig]) -> FolderConfig:
    """Return a path's own record, or else `default`, with the patterns of the related records saved after it."""
    own, later = default, records
    for index, record in enumerate(records):
        if (record.name, record.path) == (default.name, default.path):
            own, later = for_group(record, default.group), records[index + 1 :]
    return _inherit(own, later)


def _inherit(own: FolderConfig, records: Sequence[FolderConfig]) -> FolderConfig:
    """Add the patterns of the related records. Own patterns take precedence, and then newer ones."""
    for record in reversed(records):
        if _may_have_files_of(own, record):
            if record.include and not own.include:
                # If no pattern applies here, nothing was included. An empty list would mean everything.
                own = replace(own, include=_translated(record.include, record, own) or ("!*",))
            # People exclude a directory in order to share it separately.
            exclude = [
                pattern for pattern in _translated(record.exclude, record, own) if pattern != _WHOLE_DIRECTORY
            ]
            own = replace(own, exclude=_joined(exclude, own.exclude))
    return own


def _may_have_files_of(new: FolderConfig, earlier: FolderConfig) -> bool:
    """Whether a path is where another record's files were, or has files under the name of one of its shares."""
    if earlier.receives:
        is_elsewhere = (
            earlier.state == "synced"
            and not may_overlap(earlier.path, new.path)
            and os.path.lexists(earlier.path)
        )
        if is_elsewhere or not has_content(new.path):
            return False
    names = [new.name] if new.is_single_share else [entry.name for entry in Path(new.path).glob("*")]
    return may_overlap(new.path, earlier.path) or not {earlier.name, *earlier.share_names}.isdisjoint(names)


def _translated(patterns: Iterable[str], old: FolderConfig, new: FolderConfig) -> tuple[str, ...]:
    """Return the patterns that match in `new` what these matched in `old`.

    From the group folder `~/crew` to `~/crew/docs`, "/docs/diary" becomes "/diary", and "/code/x" is dropped. In the
    other direction, "/diary" becomes "/docs/diary". A pattern without an inner slash, such as "*.iso", never changes.
    """
    old_root, new_root = Path(old.path).parts, Path(new.path).parts
    is_in_group_folder = old.is_group_folder and new_root[:-1] == old_root
    is_renamed = is_in_group_folder and new.name in old.share_names and new_root[-1] not in old.share_names
    if is_renamed or not may_overlap(old.path, new.path):
        # The files may have moved, and a group folder has each share under its name.
        old_root, new_root = Path(old.name).parts, Path(new.name).parts
    translated = []
    for pattern in patterns:
        negation, body = ("!", pattern[1:]) if pattern.startswith("!") else ("", pattern)
        bodies = [body]
        if len(old_root) > len(new_root) and "/" in body.rstrip("/"):
            bodies = [f"{exact_pattern('/'.join(old_root[len(new_root) :]))}/{body.lstrip('/')}"]
        for name in new_root[len(old_root) :]:
            bodies = [inner for outer in bodies for inner in _inside(name, outer)]
        translated += [negation + body for body in bodies]
    return tuple(translated)


def _inside(directory: str, pattern: str) -> Iterator[str]:
    """Yield what a pattern amounts to in a subdirectory. Only one with an inner slash depends on the level."""
    first, _, rest = pattern.lstrip("/").partition("/")
    if "/" not in pattern.rstrip("/"):
        yield pattern
    elif first == "**":
        yield pattern
        yield from _inside(directory, f"/{rest}")
    elif Patterns([f"/{first}"]).match(directory):
        yield f"/{rest}" if rest else _WHOLE_DIRECTORY


def _appended(saved: Sequence[str], given: Sequence[str]) -> tuple[str, ...]:
    """Add new patterns in place of their opposites. A repeated one stays where it is, so it overrides nothing."""
    opposites = {pattern[1:] if pattern.startswith("!") else f"!{pattern}" for pattern in given}
    return tuple(dict.fromkeys([*(pattern for pattern in saved if pattern not in opposites), *given]))


def _without_negations(patterns: Iterable[str]) -> tuple[str, ...]:
    return tuple(pattern for pattern in patterns if not pattern.startswith("!"))


def _joined(earlier: Sequence[str], later: Sequence[str]) -> tuple[str, ...]:
    """Return both lists of patterns as one. The later ones come last, because the last match decides."""
    repeated = set(later)
    return (*(pattern for pattern in earlier if pattern not in repeated), *later)
