"""The further clusters of a home. Each has a home of its own in `HOME/clusters`, with its own account, keys and peer.

`trimaran join` makes such a home for a link to another cluster, and notes the link's group in it. `cli/main.py` runs each
command that names this group in that home.
"""

from __future__ import annotations

import json
from pathlib import Path

_GROUPS = "groups.json"  # a list of names


def other_homes(home: Path) -> list[Path]:
    return sorted(settings.parent for settings in home.glob("clusters/*/config.toml"))


def new_home(home: Path, pin: str) -> Path:
    """The folder for the cluster whose CA has this pin."""
    return home / "clusters" / pin


def groups_of(other_home: Path) -> list[str]:
    try:
        return list(json.loads((other_home / _GROUPS).read_bytes()))
    except FileNotFoundError:
        return []


def home_of_group(home: Path, group: str) -> Path:
    return next((other for other in other_homes(home) if group in groups_of(other)), home)


def note_groups(other_home: Path, groups: set[str]) -> None:
    from cluster.api.durable_files import write_durably

    write_durably(other_home / _GROUPS, json.dumps(sorted(groups)).encode())


def forget_group(home: Path, group: str) -> None:
    """Let the group's name no longer lead to this home."""
    if group in (groups := set(groups_of(home))):
        note_groups(home, groups - {group})
