"""The features that not every system has."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Final, Literal

from trimaran.errors import usage_error

type Feature = Literal["demo", "hooks", "mounts", "replicas", "servers", "torrents"]

_ALTERNATIVES: Final[dict[Feature, tuple[str, str]]] = {
    "demo": ("The demo", "Run it on Linux."),
    "hooks": ("A folder with a command or a check", "Sync the folder without one, or use a Linux device."),
    "mounts": ("A mount", "Sync a part of the folder instead, or read its files with `cat` or from Python."),
    "replicas": ("A replica", "Sync the group's folders here instead, or add a replica on a Linux device."),
    "servers": (
        "A standalone tracker",
        "Use a Linux server, or the tracker that the command `start` runs.",
    ),
    "torrents": ("A BitTorrent download", "Use another BitTorrent client, and then share the result."),
}

_MISSING: Final[dict[str, Iterable[Feature]]] = {"win32": _ALTERNATIVES, "darwin": ["mounts"]}
MISSING_FEATURES: frozenset[Feature] = frozenset(_MISSING.get(sys.platform, ()))
WATCHES_EACH_DIRECTORY: Final = sys.platform == "linux"  # Other systems report the changes in a whole tree.
MOVES_OPEN_FOLDERS: Final = sys.platform != "win32"  # Windows cannot rename a folder that has an open file.
# Without the permission "Local Network", a connection to a private address fails with EHOSTUNREACH (Apple's TN3179).
GUARDS_LOCAL_NETWORK: Final = sys.platform == "darwin"


def has_feature(feature: Feature) -> bool:
    return feature not in MISSING_FEATURES


def require_feature(feature: Feature) -> None:
    """Raise `UsageError` if this system lacks a feature."""
    if not has_feature(feature):
        subject, alternative = _ALTERNATIVES[feature]
        raise usage_error(
            f"{subject} is not available on {'macOS' if sys.platform == 'darwin' else 'Windows'}. Nothing was changed.",
            alternative,
            code="not-on-this-system",
        )
