"""A device stops counting as a seeder when its login ends, without waiting for its lease to expire."""

from __future__ import annotations

from pathlib import Path

from cluster.api.invite_links import InviteLink, new_secret
from state_machine.schema.names import ANY_KEY
from testkit.files import random_file
from testkit.peers.devices import GROUP, Devices
from testkit.waiting import until


async def seeders(devices: Devices) -> int:
    path = f"/v1/groups/{GROUP}/files/hull.bin"
    return int((await devices.trackers.call("GET", path, login=devices.owner_login)).json["file"]["seeders"])


async def test_a_device_that_logs_out_is_no_seeder(devices: Devices, tmp_path: Path) -> None:
    ada = await devices.add("ada")
    await ada.share(random_file(tmp_path / "hull.bin", 1000))
    key = InviteLink("key", GROUP, "https://unused:1", new_secret(), new_secret())
    await devices.trackers.access_key(GROUP, devices.owner_login, key.secret)
    server = await devices.sign_in(ANY_KEY, str(key))
    await server.get(f"{GROUP}/hull.bin", tmp_path / "there")

    async def both_are_listed() -> bool:
        return await seeders(devices) == 2

    await until(both_are_listed)
    await server.call(lambda client: client.account.logout())
    assert await seeders(devices) == 1
    await ada.call(lambda client: client.account.logout())
    assert await seeders(devices) == 0
