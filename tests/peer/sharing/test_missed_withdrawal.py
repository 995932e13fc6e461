"""A peer that was offline while a version was withdrawn does not serve it, even if its manifest is published again."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from testkit.peers.devices import Device, Devices
from testkit.peers.manifests import write_content
from testkit.peers.raw_member import raw_member
from testkit.waiting import eventually, until
from trimaran.reports import SharedFile

SECRET, CLEAN = (random.Random(seed).randbytes(100_000) for seed in (1, 2))


async def publish_two_versions(ana: Device, ben: Device, tmp_path: Path, role: str) -> SharedFile:
    """Return the first version. Ben's peer has both."""
    folder = tmp_path / "bens"
    if role == "synced folder":
        await ben.sync.add("boats", folder, mode="receive-only")
    elif role == "replica":
        await ben.replicas.add("boats", folder)
    for content in (SECRET, CLEAN):
        await ana.share(write_content(tmp_path / "model", {"config": content}), replace=True)
        if role == "download":
            await ben.get("boats/model", folder, replace=True)
        await eventually(lambda: ana.log("boats/model"), lambda versions: versions[-1].seeders == 2)
    return (await ana.log("boats/model"))[0]


@pytest.mark.parametrize("name", ["model", "bait"])
@pytest.mark.parametrize("role", ["download", "synced folder", "replica"])
@pytest.mark.ci_cases("synced folder-bait", "replica-model")
async def test_a_withdrawn_version_is_not_served_after_it_is_published_again(
    devices: Devices, tmp_path: Path, role: str, name: str
) -> None:
    ben, ana, mal = [await devices.add(user) for user in ("ben", "ana", "mal")]
    attacker = await raw_member(devices, "mal")
    await ben.configure_group(editors="all")
    first = await publish_two_versions(ana, ben, tmp_path, role)
    assert await attacker.is_served(ben, first.manifest_id)
    await ben.stop()
    await ana.rm("boats/model@1")
    await ana.stop()
    assert (await attacker.publish(name, first)).status == 200

    await ben.start()
    assert not await attacker.is_served(ben, first.manifest_id)

    # Once a later share has arrived, Ben's peer has also reacted to Mal's publication.
    await mal.share(write_content(tmp_path / "later", {"file": b"later"}))
    if role == "download":
        await ben.get("boats/later", tmp_path / "bens")
    await until((tmp_path / "bens/later/file").exists)
    assert not await attacker.is_served(ben, first.manifest_id)


@pytest.mark.parametrize("is_online", [True, False])
@pytest.mark.ci_cases("False")
async def test_a_version_that_never_left_the_history_is_served_after_a_restart(
    devices: Devices, tmp_path: Path, is_online: bool
) -> None:
    """A restore publishes the same manifest again, and then the first publication may be withdrawn."""
    ben, ana, cho = [await devices.add(user) for user in ("ben", "ana", "cho")]
    member = await raw_member(devices, "cho")
    first = await publish_two_versions(ana, ben, tmp_path, "download")
    if not is_online:
        await cho.get("boats/model@1", tmp_path / "chos")  # A restore needs a seeder.
        await ben.stop()
        await eventually(lambda: ana.log("boats/model"), lambda versions: versions[0].seeders > 0)
    await ana.restore("boats/model@1")
    if not is_online:
        await ben.start()
        assert await member.is_served(ben, first.manifest_id)
    await ana.rm("boats/model@1")
    await ana.mv("boats/model", "renamed")
    await ben.until_transfers(lambda rows: [row.name for row in rows] == ["renamed"])
    await ben.restart()
    assert await member.is_served(ben, first.manifest_id)
