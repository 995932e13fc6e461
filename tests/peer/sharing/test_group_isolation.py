"""Group isolation: a peer seeds data in a group only if its user shared it there, or if it came from that group.

Ana has a secret in `board`. Mal is only in `boats`. He knows the secret's hashes, but has none of its bytes.
"""

from __future__ import annotations

import asyncio
import io
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from cluster.client.client import TrackerClient
from peer.manifest import FileEntry, Manifest
from testkit.files import write
from testkit.peers.devices import Device, Devices, fails
from testkit.peers.fake_seeder import FakeSeeder, fake_seeder
from testkit.peers.manifests import decode_manifest
from testkit.peers.raw_member import RawMember, raw_member
from testkit.waiting import eventually, until
from trimaran.chunks import blake3_digest, chunk_file
from trimaran.errors import TrimaranError
from trimaran.reports import Progress, State

PIECE = 256 << 10


@pytest.fixture
async def ana(devices: Devices) -> Device:
    return await devices.add("ana")


@pytest.fixture
async def mals_seeder(devices: Devices, ana: Device) -> AsyncIterator[FakeSeeder]:
    async with fake_seeder(devices, "mal") as seeder:
        yield seeder


@pytest.fixture
async def mal(devices: Devices, mals_seeder: FakeSeeder) -> RawMember:
    return await raw_member(devices, "mal")


def folder_of_two_pieces(path: Path) -> Path:
    return write(path, a=os.urandom(PIECE), b=os.urandom(PIECE))


async def share_with_manifest(devices: Devices, ana: Device, path: Path, group: str) -> Manifest:
    """Share a path, and return its manifest. A missing group is created."""
    if group not in [view.name for view in await ana.call(lambda client: client.groups.list())]:
        await ana.call(lambda client: client.groups.create(group))
    manifest_id = (await ana.share(path, group)).manifest_id
    status, body = await (await raw_member(devices, "ana", group)).request(ana, manifest_id, "manifest")
    assert status == 200
    return decode_manifest(manifest_id, body)


async def publish_bait(seeder: FakeSeeder, manifest: Manifest, tmp_path: Path) -> None:
    """Mal even knows the hashes of the chunks."""
    contents = [file.read_bytes() for file in (tmp_path / "own/pay").iterdir()]
    await seeder.publish(
        "pay", manifest, [chunk_file(io.BytesIO(content), len(content)) for content in contents]
    )


async def delete_group(devices: Devices) -> None:
    """Delete `boats`. The next user that `devices` registers creates a new group with this name."""
    assert (
        await devices.trackers.call("DELETE", "/v1/groups/boats", login=devices.owner_login)
    ).status == 200
    del devices.owner_login


async def admit(devices: Devices, user: str) -> None:
    login = await devices.trackers.login(user)
    assert (await devices.trackers.call("POST", "/v1/groups/boats/join-requests", login=login)).status == 200
    await devices.trackers.member("boats", user, "accept", devices.owner_login)


async def until_removed(device: Device) -> None:
    await device.until_transfers(lambda rows: [row.is_removed for row in rows] == [True])


async def until_any_piece(member: RawMember, device: Device, manifest_id: str, pieces: int) -> str:
    """Wait until a device serves a piece of a version, and return the name of that resource."""

    async def find() -> str:
        for index in range(pieces):
            if await member.is_served(device, manifest_id, f"pieces/{index}"):
                return f"pieces/{index}"
        return ""

    return await eventually(find)


@asynccontextmanager
async def getting(ana: Device, folder: Path, **options: Any) -> AsyncIterator[None]:
    """Enter the block once Ana's download has reused everything on her disk."""
    seen: list[Progress] = []
    task = asyncio.create_task(ana.get("boats/pay", folder, on_progress=seen.append, **options))
    try:
        await until(
            lambda: task.done() or any(event.state is State.WAITING or event.peers for event in seen), 30
        )
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def test_a_saved_manifest_stays_in_its_group(
    devices: Devices, ana: Device, mal: RawMember, tmp_path: Path
) -> None:
    secret = await share_with_manifest(devices, ana, folder_of_two_pieces(tmp_path / "own/pay"), "board")
    assert (await mal.publish("pay", (await ana.ls("board"))[0])).status == 200
    async with getting(ana, tmp_path / "got"):
        assert not await mal.is_served(ana, secret.id, "manifest")


