"""Parses and orders the versions that other processes and devices report."""

from __future__ import annotations

import re
from typing import Final

# The oldest release whose devices and trackers may connect. Raise it whenever the alternative is a fallback. A library
# needs the same release as its daemon; see `trimaran.protocol`.
OLDEST_RELEASE: Final = "1.2"
_VERSION: Final = re.compile(r"[0-9]{1,6}(\.[0-9]{1,6}){1,2}")


def release_of(version: str) -> str:
    """Return the numbers at the start of an untrusted version, such as "1.2.0" for "1.2.0+5c1f", or "" if it has none."""
    match = _VERSION.match(version)
    return match[0] if match else ""


def is_later(version: str, other: str) -> bool:
    """Return whether `version` names a later release than `other`. A malformed version precedes all others."""
    return _numbers(version) > _numbers(other)


def is_outdated(version: str) -> bool:
    """Return whether `version` precedes `OLDEST_RELEASE`. An unknown version does not."""
    return bool(release_of(version)) and is_later(OLDEST_RELEASE, version)


def _numbers(version: str) -> list[int]:
    return [int(number) for number in release_of(version).split(".") if number]
