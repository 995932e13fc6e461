"""Parses and orders the versions that other processes and devices report."""

from __future__ import annotations

import re
from typing import Final

# Release 1.0 does not tell other devices its version, so a device that says nothing runs that release.
SILENT_VERSION: Final = "1.0"
_VERSION: Final = re.compile(r"[0-9]{1,6}(\.[0-9]{1,6}){1,2}")


def release_of(version: str) -> str:
    """Return the numbers at the start of an untrusted version, such as "1.2.0" for "1.2.0+5c1f", or "" if it has none."""
    match = _VERSION.match(version)
    return match[0] if match else ""


def is_later(version: str, other: str) -> bool:
    """Return whether `version` names a later release than `other`. A malformed version precedes all others."""
    return _numbers(version) > _numbers(other)


def _numbers(version: str) -> list[int]:
    return [int(number) for number in release_of(version).split(".") if number]
