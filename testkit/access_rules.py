"""Sets and shows POSIX ACLs without the product's code, and without the package `acl`."""

from __future__ import annotations

import errno
import os
import stat
import struct
import sys
from pathlib import Path

import pytest

_NAMES = ("system.posix_acl_access", "system.posix_acl_default")
_TAGS = {"u": 0x01, "g": 0x04, "m": 0x10, "o": 0x20}
# A group that the user may give files to, and that is not the primary one if there is a choice.
OTHER_GROUP = 4242 if os.geteuid() == 0 else max(os.getgroups(), default=os.getegid())


def set_acl(path: Path, entries: str, *, is_default: bool = False) -> None:
    """Set an ACL such as "u::6 u:4000:4 g::0 m::4 o::0", or skip the test if the disk has none."""
    value = struct.pack("<I", 2)
    for entry in entries.split():
        tag, owner, permissions = entry.split(":")
        value += struct.pack("<HHi", _TAGS[tag] << bool(owner), int(permissions), int(owner or -1))
    if sys.platform != "linux":
        pytest.skip("optional: only Linux has POSIX ACLs")
    try:
        os.setxattr(path, _NAMES[is_default], value)
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
        pytest.skip("optional: this disk has no ACLs")


def mode_of(path: Path) -> str:
    return f"{stat.S_IMODE(path.stat().st_mode):o}"


def rules_of(path: Path) -> tuple[str, int, dict[str, bytes]]:
    """Return the mode, the group and the ACLs of an entry."""
    acls = {}
    if sys.platform == "linux":
        acls = {name: os.getxattr(path, name) for name in os.listxattr(path) if name in _NAMES}
    return mode_of(path), path.stat().st_gid, acls
