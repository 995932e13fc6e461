"""Helpers for scenarios in which several devices sync one share, whose file `plan` starts as "monday"."""

from __future__ import annotations

from pathlib import Path

from testkit.files import arrives, read, write
from testkit.peers.devices import Device, Devices
from testkit.waiting import eventually
from trimaran.reports import SyncState

SHARE = "boats/notes"


def directory_of(device: Device) -> Path:
    return device.home.with_name(f"{device.user}s") / "notes"


async def until_current(*devices: Device) -> None:
    """Wait until these devices are up to date, and have the same files."""

    async def observe() -> list[tuple[object, ...]]:
        return [
            (report.sync_state, report.reason, directory_of(device).exists() and read(directory_of(device)))
            for device in devices
            for report in await device.sync.list()
        ]

    await eventually(
        observe, lambda seen: seen[0][0] == SyncState.UP_TO_DATE and seen == seen[:1] * len(devices)
    )


async def edit(device: Device, **files: str | None) -> None:
    """Change files, and wait until the device has published them."""
    before = (await device.log(SHARE))[-1].version
    write(directory_of(device), files)
    await eventually(lambda: device.log(SHARE), lambda versions: versions[-1].version > before)
    await until_current(device)


async def start_syncing(devices: Devices, user: str, **options: object) -> Device:
    device = await devices.add(user)
    await device.sync.add(SHARE, directory_of(device), **options)  # type: ignore[arg-type]
    await arrives(directory_of(device) / "plan", "monday")
    await until_current(device)
    return device
