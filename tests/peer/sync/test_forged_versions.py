"""An editor cannot block a share permanently by listing a valid manifest with false properties."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from peer.manifest import FolderEntry, Manifest
from testkit.files import arrives, write
from testkit.peers.devices import Device, Devices
from testkit.peers.fake_seeder import fake_seeder
from testkit.peers.manifests import decode_manifest
from trimaran.reports import SyncState

SHARE = "boats/notes"


async def forge_head(devices: Devices, notes: Path, **fields: Any) -> Device:
    """Have Ana publish a two-way folder, and then list its manifest as version 3 with false fields. Return Ana."""
    ana = await devices.add("ana")
    await ana.sync.add(SHARE, write(notes, plan="monday"))
    await ana.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    (first,) = await ana.log(SHARE)
    encoded = await devices.request_manifest(ana, first.manifest_id)
    assert encoded is not None
    await ana.stop()
    async with fake_seeder(devices, "mal") as mal:
        await mal.publish("notes", Manifest.of("folder", [FolderEntry("other")]))
        await mal.publish("notes", decode_manifest(first.manifest_id, encoded), is_automatic=True, **fields)
        await mal.leave()  # `restore NAME@N` does not skip a version whose seeder is still listed.
    await ana.start()
    return ana


@pytest.mark.parametrize("remedy", ["restore", "share"])
async def test_a_version_with_a_false_size_can_be_replaced_by_the_same_content(
    devices: Devices, tmp_path: Path, remedy: str
) -> None:
    ana = await forge_head(devices, tmp_path / "notes", size_bytes=5)
    await ana.until_sync(lambda report: report.reason_code == "bad-manifest")
    if remedy == "restore":
        await ana.restore(f"{SHARE}@1")
    else:
        await ana.share(tmp_path / "notes", replace=True)
    head = (await ana.log(SHARE))[-1]
    assert (head.version, head.size_bytes) == (4, 6)
    await ana.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)


async def test_a_two_way_folder_clears_a_false_busy_flag(devices: Devices, tmp_path: Path) -> None:
    await forge_head(devices, tmp_path / "notes", is_busy=True)
    ben = await devices.add("ben")
    await ben.sync.add(SHARE, tmp_path / "mirror", mode="mirror")
    await arrives(tmp_path / "mirror/plan", "monday")
