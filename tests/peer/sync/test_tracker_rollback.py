"""Trackers whose data was replaced by an earlier copy, without `tracker restore`, and trackers that merely restart."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from cluster.api.positions import Position
from cluster.client.client import TrackerClient
from peer.sharing.offer_table import OfferState, load_offered
from testkit.files import arrives, read, write
from testkit.peers.devices import Device, Devices
from testkit.peers.replicas import Crew, stored_contents
from testkit.peers.synced_notes import SHARE, directory_of, edit, start_syncing, until_current
from testkit.trackers.in_memory import PASSWORD, reachable, unreachable
from testkit.waiting import eventually, until
from trimaran.errors import TrimaranError
from trimaran.reports import SyncState

pytestmark = pytest.mark.slow


async def start_owner(devices: Devices) -> Device:
    ana = await devices.add("ana")
    await ana.sync.add(SHARE, write(directory_of(ana), plan="monday", budget="100", old="x", other="y"))
    await until_current(ana)
    return ana


@pytest.mark.parametrize("devices", [1], indirect=True)
async def test_both_sides_of_a_rollback_are_merged(devices: Devices) -> None:
    ana = await start_owner(devices)
    ben, mirror = await start_syncing(devices, "ben"), await start_syncing(devices, "cat", mode="mirror")
    await ana.stop()  # Her home stays as it is, like the one in the backup.
    backup = devices.trackers.snapshot()
    await edit(ben, plan="tuesday", report="ben's", old=None)
    await until_current(ben, mirror)
    lost = (await ben.log(SHARE))[-1]
    await ben.stop()
    await mirror.stop()

    devices.trackers.roll_back(backup, home_of="ana")
    await ana.start()
    await edit(ana, budget="200", other=None)
    await edit(ana, budget="300")
    assert (await ana.call(lambda client: client.status())).rollback_warning is None

    await mirror.start()
    await mirror.until_sync(lambda report: report.reason_code == "ahead")
    assert (directory_of(mirror) / "report").exists()

    def offer_states() -> list[OfferState]:
        offers = load_offered(mirror.internals.session.database, "cat")
        return [offer.state for offer in offers if offer.manifest_id == lost.manifest_id]

    await until(lambda: offer_states() != [OfferState.LISTED])
    assert offer_states() == [OfferState.ORPHANED]

    await ben.start()
    await arrives(directory_of(ana) / "report", "ben's")
    await until_current(ana, ben, mirror)
    assert read(directory_of(ana)) == {"plan": b"tuesday", "budget": b"300", "report": b"ben's"}
    status = await ben.call(lambda client: client.status())
    assert "cluster confirm-access" in (status.rollback_warning or "")


@pytest.mark.parametrize("devices", [3], indirect=True)
async def test_devices_of_several_trackers_stop_until_the_cluster_is_restored(devices: Devices) -> None:
    ana = await start_owner(devices)
    backup = devices.trackers.snapshot()
    await edit(ana, plan="tuesday")
    devices.trackers.roll_back(backup)
    await ana.until_sync(lambda report: report.sync_state is SyncState.OFFLINE)
    await ana.restart()
    status = await ana.call(lambda client: client.status())
    assert "trimaran tracker restore" in (status.rollback_warning or "")
    assert status.signed_in

    devices.trackers.restore(devices.trackers.snapshot())
    ben = await devices.add("ben")
    await ben.sync.add(SHARE, directory_of(ben))
    await arrives(directory_of(ben) / "plan", "tuesday")
    assert (await ana.call(lambda client: client.status())).rollback_warning is None


@pytest.mark.parametrize("devices", [1], indirect=True)
async def test_a_replica_keeps_a_lost_version_whose_number_was_used_again(devices: Devices) -> None:
    crew = Crew(devices)
    ana, cho = await crew.start("ana"), await crew.start("cho")
    replica = await crew.add_replica("ben")
    await devices.promote("cho")
    await crew.share(write(crew.directory / "model", notes=b"first"))
    await ana.stop()
    backup = crew.snapshot()
    await cho.share(write(crew.directory / "chos/model", notes=b"lost"), replace=True, force=True, wait=True)
    await cho.stop()
    await crew["ben"].stop()

    devices.trackers.roll_back(backup, home_of="ana")
    await ana.start()
    for content in (b"second", b"third"):
        await crew.share(write(crew.directory / "model", notes=content), wait=False)
    await crew.start("ben")
    await until(lambda: b"third" in stored_contents(replica))
    await eventually(lambda: crew.report("ben"), lambda report: report.orphaned)
    await crew["ben"].trash.empty()
    assert b"lost" in stored_contents(replica)


@pytest.mark.parametrize("devices", [1], indirect=True)
async def test_a_command_succeeds_if_the_tracker_restarts_while_it_prepares_a_version(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana = await devices.add("ana")
    await ana.share(write(tmp_path / "notes", plan="monday", budget="100"))
    publish_file, attempts = TrackerClient.publish_file, []

    async def restart_before_each_first_attempt(
        client: TrackerClient, *arguments: Any, **options: Any
    ) -> Any:
        attempts.append(arguments)
        if len(attempts) % 2:
            devices.trackers.roll_back(devices.trackers.snapshot())
        return await publish_file(client, *arguments, **options)

    monkeypatch.setattr(TrackerClient, "publish_file", restart_before_each_first_attempt)
    await ana.share(write(tmp_path / "notes", plan="tuesday"), replace=True)
    await ana.rm(f"{SHARE}/budget")
    assert [version.version for version in await ana.log(SHARE)] == [1, 2, 3]
    assert (await ana.call(lambda client: client.status())).rollback_warning is None


@pytest.mark.long
async def test_a_logout_discards_a_false_position(devices: Devices) -> None:
    ana = await start_owner(devices)
    # A stolen tracker can send any position.
    ana.internals.session._position.advance(str(Position(revision=10**17, signature="0" * 32)))
    assert "gone back in time" in ((await ana.status()).rollback_warning or "")
    await unreachable(devices.trackers)
    with pytest.raises(TrimaranError):
        await ana.call(lambda client: client.account.logout())
    await reachable(devices.trackers)
    await eventually(ana.status, lambda status: status.rollback_warning)

    await ana.call(lambda client: client.account.logout())
    await ana.login(PASSWORD)
    await ana.restart()
    await edit(ana, plan="tuesday")
    assert (await ana.status()).rollback_warning is None


async def members_of(device: Device) -> list[str]:
    listed = await device.call(lambda client: client.members.list("boats"))
    return sorted(member.user for member in listed.members)


@pytest.mark.ci_cases("offline-1")
@pytest.mark.parametrize("devices", [1], indirect=True)
@pytest.mark.parametrize("witness", ["online", "offline", "restarted"])
async def test_a_removal_is_repeated_before_the_lost_changes_return(devices: Devices, witness: str) -> None:
    ana = await start_owner(devices)
    ben, cy = await start_syncing(devices, "ben"), await start_syncing(devices, "cy")
    await ana.stop()
    backup = devices.trackers.snapshot()
    if witness == "offline":
        await ben.stop()
    removal = await devices.trackers.call("DELETE", "/v1/groups/boats/members/cy", login=devices.owner_login)
    assert removal.status == 200
    if witness == "offline":
        await ben.start()
    await edit(ben, secret="written after Cy has left")
    if witness == "restarted":
        await ben.stop()

    devices.trackers.roll_back(backup, home_of="ana")
    await cy.restart()
    await ana.start()
    if witness == "restarted":
        assert await members_of(ana) == ["ana", "ben", "cy"]
        await ben.start()
    await arrives(directory_of(ana) / "secret", "written after Cy has left")
    assert await members_of(ana) == ["ana", "ben"]
    repeated = (await ana.call(lambda client: client.groups.log("boats")))[-1]
    assert repeated.parameters == {"user": "cy", "after_rollback": True}
    assert repeated.revision < (await ana.log(SHARE))[-1].version_id
    await cy.until_sync(lambda folder: folder.reason_code == "access-lost")
    assert not (directory_of(cy) / "secret").exists()
