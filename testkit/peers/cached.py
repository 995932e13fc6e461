"""Helpers for tests of the version cache, with the `devices` fixture."""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

from testkit.peers.devices import Device
from trimaran import version_locks
from trimaran.version_cache import PROTECTED_SECONDS

MIB = 1 << 20


async def cached(device: Device, shared: str, **options: Any) -> Path:
    """Call `cached_path` like a program that then ends."""
    try:
        return await device.call(lambda client: client.cached_path(shared, **options))
    finally:
        version_locks.release_all()


async def cached_numbers(device: Device) -> set[int]:
    return {version.version for version in await device.call(lambda client: client.cache.list())}


def use_cache(directory: Path, *devices: Device) -> Path:
    """Give devices the same `cache_dir`."""
    for device in devices:
        with (device.home / "config.toml").open("a") as file:
            file.write(f'cache_dir = "{directory}"\n')
    return directory


def backdate(path: Path, days: float) -> None:
    """Make the version that `cached_path` has returned as `path` look unused for some days."""
    used_at = time.time() - days * PROTECTED_SECONDS
    os.utime(path.parent, (used_at, used_at))


def overwrite(path: Path, content: bytes) -> None:
    """Modify a read-only file in place, as root can."""
    path.chmod(0o644)
    with path.open("r+b") as file:
        file.write(content)


async def uploaded_bytes(device: Device) -> int:
    """Return what a device has uploaded of the current version of its only share."""
    (transfer,) = await device.transfers.list()
    return transfer.uploaded_bytes
