"""Publishing a file under a name that the group may have already."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from cluster.api.invite_links import InviteLink, new_secret
from state_machine.schema.names import ANY_KEY
from testkit.peers.devices import Device, Devices
from trimaran.errors import Exit, TrimaranError


async def test_the_same_file_with_another_mode_is_not_different_content(
    devices: Devices, tmp_path: Path
) -> None:
    """On a FAT drive, all files look executable."""
    source = tmp_path / "film.mkv"
    source.write_bytes(os.urandom(300_000))
    (tmp_path / "stick").mkdir()
    copy = tmp_path / "stick/film.mkv"
    copy.write_bytes(source.read_bytes())
    copy.chmod(0o777)
    ada, ben = await devices.add("ada"), await devices.add("ben")
    first = await ada.share(source, "boats")
    assert (await ben.share(copy, "boats")).manifest_id == first.manifest_id


async def test_a_name_from_macos_is_normalized_as_the_trackers_store_it(
    devices: Devices, tmp_path: Path
) -> None:
    source = tmp_path / "cafe\u0301.txt"
    source.write_bytes(b"menu")
    ada, ben = await devices.add("ada"), await devices.add("ben")
    assert (await ada.share(source, "boats")).name == "caf\u00e9.txt"
    await ben.get("boats/café.txt", tmp_path / "there")
    assert (tmp_path / "there/caf\u00e9.txt").read_bytes() == b"menu"


async def with_key(devices: Devices) -> Device:
    await devices.register("ada")
    key = InviteLink("key", "boats", "https://unused:1", new_secret(), new_secret())
    await devices.trackers.access_key("boats", devices.owner_login, key.secret, write=True)
    return await devices.sign_in(ANY_KEY, str(key), home=devices.directory / "server", machine="server")


@pytest.mark.parametrize("has_key", [False, True])
async def test_a_changed_own_file_is_called_a_new_version(
    devices: Devices, tmp_path: Path, has_key: bool
) -> None:
    source = tmp_path / "photos"
    source.mkdir()
    (source / "a").write_bytes(b"a")
    ada = await (with_key(devices) if has_key else devices.add("ada"))
    assert (await ada.share(source, "boats")).files == 1
    (source / "b").write_bytes(b"b")
    with pytest.raises(TrimaranError, match="You already share different content") as rejected:
        await ada.share(source, "boats")
    assert rejected.value.exit_code is Exit.CONFLICT
    assert "--replace" in rejected.value.hint
