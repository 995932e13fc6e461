"""The further clusters of a home. Each has a home of its own in `HOME/clusters`, with its own account, keys and peer.

`trimaran join` makes such a home for a link to another cluster, and notes the link's group in it. `cli/main.py` runs each
command that names this group in that home.
"""

from __future__ import annotations

from pathlib import Path

_GROUPS = "groups.txt"  # one name on each line


def other_homes(home: Path) -> list[Path]:
    return sorted(settings.parent for settings in home.glob("clusters/*/config.toml"))


def new_home(home: Path, pin: str) -> Path:
    """The folder for the cluster whose CA has this pin."""
    return home / "clusters" / pin


def groups_of(other_home: Path) -> list[str]:
    try:
        return (other_home / _GROUPS).read_text(encoding="utf-8").splitlines()
    except FileNotFoundError:
        return []


def home_of_group(home: Path, group: str) -> Path:
    return next((other for other in other_homes(home) if group in groups_of(other)), home)


def note_groups(other_home: Path, groups: set[str]) -> None:
    from cluster.api.durable_files import write_durably

    write_durably(other_home / _GROUPS, "\n".join(sorted(groups)).encode())
