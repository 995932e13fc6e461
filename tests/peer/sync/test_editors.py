"""A synced folder follows changes to the editors of its share."""

from __future__ import annotations

from pathlib import Path

from testkit.files import arrives, write
from testkit.peers.devices import Devices, fast
from trimaran.reports import SyncState


async def test_a_rejected_edit_is_published_once_it_is_allowed(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben", timings=fast(rescan_seconds=3600))
    await ana.share(write(tmp_path / "anas/notes", plan="monday"))
    for device in (ana, ben):
        await device.sync.add("boats/notes", tmp_path / f"{device.user}s" / "notes", mode="two-way")
    await ben.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)
    write(tmp_path / "bens/notes", plan="tuesday")
    await ben.until_sync(lambda report: report.sync_state is SyncState.BLOCKED)
    await ana.call(lambda client: client.sync.editors("boats/notes", "all"))
    await arrives(tmp_path / "anas/notes/plan", "tuesday")
