"""The limits of upload and download rates."""

from __future__ import annotations

import asyncio

import pytest
from one_seeder import PIECE, Line, Seeder

from peer.settings import peer_settings
from testkit.peers.devices import Device, Devices
from trimaran.errors import Exit, TrimaranError
from trimaran.reports import Limits
from trimaran.settings import HomeOptions
from trimaran.values import RATE_MAX


async def test_the_upload_limit_holds_for_all_downloaders_together(seeder: Seeder) -> None:
    loop = asyncio.get_running_loop()
    seeder.server.uploads.limiter.set_rate(1 << 20, loop.time())
    began = loop.time()
    lines = [await Line.open(seeder) for _ in range(4)]
    for index, (line, who) in enumerate(zip(lines, "bcde", strict=True)):
        line.feed(seeder.piece(index, token=seeder.token(who)))
    for index, line in enumerate(lines):
        assert (await line.answer())[2] == seeder.data(index)
    assert loop.time() - began >= 0.9 * (4 * PIECE - (64 << 10)) / (1 << 20)


async def limits(device: Device) -> Limits:
    return await device.call(lambda client: client.limits())


async def test_limits_are_saved_and_reach_the_running_daemon(devices: Devices) -> None:
    ada = await devices.add("ada")
    await ada.limit(upload=3 << 20, download=5 << 20)
    expected = Limits(up_bytes_per_second=3 << 20, down_bytes_per_second=5 << 20)
    assert await limits(ada) == expected
    assert peer_settings(HomeOptions(home=str(ada.home), trackers="https://unused:1")).limits == expected
    await ada.restart()
    limiter = ada.internals.engine.server.uploads.limiter
    assert limiter.bytes_per_second == 3 << 20
    await ada.limit(upload=0)
    assert limiter.bytes_per_second == 0


async def test_two_changes_at_once_do_not_undo_each_other(devices: Devices) -> None:
    ada = await devices.add("ada")
    await asyncio.gather(ada.limit(upload=3 << 20), ada.limit(download=5 << 20))
    assert await limits(ada) == Limits(up_bytes_per_second=3 << 20, down_bytes_per_second=5 << 20)


@pytest.mark.parametrize("bad", [{"upload": -1}, {"download": RATE_MAX + 1}])
async def test_invalid_limits_are_rejected(devices: Devices, bad: dict[str, int]) -> None:
    ada = await devices.add("ada")
    with pytest.raises(TrimaranError) as rejected:
        await ada.limit(**bad)
    assert rejected.value.exit_code is Exit.USAGE
    assert await limits(ada) == Limits()