async def test_saved_chunk_lists_stay_in_their_group(
    devices: Devices, ana: Device, mal: RawMember, mals_seeder: FakeSeeder, tmp_path: Path
) -> None:
    secret = await share_with_manifest(devices, ana, folder_of_two_pieces(tmp_path / "own/pay"), "board")
    await mals_seeder.publish("pay", secret)
    async with getting(ana, tmp_path / "got"):
        assert not await mal.is_served(ana, secret.id, "lists")


@pytest.mark.parametrize("is_crafted", [False, True])
@pytest.mark.parametrize(
    ("folder", "options"),
    [("got", {}), ("got", {"include": ("a",)}), ("own", {}), ("own", {"replace": True})],
)
async def test_pieces_stay_in_their_group(
    devices: Devices,
    ana: Device,
    mal: RawMember,
    mals_seeder: FakeSeeder,
    tmp_path: Path,
    folder: str,
    options: dict[str, Any],
    is_crafted: bool,
) -> None:
    secret = await share_with_manifest(devices, ana, folder_of_two_pieces(tmp_path / "own/pay"), "board")
    if is_crafted:
        secret = Manifest.of("folder", [*secret.files, FileEntry("c", 0, blake3_digest(b""))])
    await publish_bait(mals_seeder, secret, tmp_path)
    async with getting(ana, tmp_path / folder, **options):
        assert not await mal.is_served(ana, secret.id)
        assert not (tmp_path / "got/pay").exists()


async def test_what_the_user_wrote_into_an_earlier_version_is_not_seeded(
    devices: Devices, ana: Device, mal: RawMember, mals_seeder: FakeSeeder, tmp_path: Path
) -> None:
    await (await devices.sign_in("mal")).share(folder_of_two_pieces(tmp_path / "mals/pay"))
    await ana.get("boats/pay", tmp_path / "own")
    secret = await share_with_manifest(devices, ana, folder_of_two_pieces(tmp_path / "own/pay"), "board")
    await fails("integrity", ana.verify("boats/pay"))
    await publish_bait(mals_seeder, secret, tmp_path)
    async with getting(ana, tmp_path / "got"):
        assert not await mal.is_served(ana, secret.id)


async def test_a_new_group_of_the_same_name_gets_nothing_by_a_download(
    devices: Devices, ana: Device, tmp_path: Path
) -> None:
    secret = await share_with_manifest(devices, ana, folder_of_two_pieces(tmp_path / "own/pay"), "boats")
    await ana.stop()
    await delete_group(devices)
    async with fake_seeder(devices, "mal") as seeder:
        await admit(devices, "ana")
        await ana.start()
        await publish_bait(seeder, secret, tmp_path)
        async with getting(ana, tmp_path / "got"):
            assert not await (await raw_member(devices, "mal")).is_served(ana, secret.id)


async def test_a_running_selection_is_not_seeded_to_a_new_group_of_the_same_name(
    devices: Devices, tmp_path: Path
) -> None:
    ben, ana = await devices.add("ben"), await devices.add("ana")
    source = write(tmp_path / "bens/pay", a=os.urandom(64 * PIECE), b=os.urandom(PIECE))
    report = await ben.share(source)
    async with getting(ana, tmp_path / "got", include=("a",), down_bytes_per_second=PIECE):
        piece = await until_any_piece(
            await raw_member(devices, "ben"), ana, report.manifest_id, report.pieces
        )
        await ben.stop()
        await delete_group(devices)
        mals_device = await devices.add("mal")
        await admit(devices, "ana")
        other = await mals_device.share(folder_of_two_pieces(tmp_path / "mals/other"))
        await ana.get("boats/other", tmp_path / "got")
        mal = await raw_member(devices, "mal")
        await until(lambda: mal.is_served(ana, other.manifest_id))  # Ana serves the new group.
        assert not await mal.is_served(ana, report.manifest_id, piece)
        assert not await mal.is_served(ana, report.manifest_id, "manifest")


