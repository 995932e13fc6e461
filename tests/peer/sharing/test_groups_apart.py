"""A peer offers bytes in a group only if its user shared them there, or if they came from that group.

ana has a secret in `board`. mal is only in `boats`. He knows the hashes of the secret, and has none of its bytes.
"""

from __future__ import annotations

import asyncio
import io
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
import pytest

from cluster.client.client import TrackerClient
from peer.chunks import ChunkList, cut, hash_of
from peer.manifest import FileEntry, Manifest
from peer.swarm.messages import ListsBody
from testkit.peers import bait
from testkit.peers.piece_requester import WHOLE_PIECE, chunks_in
from testkit.peers.sessions import Peers, Session, get, ignore, share
from testkit.waiting import until
from trimaran.errors import TrimaranError
from trimaran.reports import Progress, State

PIECE = 256 << 10


def folder_of_two_pieces(path: Path) -> Path:
    path.mkdir(parents=True, exist_ok=True)
    for name in "ab":
        (path / name).write_bytes(os.urandom(PIECE))
    return path


async def share_in_board(peers: Peers, ana: Session, path: Path) -> Manifest:
    await peers.trackers.group("board", peers.owner)
    report = await ana.share(path, "board", None, replace=False, on_progress=ignore)
    manifest = (await ana.start_engine()).home.load_manifest(report.manifest_id)
    assert manifest is not None
    return manifest


def lists_of(folder: Path) -> list[ChunkList]:
    return [cut(io.BytesIO(file.read_bytes()), file.stat().st_size) for file in folder.iterdir()]


async def publish_bait(mal: Session, manifest: Manifest, tmp_path: Path) -> None:
    """mal knows even the hashes of the chunks."""
    await bait.publish_bait(mal, "pay", manifest, lists_of(tmp_path / "own/pay"))


@asynccontextmanager
async def getting(ana: Session, folder: Path, **options: Any) -> AsyncIterator[None]:
    """Enter when ana's download has taken all that it finds on her disk."""
    seen: list[Progress] = []
    task = asyncio.create_task(get(ana, "pay", folder, on_progress=seen.append, **options))
    try:
        await until(
            lambda: task.done() or any(each.state is State.WAITING or each.peers for each in seen), 30
        )
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def is_sent(ana: Session, mal: Session, manifest_id: str, what: str = "pieces/0") -> bool:
    """Whether mal gets the manifest, a chunk list, or any chunk of a piece."""
    token = await (await mal.start_engine()).agent.ensure_token("boats")
    url = f"http://{ana.listen_address}/v2/swarms/{manifest_id}/{what}"
    body = {"manifest": None, "lists": msgspec.msgpack.encode(ListsBody([0, 1]))}.get(what, WHOLE_PIECE)
    async with (
        aiohttp.ClientSession(headers={"Authorization": f"Bearer {token}"}) as http,
        http.request("POST" if body else "GET", url, data=body) as answer,
    ):
        assert answer.status in (200, 401, 403, 404)
        if answer.status != 200 or what == "manifest":
            return answer.status == 200
        sent = await answer.read()
        return any(msgspec.msgpack.decode(sent)) if what == "lists" else bool(chunks_in(sent))


async def test_a_saved_manifest_stays_in_its_group(peers: Peers, tmp_path: Path) -> None:
    ana, mal = await peers.open("ana"), await peers.open("mal")
    secret = await share_in_board(peers, ana, folder_of_two_pieces(tmp_path / "own/pay"))
    await bait.publish_bait(mal, "pay", secret, serves=False)
    async with getting(ana, tmp_path / "got"):
        assert not await is_sent(ana, mal, secret.id, "manifest")


async def test_saved_chunk_lists_stay_in_their_group(peers: Peers, tmp_path: Path) -> None:
    ana, mal = await peers.open("ana"), await peers.open("mal")
    secret = await share_in_board(peers, ana, folder_of_two_pieces(tmp_path / "own/pay"))
    await bait.publish_bait(mal, "pay", secret)
    async with getting(ana, tmp_path / "got"):
        assert not await is_sent(ana, mal, secret.id, "lists")


