"""Who may use a file or a directory: its mode, its group and its POSIX ACLs, and what a new entry inherits.

Only Linux has such ACLs; see acl(5). Other systems have ACLs of their own, which this module neither reads nor changes.
"""

from __future__ import annotations

import errno
import os
import stat
import struct
import sys
from typing import Final, NamedTuple

_ACL: Final = "system.posix_acl_access"
_DEFAULT_ACL: Final = "system.posix_acl_default"
# In such an attribute, a version number precedes the entries. Each has a tag, permissions, and a user or group id.
_VERSION_BYTES: Final = 4
_ENTRY: Final = struct.Struct("<HHI")
_OWNER, _GROUP, _MASK, _OTHERS = 0x01, 0x04, 0x10, 0x20
# The file system or the user cannot store a group or an ACL.
_REJECTED: Final = (errno.EPERM, errno.EACCES, errno.EINVAL, errno.ENOSYS, errno.ENOTSUP, errno.EOPNOTSUPP)

if sys.platform == "win32":
    PROCESS_GROUP: Final = 0
else:
    PROCESS_GROUP: Final = os.getegid()


class Access(NamedTuple):
    """The access rules of an entry. Replacing `mode` has the effect of chmod(2), also on the ACL."""

    mode: int  # With an ACL, the group's bits are its mask.
    group_id: int
    acl: bytes = b""  # The attribute's value, as it would be with the mode 0700.
    default_acl: bytes = b""  # Only a directory has one.

    def inherited(self, mode: int, umask: int, own_group: int = PROCESS_GROUP) -> Access:
        """Return what an entry gets if it is created in this directory with `mode`, which includes its type."""
        is_folder, is_setgid = stat.S_ISDIR(mode), self.mode & stat.S_ISGID
        group_id = self.group_id if is_setgid or sys.platform == "darwin" else own_group
        special = is_setgid if is_folder and sys.platform == "linux" else 0
        if not self.default_acl:
            return Access(mode & 0o777 & ~umask | special, group_id)
        permissions = _permissions_by_tag(self.default_acl)
        allowed = sum(permissions[tag] << shift for tag, shift in _mode_shifts(self.default_acl).items())
        acl = _without_mode(self.default_acl) if _MASK in permissions else b""
        return Access(mode & allowed | special, group_id, acl, self.default_acl if is_folder else b"")


def read_access(entry: str | int, status: os.stat_result) -> Access:
    """Return the rules of a file or directory, given its path or descriptor, and its status."""
    acl = _read_acl(entry, _ACL)
    default_acl = _read_acl(entry, _DEFAULT_ACL) if stat.S_ISDIR(status.st_mode) else b""
    return Access(stat.S_IMODE(status.st_mode), status.st_gid, acl and _without_mode(acl), default_acl)


def set_access(descriptor: int, access: Access) -> None:
    """Give an open file or directory these rules. If its group or an ACL is rejected, nobody gains access by that."""
    if sys.platform != "win32":
        current, mode = read_access(descriptor, os.fstat(descriptor)), access.mode
        if current.group_id != access.group_id and not _set_group(descriptor, access.group_id):
            mode &= ~stat.S_IRWXG | (mode & stat.S_IRWXO) << 3
        for name, old, new in (
            (_DEFAULT_ACL, current.default_acl, access.default_acl),
            (_ACL, current.acl, access.acl),
        ):
            if old != new and not _write_acl(descriptor, name, new):
                mode &= ~0o077
        # A needless chmod would clear the setgid bit, if the user is not in the group.
        if current.mode != mode or current.acl != access.acl:
            os.fchmod(descriptor, mode)


def _set_group(descriptor: int, group_id: int) -> bool:
    try:
        if sys.platform != "win32":
            os.fchown(descriptor, -1, group_id)
    except OSError as error:
        if error.errno not in _REJECTED:
            raise
        return False
    return True


def _read_acl(entry: str | int, name: str) -> bytes:
    if sys.platform == "linux":
        try:
            return os.getxattr(entry, name)
        except OSError as error:
            if error.errno not in (errno.ENODATA, *_REJECTED):
                raise
    return b""


def _write_acl(descriptor: int, name: str, acl: bytes) -> bool:
    """Set or remove an ACL, and return False if that is rejected."""
    try:
        if sys.platform == "linux":
            if acl:
                os.setxattr(descriptor, name, acl)
            else:
                os.removexattr(descriptor, name)
    except OSError as error:
        if error.errno not in _REJECTED:
            raise
        return False
    return True


def _permissions_by_tag(acl: bytes) -> dict[int, int]:
    return {tag: permissions for tag, permissions, _ in _ENTRY.iter_unpack(acl[_VERSION_BYTES:])}


def _mode_shifts(acl: bytes) -> dict[int, int]:
    """Return the tags of the three entries that a mode stands for, each with the position of its bits there."""
    return {_OWNER: 6, _MASK if _MASK in _permissions_by_tag(acl) else _GROUP: 3, _OTHERS: 0}


def _without_mode(acl: bytes) -> bytes:
    """Return an ACL as chmod would leave it with the mode 0700."""
    shifts = _mode_shifts(acl)
    entries = (
        _ENTRY.pack(tag, 0o700 >> shifts[tag] & 0o7 if tag in shifts else permissions, owner)
        for tag, permissions, owner in _ENTRY.iter_unpack(acl[_VERSION_BYTES:])
    )
    return acl[:_VERSION_BYTES] + b"".join(entries)
