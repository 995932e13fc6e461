"""A folder that receives one share follows its name, but not to a share of just any member."""

from __future__ import annotations

from pathlib import Path

import pytest

from cluster.api.invite_links import InviteLink, new_secret
from state_machine.schema.names import ANY_KEY
from testkit.files import arrives, read, write
from testkit.peers.devices import Device, Devices
from testkit.waiting import eventually

SITE = "boats/site"


async def publish(device: Device, directory: Path, page: str) -> None:
    await device.share(write(directory / page, page=page), name="site")


async def vacate_name(owner: Device, how: str) -> None:
    if how == "rename":
        await owner.call(lambda client: client.mv(SITE, "old-site"))
    else:
        await owner.call(lambda client: client.rm(SITE))


async def until_blocked(server: Device, served: Path) -> None:
    """Wait until the server refuses Mal's share, and fail if it deploys that share instead."""
    await server.until_sync(
        lambda report: report.reason_code == "owner-changed" or read(served) == {"page": b"evil"}
    )
    assert read(served) == {"page": b"first"}


@pytest.mark.parametrize(
    ("how", "directory"), [("rename", "current"), ("delete", "current"), ("delete", "site")]
)
@pytest.mark.ci_cases("rename-current", "delete-site")
async def test_a_share_of_another_member_is_deployed_only_on_request(
    devices: Devices, tmp_path: Path, how: str, directory: str
) -> None:
    ana, mal, server = [await devices.add(user) for user in ("ana", "mal", "server")]
    served = tmp_path / "srv" / directory
    await publish(ana, tmp_path, "first")
    await server.sync.add(SITE, served, mode="mirror", command="true")
    await ana.rollout(SITE, wait=True, expect=1, timeout_seconds=60)
    await vacate_name(ana, how)
    await publish(mal, tmp_path, "evil")
    await until_blocked(server, served)
    await eventually(lambda: ana.rollout(SITE), lambda report: report.failed == 1)

    # A service repeats `sync add` at each start, which must not count as consent.
    await server.restart()
    await server.sync.add(SITE, served, mode="mirror", command="true")
    await until_blocked(server, served)

    (report,) = await server.sync.list()
    if how == "rename":
        assert f"sync remove {SITE}" in report.reason
        await server.sync.remove(SITE)
        await server.sync.add(SITE, served, mode="mirror", command="true")
    else:
        output = served.parent if directory == "site" else served
        assert f"get {SITE} --output {output} --replace" in report.reason
        await server.get(SITE, output, replace=True)
    await mal.share(write(tmp_path / "evil", page="accepted"), name="site", replace=True)
    await arrives(served / "page", "accepted")
    await eventually(lambda: ana.rollout(SITE), lambda report: report.done == 1)


@pytest.mark.parametrize("entitlement", ["open share", "access key"])
async def test_a_share_of_someone_who_could_edit_the_previous_one_is_deployed(
    devices: Devices, tmp_path: Path, entitlement: str
) -> None:
    ana, server = await devices.add("ana"), await devices.add("server")
    await publish(ana, tmp_path, "first")
    if entitlement == "open share":
        await ana.call(lambda client: client.sync.editors(SITE, "all"))
        publisher = await devices.add("ben")
    else:
        key = InviteLink("key", "boats", "https://unused:1", new_secret(), new_secret())
        await devices.trackers.access_key("boats", devices.owner_login, key.secret, write=True)
        publisher = await devices.sign_in(ANY_KEY, str(key), home=devices.directory / "ci", machine="ci")
    await server.sync.add(SITE, tmp_path / "srv", mode="mirror")
    await arrives(tmp_path / "srv/page", "first")
    await vacate_name(ana, "delete")
    await publish(publisher, tmp_path, "second")
    await arrives(tmp_path / "srv/page", "second")


async def test_the_owner_is_remembered_while_a_replacement_has_not_arrived(
    devices: Devices, tmp_path: Path
) -> None:
    ana, mal, server = [await devices.add(user) for user in ("ana", "mal", "server")]
    served = tmp_path / "srv/current"
    await publish(ana, tmp_path, "first")
    await server.sync.add(SITE, served, mode="mirror", check='! grep broken "$TRIMARAN_EVENT_PATH/page"')
    await arrives(served / "page", "first")
    await vacate_name(ana, "rename")
    await publish(ana, tmp_path, "broken")
    await server.until_sync(lambda report: report.reason_code == "check-failed")
    await server.stop()
    await vacate_name(ana, "delete")
    await publish(mal, tmp_path, "evil")
    await server.start()
    await until_blocked(server, served)

    await vacate_name(ana, "delete")
    await publish(ana, tmp_path, "fixed")
    await arrives(served / "page", "fixed")


@pytest.mark.parametrize("is_restricted", [False, True])
async def test_the_editors_are_remembered_while_a_share_has_not_arrived(
    devices: Devices, tmp_path: Path, is_restricted: bool
) -> None:
    ana, ben, server = [await devices.add(user) for user in ("ana", "ben", "server")]
    await publish(ana, tmp_path, "broken")
    await ana.call(lambda client: client.sync.editors(SITE, "all"))
    check = '! grep broken "$TRIMARAN_EVENT_PATH/page"'
    await server.sync.add(SITE, tmp_path / "srv/current", mode="mirror", check=check)
    await server.until_sync(lambda report: report.reason_code == "check-failed")
    if is_restricted:
        await ana.call(lambda client: client.sync.editors(SITE, "owner"))
        await server.restart()
        await server.until_sync(lambda report: report.reason_code == "check-failed")
    await vacate_name(ana, "delete")
    await publish(ben, tmp_path, "second")
    report = await server.until_sync(
        lambda report: report.reason_code == "owner-changed" or (tmp_path / "srv/current/page").exists()
    )
    assert (report.reason_code == "owner-changed") == is_restricted