@pytest.mark.parametrize("is_crafted", [False, True])
@pytest.mark.parametrize(
    ("folder", "options"), [("got", {}), ("got", {"only": ("a",)}), ("own", {}), ("own", {"replace": True})]
)
async def test_pieces_stay_in_their_group(
    peers: Peers, tmp_path: Path, folder: str, options: dict[str, Any], is_crafted: bool
) -> None:
    ana, mal = await peers.open("ana"), await peers.open("mal")
    secret = await share_in_board(peers, ana, folder_of_two_pieces(tmp_path / "own/pay"))
    if is_crafted:
        secret = Manifest.of("folder", [*secret.files, FileEntry("c", 0, hash_of(b""))])
    await publish_bait(mal, secret, tmp_path)
    async with getting(ana, tmp_path / folder, **options):
        assert not await is_sent(ana, mal, secret.id)
        assert not (tmp_path / "got/pay").exists()


async def test_what_the_user_wrote_into_an_earlier_version_is_not_offered(
    peers: Peers, tmp_path: Path
) -> None:
    ana, mal = await peers.open("ana"), await peers.open("mal")
    await share(mal, folder_of_two_pieces(tmp_path / "mals/pay"))
    await get(ana, "pay", tmp_path / "own")
    secret = await share_in_board(peers, ana, folder_of_two_pieces(tmp_path / "own/pay"))
    await ana.verify("boats", "pay")
    await publish_bait(mal, secret, tmp_path)
    async with getting(ana, tmp_path / "got"):
        assert not await is_sent(ana, mal, secret.id)


async def test_a_new_group_of_the_same_name_gets_nothing_by_a_download(peers: Peers, tmp_path: Path) -> None:
    ana = await peers.open("ana")
    report = await share(ana, folder_of_two_pieces(tmp_path / "own/pay"))
    secret = (await ana.start_engine()).home.load_manifest(report.manifest_id)
    assert secret is not None
    await peers.close(ana)
    await peers.trackers.call("DELETE", "/v1/groups/boats", session=peers.owner)
    await peers.trackers.group("boats", await peers.trackers.user("mal"), {"ana": peers.owner})
    ana, mal = await peers.add("ana"), await peers.add("mal")
    await publish_bait(mal, secret, tmp_path)
    async with getting(ana, tmp_path / "got"):
        assert not await is_sent(ana, mal, secret.id)


async def test_a_running_selection_is_not_offered_to_a_new_group_of_the_same_name(
    peers: Peers, tmp_path: Path
) -> None:
    ben, ana = await peers.open("ben"), await peers.open("ana")
    source = folder_of_two_pieces(tmp_path / "bens/pay")
    (source / "a").write_bytes(os.urandom(64 * PIECE))
    report = await share(ben, source)
    engine = await ana.start_engine()
    async with getting(ana, tmp_path / "got", only=("a",), down=PIECE):
        await until(lambda: any(swarm.have for swarm in engine.swarms))
        (swarm,) = engine.swarms
        piece = f"pieces/{swarm.have.bit_length() - 1}"
        assert await is_sent(ana, ben, report.manifest_id, piece)
        await peers.close(ben)
        await peers.trackers.call("DELETE", "/v1/groups/boats", session=peers.owner)
        anas = ana.identity.sign_in
        assert anas is not None
        await peers.trackers.group("boats", await peers.trackers.user("mal"), {"ana": anas.session})
        mal = await peers.add("mal")
        other = await share(mal, folder_of_two_pieces(tmp_path / "mals/other"))
        await get(ana, "other", tmp_path / "got")
        await until(lambda: is_sent(ana, mal, other.manifest_id))  # ana serves the new group
        assert not await is_sent(ana, mal, report.manifest_id, piece)
        assert not await is_sent(ana, mal, report.manifest_id, "manifest")


@pytest.mark.parametrize("is_running", [True, False])
@pytest.mark.parametrize("ended", ["/v1/groups/boats", "/v1/groups/boats/members/ben"])
async def test_the_rows_of_a_lost_group_can_be_removed_and_the_files_stay(
    peers: Peers, tmp_path: Path, ended: str, is_running: bool
) -> None:
    await peers.account("ana")
    ben = await peers.open("ben")
    source = folder_of_two_pieces(tmp_path / "own")
    for name in ("one", "two", "three"):
        await share(ben, source, name)
    if not is_running:
        await peers.close(ben)
    await peers.trackers.call("DELETE", ended, session=peers.owner)
    if not is_running:
        ben = await peers.add("ben")
    if not is_running or ended.endswith("ben"):
        await ben.unshare("boats", "one")
        assert await ben.forget_group("boats") == 2

    async def has_no_rows() -> bool:
        return not await ben.ps()

    await until(has_no_rows)
    assert (source / "a").exists()


