"""A peer that was offline while a version was withdrawn does not serve it, even if its manifest is published again."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
from test_groups_apart import is_sent

from cluster.api import types as t
from peer.settings import FollowOptions
from peer.verbs import copies, files, groups, versions
from state_machine.commands import PublishVersion
from testkit.peers.manifests import write_content
from testkit.peers.sessions import Peers, Session, get, host_of, share
from testkit.waiting import until

SECRET, CLEAN = (random.Random(seed).randbytes(100_000) for seed in (1, 2))


async def start(peers: Peers, user: str) -> Session:
    session = await peers.open(user)
    await session.start_engine(resume=True)
    return session


async def publish_two_versions(ana: Session, ben: Session, tmp_path: Path, role: str) -> t.FileView:
    """Return the first version. Ben's peer has both."""
    folder = tmp_path / "bens"
    if role == "synced folder":
        await ben.follow("boats", folder, FollowOptions())
    elif role == "replica":
        await copies.keep(host_of(ben), "boats", folder, 0)
    for content in (SECRET, CLEAN):
        await share(ana, write_content(tmp_path / "model", {"config": content}), replace=True)
        if role == "download":
            await get(ben, "model", folder, replace=True)

        async def is_seeded() -> bool:
            return (await files.versions(host_of(ana), "boats/model"))[-1].seeders == 2

        await until(is_seeded)
    return (await files.versions(host_of(ana), "boats/model"))[0]


@pytest.mark.parametrize("name", ["model", "bait"])
@pytest.mark.parametrize("role", ["download", "synced folder", "replica"])
async def test_a_withdrawn_version_is_not_served_after_it_is_published_again(
    peers: Peers, tmp_path: Path, role: str, name: str
) -> None:
    ben, ana, mal = [await start(peers, user) for user in ("ben", "ana", "mal")]
    await groups.config(host_of(ben), "boats", {"editors": "all"})
    first = await publish_two_versions(ana, ben, tmp_path, role)
    assert await is_sent(ben, mal, first.manifest_id)
    await peers.close(ben)
    await files.remove(host_of(ana), "boats/model@1")
    await peers.close(ana)
    fields = ("kind", "size_bytes", "pieces", "piece_bytes", "manifest_id")
    content = dict(replace=True, **{field: getattr(first, field) for field in fields})
    await (await mal.start_engine()).client.publish_file(PublishVersion("boats", name, **content))

    ben = await start(peers, "ben")
    assert not await is_sent(ben, mal, first.manifest_id)

    # Once a later share has arrived, Ben's peer has also reacted to Mal's publication.
    await share(mal, write_content(tmp_path / "later", {"file": b"later"}))
    if role == "download":
        await get(ben, "later", tmp_path / "bens")
    await until((tmp_path / "bens/later/file").exists)
    assert not await is_sent(ben, mal, first.manifest_id)


async def has_seeder(session: Session) -> bool:
    return (await files.versions(host_of(session), "boats/model"))[0].seeders > 0


@pytest.mark.parametrize("is_online", [True, False])
async def test_a_version_that_never_left_the_history_is_served_after_a_restart(
    peers: Peers, tmp_path: Path, is_online: bool
) -> None:
    """A revert publishes the same manifest again, and then the first publication may be withdrawn."""
    ben, ana, mal = [await start(peers, user) for user in ("ben", "ana", "mal")]
    first = await publish_two_versions(ana, ben, tmp_path, "download")
    if not is_online:
        await get(mal, "model@1", tmp_path / "mals")  # A revert needs a seeder.
        await peers.close(ben)
        await until(lambda: has_seeder(ana))
    await versions.revert(host_of(ana), "boats/model@1", "")
    if not is_online:
        ben = await start(peers, "ben")
        assert await is_sent(ben, mal, first.manifest_id)
    await files.remove(host_of(ana), "boats/model@1")
    await versions.rename(host_of(ana), "boats/model", "renamed")

    async def is_renamed() -> bool:
        return [row.name for row in await ben.ps()] == ["renamed"]

    await until(is_renamed)
    await peers.close(ben)
    assert await is_sent(await start(peers, "ben"), mal, first.manifest_id)