@pytest.mark.parametrize("is_running", [True, False])
@pytest.mark.parametrize("ended", ["/v1/groups/boats", "/v1/groups/boats/members/ben"])
async def test_the_records_of_a_lost_group_can_be_removed_and_the_files_stay(
    devices: Devices, tmp_path: Path, ended: str, is_running: bool
) -> None:
    await devices.register("ana")
    ben = await devices.add("ben")
    source = folder_of_two_pieces(tmp_path / "own")
    for name in ("one", "two", "three"):
        await ben.share(source, name=name)
    if not is_running:
        await ben.stop()
    await devices.trackers.call("DELETE", ended, login=devices.owner_login)
    if not is_running:
        await ben.start()
    if not is_running or ended.endswith("ben"):
        await ben.unshare("boats/one", force=True)
        assert await ben.files.forget("boats") == 2
    await ben.until_transfers(lambda rows: not rows)
    assert (source / "a").exists()


async def test_the_records_of_a_current_group_are_not_removed(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana = await devices.add("ana")
    await ana.share(folder_of_two_pieces(tmp_path / "own"))
    with pytest.raises(TrimaranError):
        await ana.files.forget("boats")
    # The trackers also deny a member a token for a peer that is not hers.
    issue = TrackerClient.issue_token
    monkeypatch.setattr(TrackerClient, "issue_token", lambda self, group, _: issue(self, group, "a" * len(_)))
    with pytest.raises(TrimaranError):
        await ana.files.forget("boats")
    assert len(await ana.transfers.list()) == 1


async def remove(devices: Devices, name: str) -> None:
    reply = await devices.trackers.call("DELETE", f"/v1/groups/boats/files/{name}", login=devices.owner_login)
    assert reply.status == 200


@pytest.mark.parametrize("is_running", [True, False])
async def test_a_hash_does_not_bring_a_removed_file_back(
    devices: Devices, ana: Device, mal: RawMember, mals_seeder: FakeSeeder, tmp_path: Path, is_running: bool
) -> None:
    folder = folder_of_two_pieces(tmp_path / "own/pay")
    manifest = await share_with_manifest(devices, ana, folder, "boats")
    if not is_running:
        await ana.stop()
    await remove(devices, "pay")
    await publish_bait(mals_seeder, manifest, tmp_path)
    if is_running:
        await until_removed(ana)
    else:
        await ana.start()
    assert not await mal.is_served(ana, manifest.id)
    await ana.verify("boats/pay")
    async with getting(ana, tmp_path / "got"):  # Her synced folder would do the same.
        assert not await mal.is_served(ana, manifest.id)
    await ana.transfers.cancel("boats/pay")
    (row,) = await ana.transfers.list()
    assert (row.state, row.is_removed, row.has_new_version) == (State.WAITING, True, False)

    await ana.share(folder)
    await ana.restart()
    assert await mal.is_served(ana, manifest.id)


@pytest.mark.parametrize("is_off", [False, True])
async def test_copies_come_back_when_their_publisher_shares_a_removed_file_again(
    devices: Devices, ana: Device, tmp_path: Path, is_off: bool
) -> None:
    ben, folder = await devices.add("ben"), folder_of_two_pieces(tmp_path / "own/pay")
    await ana.share(folder)
    await ben.get("boats/pay", tmp_path / "got")
    await remove(devices, "pay")
    await until_removed(ben)
    if is_off:
        await ben.stop()
    report = await ana.share(folder)
    if is_off:
        await ben.start()
    member = await raw_member(devices, "ana")
    await until(lambda: member.is_served(ben, report.manifest_id))


async def test_an_unfinished_download_of_a_removed_file_is_not_seeded_again(
    devices: Devices, ana: Device, mal: RawMember, mals_seeder: FakeSeeder, tmp_path: Path
) -> None:
    ben = await devices.add("ben")
    manifest = await share_with_manifest(devices, ana, folder_of_two_pieces(tmp_path / "own/pay"), "boats")
    async with getting(ben, tmp_path / "got", down_bytes_per_second=PIECE // 2):
        await until_any_piece(mal, ben, manifest.id, manifest.pieces)
        await ben.stop()
    await ana.stop()
    await remove(devices, "pay")
    await publish_bait(mals_seeder, manifest, tmp_path)
    await ben.start()
    async with getting(ben, tmp_path / "got"):
        assert not any([await mal.is_served(ben, manifest.id, f"pieces/{index}") for index in range(2)])
