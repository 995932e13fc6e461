"""Finds the name for a "Did you mean" suggestion."""

from __future__ import annotations

import difflib
from collections.abc import Collection


def closest_name(typed: str, names: Collection[str]) -> str | None:
    """Return the name that `typed` is probably a misspelling of. None if it is one of `names`, or resembles none."""
    if typed in names:
        return None
    by_folded = {name.casefold(): name for name in names}
    matches = difflib.get_close_matches(typed.casefold(), by_folded, n=1)
    if not matches:  # It may be only a first name.
        matches = [name for name in by_folded if name.startswith(f"{typed.casefold()} ")]
    return by_folded[matches[0]] if matches else None
