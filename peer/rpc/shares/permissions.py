"""Adds the user's permissions, as `FilePermissions` computes them, to the file descriptions that the web UI receives.

The flags only decide which controls are shown; the trackers enforce the permissions.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from msgspec.structs import asdict

from cluster.api import types as t
from peer.rpc.shares.sync_offers import is_two_way_folder
from peer.sharing.file_rights import FilePermissions
from trimaran.reports import SharedFile

Describe = Callable[[t.FileView | SharedFile], dict[str, Any]]


def with_permissions(user: str, role: str | None, editors: t.EDITORS | None = None) -> Describe:
    """Return a function that converts a file to a dict with the extra keys `may_replace`, `may_manage` and `is_two_way`."""
    rights = FilePermissions(user, role, editors)

    def describe(file: t.FileView | SharedFile) -> dict[str, Any]:
        return asdict(file) | {
            "may_replace": rights.may_replace(file),
            "may_manage": rights.may_manage(file),
            "is_two_way": is_two_way_folder(file),
        }

    return describe