async def test_the_rows_of_a_present_group_are_not_forgotten(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana = await peers.open("ana")
    await share(ana, folder_of_two_pieces(tmp_path / "own"))
    with pytest.raises(TrimaranError):
        await ana.forget_group("boats")
    # The trackers also refuse a member a token, if the peer is not hers.
    issue = TrackerClient.issue_token
    monkeypatch.setattr(TrackerClient, "issue_token", lambda self, group, _: issue(self, group, "a" * len(_)))
    with pytest.raises(TrimaranError):
        await ana.forget_group("boats")
    assert len(await ana.ps()) == 1


async def remove(peers: Peers, name: str) -> None:
    reply = await peers.trackers.call("DELETE", f"/v1/groups/boats/files/{name}", session=peers.owner)
    assert reply.status == 200


@pytest.mark.parametrize("state", ["running", "off"])
async def test_a_hash_does_not_bring_a_removed_file_back(peers: Peers, tmp_path: Path, state: str) -> None:
    ana, mal = await peers.open("ana"), await peers.open("mal")
    folder = folder_of_two_pieces(tmp_path / "own/pay")
    report = await share(ana, folder)
    manifest = (await ana.start_engine()).home.load_manifest(report.manifest_id)
    assert manifest is not None
    if state != "running":
        await peers.close(ana)
    await remove(peers, "pay")
    await publish_bait(mal, manifest, tmp_path)
    if state == "running":
        catalog = (await ana.start_engine()).catalog
        await until(lambda: all(copy.is_removed for copy in catalog.copies.values()), 30)
    else:
        ana = await peers.add("ana")
        await ana.start_engine()
    assert not await is_sent(ana, mal, manifest.id)
    await ana.verify("boats", "pay")
    async with getting(ana, tmp_path / "got"):  # as her follower would
        assert not await is_sent(ana, mal, manifest.id)
    await ana.cancel("boats", "pay")
    (row,) = await ana.ps()
    assert (row.state, row.is_removed, row.has_new_version) == (State.WAITING, True, False)

    await share(ana, folder)
    await peers.close(ana)
    ana = await peers.add("ana")
    await ana.start_engine()
    assert await is_sent(ana, mal, manifest.id)


@pytest.mark.parametrize("is_off", [False, True])
async def test_copies_come_back_when_their_sharer_shares_a_removed_file_again(
    peers: Peers, tmp_path: Path, is_off: bool
) -> None:
    ana, ben = await peers.open("ana"), await peers.open("ben")
    await share(ana, folder := folder_of_two_pieces(tmp_path / "own/pay"))
    await get(ben, "pay", tmp_path / "got")
    await remove(peers, "pay")
    copies = (await ben.start_engine()).catalog.copies
    await until(lambda: all(copy.is_removed for copy in copies.values()), 30)
    if is_off:
        await peers.close(ben)
    report = await share(ana, folder)
    if is_off:
        ben = await peers.add("ben")
        await ben.start_engine()
    await until(lambda: is_sent(ben, ana, report.manifest_id), 30)


async def test_an_unfinished_download_of_a_removed_file_is_not_offered_again(
    peers: Peers, tmp_path: Path
) -> None:
    ana, ben, mal = [await peers.open(user) for user in ("ana", "ben", "mal")]
    report = await share(ana, folder_of_two_pieces(tmp_path / "own/pay"))
    manifest = (await ana.start_engine()).home.load_manifest(report.manifest_id)
    assert manifest is not None
    async with getting(ben, tmp_path / "got", down=PIECE // 2):
        swarms = (await ben.start_engine()).swarms
        await until(lambda: any(swarm.have for swarm in swarms), 30)
        await peers.close(ben)
    await peers.close(ana)
    await remove(peers, "pay")
    await publish_bait(mal, manifest, tmp_path)
    ben = await peers.add("ben")
    async with getting(ben, tmp_path / "got"):
        assert not any([await is_sent(ben, mal, manifest.id, f"pieces/{index}") for index in range(2)])
