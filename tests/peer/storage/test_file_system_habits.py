"""Updates and the trash on file systems whose responses do not mean what they mean on a local Linux disk."""

from __future__ import annotations

import errno
import fcntl
import os
from collections.abc import MutableSequence

import pytest

from peer.storage.plan import Policy
from testkit.peers.manifests import write_content
from testkit.peers.receiver import Receiver
from trimaran.errors import ConflictError
from trimaran.system.posix import entries
from trimaran.system.posix._libc import libc

RENAME_EXCHANGE = 2
NFS, SMB2 = 0x6969, 0xFE534D42  # See statfs(2).


def ignore_the_exchange_flag(monkeypatch: pytest.MonkeyPatch) -> None:
    """Do an ordinary rename instead, like the FAT driver of macOS, whose rename method has no parameter for flags."""
    rename = entries._rename
    monkeypatch.setattr(entries, "_rename", lambda old, new, flag: rename(old, new, flag & ~RENAME_EXCHANGE))


def refuse_leases(monkeypatch: pytest.MonkeyPatch, file_system_type: int) -> None:
    """Respond like Linux's client of NFS 4 while it holds no delegation, or that of SMB without an oplock."""
    control = fcntl.fcntl

    def control_without_leases(descriptor: int, command: int, argument: int = 0) -> int:
        if command == fcntl.F_SETLEASE:
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        return control(descriptor, command, argument)

    def statfs(path: bytes, status: MutableSequence[int]) -> int:
        status[0] = file_system_type
        return 0

    monkeypatch.setattr(fcntl, "fcntl", control_without_leases)
    monkeypatch.setattr(libc, "statfs", statfs)


@pytest.mark.parametrize("policy", [Policy.REPLACE, Policy.MIRROR])
def test_a_replaced_edit_reaches_the_trash_if_an_exchange_would_overwrite(
    ben: Receiver, monkeypatch: pytest.MonkeyPatch, policy: Policy
) -> None:
    ben.get({"file": b"first"}, policy)
    ben.get({"file": b"second"}, policy)  # The disk at this path may change after an exchange has worked.
    ignore_the_exchange_flag(monkeypatch)
    write_content(ben.target, {"file": b"my edit"})
    ben.get({"file": b"third"}, policy)
    assert ben.content() == {"file": b"third"}
    assert set(ben.trashed()) == {b"first", b"my edit"}


def test_no_switch_is_made_if_an_exchange_would_overwrite(
    ben: Receiver, monkeypatch: pytest.MonkeyPatch
) -> None:
    ignore_the_exchange_flag(monkeypatch)
    ben.is_atomic = True
    ben.get({"": b"first"}, Policy.MIRROR)
    with pytest.raises(ConflictError) as raised:
        ben.get({"": b"second"}, Policy.MIRROR)
    assert raised.value.code == "cannot-switch"
    assert ben.content() == {"": b"first"}


@pytest.mark.parametrize("file_system_type", [NFS, SMB2], ids=["NFS", "SMB"])
def test_old_versions_are_evicted_from_a_network_disk_that_grants_no_lease(
    ben: Receiver, monkeypatch: pytest.MonkeyPatch, file_system_type: int
) -> None:
    ben.get({"file": b"old"})
    ben.get({"file": b"new"})
    refuse_leases(monkeypatch, file_system_type)
    assert ben.trash.evict(ben.trash.rows()) == []
    assert ben.trashed() == []
