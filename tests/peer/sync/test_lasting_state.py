"""Routine events do not undo a user's pause or pin."""

from __future__ import annotations

import os
from pathlib import Path

from testkit.files import arrives, write
from testkit.peers.devices import Devices


async def test_a_paused_download_outlasts_an_absent_disk(devices: Devices, tmp_path: Path) -> None:
    ana, ben, disk = await devices.add("ana"), await devices.add("ben"), tmp_path / "disk"
    await ana.share(write(tmp_path / "film", reel=os.urandom(8 << 20)))
    await ana.limit(upload=100_000)
    await ben.sync.add("boats/film", disk / "film", mode="receive-only")
    await ben.until_transfers(lambda rows: any(row.done_bytes for row in rows))
    await ben.transfers.pause("boats/film")
    away = disk.rename(write(tmp_path / "far/far") / "away")
    await ben.restart()
    await ben.until_skipped("film", "directory-missing")
    away.rename(disk)
    await ben.restart()
    await ben.until_skipped("film", "paused")


async def test_a_mirror_stays_pinned_when_it_reverts_an_edit(devices: Devices, tmp_path: Path) -> None:
    ana, ben, crew = await devices.add("ana"), await devices.add("ben"), tmp_path / "crew"
    await ana.share(write(tmp_path / "site", page="first"))
    await ben.sync.add("boats", crew, mode="mirror")
    await arrives(crew / "site/page", "first")
    await ben.get("boats/site@1", crew)
    write(crew / "site", page="edited")
    await arrives(crew / "site/page", "first")
    await ana.share(write(tmp_path / "site", page="second"), replace=True)
    await ben.until_skipped("site", "pinned")
