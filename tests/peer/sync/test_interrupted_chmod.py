"""A mode that an interrupted update has set is not mistaken for a local change."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from testkit.files import arrives, write
from testkit.peers.devices import Devices
from testkit.waiting import eventually, until
from trimaran.reports import SyncState


@pytest.mark.parametrize("is_applied", [True, False])
async def test_an_interrupted_chmod_is_not_published(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_applied: bool
) -> None:
    ana, ben, anas, bens = await devices.add("ana"), await devices.add("ben"), tmp_path / "a", tmp_path / "b"
    await ana.sync.add("boats/work", write(anas, script="true"))
    await ben.sync.add("boats/work", bens)
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    fchmod, attempts = os.fchmod, []

    def fail(descriptor: int, mode: int) -> None:
        if is_applied:
            fchmod(descriptor, mode)
        attempts.append(mode)
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as patches:
        patches.setattr(os, "fchmod", fail)
        (anas / "script").chmod(0o755)
        await until(lambda: bool(attempts))
        await ben.stop()
    if is_applied:
        (anas / "script").chmod(0o644)
        await eventually(lambda: ana.log("boats/work"), lambda versions: len(versions) == 3)
    write(anas, later="later")
    await ben.start()
    await arrives(bens / "later", "later")
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    assert os.access(bens / "script", os.X_OK) != is_applied
