"""Records which group names refer to a nested home. Clients route calls by these names.

All other names go to the primary home, which has no `GROUPS_FILE`. A wrong entry would share files with another
cluster's group of the same name.
"""

from __future__ import annotations

from pathlib import Path

import msgspec

from trimaran.home import GROUPS_FILE, routed_groups
from trimaran.system.durable_files import write_durably


def add_group_route(home: Path, group: str) -> None:
    """Route a group name to the nested home `home`. Blocks. Raises `OSError`."""
    write_durably(home / GROUPS_FILE, msgspec.json.encode(sorted({*routed_groups(home), group})))


def forget_group(home: Path, group: str) -> None:
    """Remove a group name from the routes to `home`, if it is there. Blocks. Raises `OSError`."""
    if group in (groups := routed_groups(home)):
        write_durably(home / GROUPS_FILE, msgspec.json.encode([name for name in groups if name != group]))
