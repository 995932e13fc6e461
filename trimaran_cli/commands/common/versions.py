"""Turns what a user types for a version, such as a local path or `--at`, into GROUP/NAME@N/PATH."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Annotated

from cyclopts import Parameter

from trimaran.errors import TrimaranError
from trimaran.formatting import format_time
from trimaran.values import split_version
from trimaran_cli.commands.common.arguments import check_not_empty
from trimaran_cli.common_options import CommonOptions

At = Annotated[
    str | None,
    Parameter(
        metavar="TIME",
        validator=check_not_empty,
        help="Use the version that was current at this time, like '2027-01-05 14:00', or at the end of this day.",
    ),
]


def version_at(common: CommonOptions, shared: str, at: str | None) -> str:
    """Return `shared` with the number of the version that was current at a time, and tell the user which that is."""
    if at is None:
        return shared
    version = common.client.resolve(shared, at=at)
    gap = "" if version.is_exact else " The versions right after it have left the history."
    common.output.note(
        f"Using {version.group}/{version.name}@{version.version} of {format_time(version.shared_at)}.{gap}"
    )
    return version.shared


def from_local_path(common: CommonOptions, typed: str) -> str:
    """Return the GROUP/NAME/PATH of a path in a synced folder, which may end in @VERSION. Other text is returned as it is.

    The path need not exist. If its first part is the name of one of the user's groups, it is not a local path.
    """
    if not typed or "://" in typed:
        return typed
    path, at_sign, version = typed.rpartition("@")
    has_version = at_sign and "/" not in version and not os.path.lexists(typed)
    if not (has_version and (split_version(typed)[1] or os.path.lexists(path))):
        path, at_sign, version = typed, "", ""
    # The last part is not followed, because a symbolic link has its own history.
    local = Path(os.path.abspath(path))  # noqa: PTH100
    local = local.resolve() if local.is_dir() else local.parent.resolve() / local.name
    try:
        folders = [folder for folder in common.client.sync.list() if local.is_relative_to(folder.folder)]
        first, slash, _ = typed.lstrip("/").partition("/")
        if not folders or (
            slash and any(first == group.name for group in common.client.groups.list(own=True))
        ):
            return typed
    except TrimaranError:  # The command itself reports why.
        return typed
    folder = max(folders, key=lambda folder: len(folder.folder))
    name, *inner = Path(folder.name, local.relative_to(folder.folder)).parts or ("",)
    return "/".join((folder.group, f"{name}{at_sign}{version}", *inner))
