"""Destination folders: the default location, and checks of a folder that the user has chosen."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from peer.errors import require_valid_name
from peer.paths import check_storable
from trimaran.errors import usage_error
from trimaran.home import primary_home

# A nested home is named after its cluster's CA pin. This much of it is too long for another cluster to imitate.
_PIN_CHARS: Final = 12


def default_parent(home: Path) -> Path:
    """Return the folder that contains the default folder of each group of a home, with `~` unexpanded. Blocks.

    Groups in different clusters can have the same name, so each nested home has its own. It is outside `~/Trimaran`,
    where every name could be a group of the first cluster.
    """
    return Path("~/Trimaran" if primary_home(home) == home else f"~/Trimaran-{home.name[:_PIN_CHARS]}")


def default_folder(home: Path, group: str, name: str = "") -> Path:
    """Return the default folder of a group, or of one of its shares, with `~` unexpanded. Blocks.

    Other members have chosen the names. Raises `UsageError` if this system cannot store one.
    """
    for part in filter(None, (group, name)):
        require_valid_name(part, check_storable, "Choose the folder yourself.")
    return default_parent(home) / group / name


def require_folder(path: Path) -> None:
    """Raise `UsageError` unless `path` is a directory or could be created as one. Blocks."""
    existing = next(candidate for candidate in (path, *path.absolute().parents) if candidate.exists())
    if not existing.is_dir():
        raise usage_error(
            f"{existing} is a file, not a folder. Nothing was changed.", "Choose another folder."
        )
