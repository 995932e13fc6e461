"""A member cannot grow another member's home without limit with manifests or chunk lists."""

from __future__ import annotations

import asyncio
import os
import secrets
import struct
from pathlib import Path

import pytest

from peer.chunks import ChunkList, hash_of
from peer.download import room
from peer.download.manager import Wish
from peer.follow import follower
from peer.home.records import GroupKey, Mode
from peer.manifest import GIB, MIB, FileEntry, Manifest
from peer.settings import FollowOptions
from peer.verbs import copies
from testkit.peers.bait import publish_bait
from testkit.peers.sessions import Peers, Session, host_of, ignore, share
from testkit.waiting import until
from trimaran.errors import NoSpaceError


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follower, "GATHER_SECONDS", 0.05)


async def open_follower(peers: Peers, directory: Path, **options: object) -> Session:
    ben = await peers.open("ben")
    await ben.follow("boats", directory, FollowOptions(**options))  # type: ignore[arg-type]
    (await ben.start_engine()).follower.start()
    return ben


def incompressible_manifest(directories: int) -> Manifest:
    """Return the manifest of a share with one byte of content. It takes about 750 bytes per directory on disk."""
    paths = ("/".join(secrets.token_urlsafe(186) for _ in range(4)) for _ in range(directories))
    return Manifest.of("folder", [FileEntry("f", 1, hash_of(b"x"))], paths)


async def pose_as_seeder(session: Session, name: str, manifest: Manifest, *lists: ChunkList) -> None:
    """Publish a version and claim to have all of it, but send only its manifest and chunk lists."""
    await publish_bait(session, name, manifest, lists)
    engine = await session.start_engine()
    (swarm,) = (swarm for swarm in engine.swarms if swarm.manifest_id == manifest.id)
    swarm.is_whole = True
    engine.catalog.announce(swarm)
    await engine.agent.announcer.flush()


def stored_manifest_bytes(home: Path) -> int:
    return sum(file.stat().st_size for file in (home / "manifests").iterdir())


@pytest.mark.parametrize("role", ["follower", "replica"])
async def test_one_publishers_manifests_are_limited_and_do_not_block_others(
    peers: Peers, tmp_path: Path, role: str
) -> None:
    ana, mal = await peers.open("ana"), await peers.open("mal")
    names = ["first", "second", "third"]
    for name in names:
        await pose_as_seeder(mal, name, incompressible_manifest(4500))
    if role == "follower":
        ben = await open_follower(peers, tmp_path / "crew", room_bytes=MIB)
    else:
        ben = await peers.open("ben")
        await peers.trackers.member("boats", "ben", "promote", peers.owner)
        await copies.keep(host_of(ben), "boats", tmp_path / "crew", MIB)
        (await ben.start_engine()).keepers.start()
    fetched = (await ben.start_engine()).store.fetched
    await until(lambda: len(set(fetched)) == len(names), 30)
    (tmp_path / "plan").write_text("honest")
    await share(ana, tmp_path / "plan")
    await until((tmp_path / "crew/plan").exists, 30)
    await peers.close(ben)
    assert stored_manifest_bytes(tmp_path / "ben") < 8 * MIB


async def test_manifests_of_old_versions_make_room_for_a_new_version(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.download.manifest_quota.QUOTA_BYTES_DEFAULT", 2 * 4096)
    monkeypatch.setattr("peer.download.manifest_quota.QUOTA_BYTES_MIN", 0)
    monkeypatch.setattr("peer.download.manifest_quota.RECLAIM_SECONDS", 0)
    monkeypatch.setattr("peer.home.home.UNUSED_SECONDS", 0)
    ana = await peers.open("ana")
    await open_follower(peers, tmp_path / "crew")
    copy = tmp_path / "crew/plan"
    for text in "12345":
        (tmp_path / "plan").write_text(text)
        await share(ana, tmp_path / "plan", replace=True)
        await until(lambda text=text: copy.exists() and copy.read_text() == text, 30)
    assert len(list((tmp_path / "ben/manifests").iterdir())) <= 2


async def test_chunk_lists_of_abandoned_versions_are_deleted_while_a_download_is_unfinished(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The publisher sends chunk lists but no content, and keeps replacing the version."""
    monkeypatch.setattr("peer.sharing.source_watch.CLEAN_AFTER_LIST_BYTES", 1)
    mal = await peers.open("mal")
    engine = await (await open_follower(peers, tmp_path / "crew")).start_engine()
    group = GroupKey("boats", engine.agent.credentials.require_group_id("boats"))

    def staged_names() -> list[str]:
        return [file.name for file in (tmp_path / "crew").glob(".trimaran-*/*")]

    hashes = []
    for _ in range(5):
        chunks = ChunkList(struct.pack(">I32s", 100_000, os.urandom(32)))
        hashes.append(chunks.file_hash)
        manifest = Manifest.of("file", [FileEntry("", chunks.size_bytes, chunks.file_hash)])
        await pose_as_seeder(mal, "bait", manifest, chunks)
        await until(lambda: staged_names() == [hashes[-1].hex()], 30)
    stored = engine.store.index.listed(group, hashes)
    assert hashes[-1] in stored
    assert stored <= set(hashes[-2:]), "the previous list stays until its staged chunks have been reused"


async def test_chunk_lists_do_not_use_up_the_free_space_of_the_home(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def disk_usage(path: Path) -> tuple[int, int, int]:
        return (1000 * GIB, 999 * GIB, GIB) if path == tmp_path / "ben" else (1000 * GIB, 0, 1000 * GIB)

    monkeypatch.setattr(room.shutil, "disk_usage", disk_usage)
    mal, ben = await peers.open("mal"), await peers.open("ben")
    await publish_bait(mal, "bait", Manifest.of("file", [FileEntry("", 100 * GIB, os.urandom(32))]))
    (tmp_path / "crew").mkdir()
    downloads, wish = (await ben.start_engine()).downloads, Wish(mode=Mode.FOLLOW)
    with pytest.raises(NoSpaceError):
        async with asyncio.timeout(20):
            await downloads.get("boats", "bait", tmp_path / "crew", wish, ignore)
