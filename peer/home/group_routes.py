"""Records which group names belong to the home of a secondary cluster. Clients route calls by these names."""

from __future__ import annotations

from pathlib import Path

import msgspec

from cluster.api.durable_files import write_durably
from trimaran.home import GROUPS_FILE, groups_of


def add_group_route(home: Path, group: str) -> None:
    write_durably(home / GROUPS_FILE, msgspec.json.encode(sorted({*groups_of(home), group})))


def forget_group(home: Path, group: str) -> None:
    if group in (groups := groups_of(home)):
        write_durably(home / GROUPS_FILE, msgspec.json.encode([name for name in groups if name != group]))
