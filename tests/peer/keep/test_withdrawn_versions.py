"""What has left the history: a member can neither destroy it on a keeper, nor get it back from any peer."""

from __future__ import annotations

from functools import partialmethod

import pytest
import test_keeping
from test_keeping import BIG, Crew, all_bytes, write

from peer.settings import FollowOptions
from peer.sharing.publisher import Publisher
from peer.storage.trash import TRASH
from state_machine import limits
from state_machine.commands import PublishVersion
from state_machine.rules import history
from testkit.peers.sessions import get
from testkit.waiting import until

crew = test_keeping.crew


async def is_full(crew: Crew) -> bool:
    return bool((await crew.report("ben")).is_full)


async def until_trashed(crew: Crew, *reasons: str) -> None:
    async def is_trashed() -> bool:
        return len(await crew.do("ben", "trash.list")) == len(reasons)

    await until(is_trashed)
    assert sorted(each.reason for each in await crew.do("ben", "trash.list")) == sorted(reasons)


async def test_a_keeper_is_full_rather_than_delete_a_withdrawn_version(crew: Crew) -> None:
    folder = await crew.keeper("ben", quota_bytes=5 << 20)
    await crew.share(model := write(crew.folder / "model", weights=BIG))
    await crew.share(write(model, weights=BIG[::-1]))
    await crew.do("ana", "client.rm", shared="boats/model@1")
    await until(lambda: crew.do("ben", "trash.list"))
    await crew.share(write(crew.folder / "junk", junk=BIG[1:]), wait=False)

    async def is_decided() -> bool:
        return (folder / "junk").exists() or await is_full(crew)

    await until(is_decided)
    assert BIG in all_bytes(folder)
    await crew.do("ben", "trash.empty")
    await crew.rounds("ben")
    await crew.until_kept("junk", 1)


async def test_a_flood_of_versions_lets_only_passing_saves_go_early(
    crew: Crew, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Publisher, "publish", partialmethod(Publisher.publish, is_watch=True))
    monkeypatch.setattr(limits, "WATCH_VERSIONS_KEPT", 3)
    monkeypatch.setattr(history, "_HOUR_MS", 1 << 60)  # so that no hour ends during the test
    await crew.keeper("ben")
    model = write(crew.folder / "model", thesis=b"good")
    for number in range(1, 7):  # the first two are thinned, and the good thesis leaves with the second
        await crew.share(write(model, log=b"%d" % number, **({"thesis": b"junk"} if number == 3 else {})))
        await crew.rounds("ben")
    await until_trashed(crew, "dropped", "dropped", "replaced")
    trash = (await crew.running["ben"].start_engine()).trash
    early = [crew.kept("ben") / TRASH / row.stored for row in trash.expendable(trash.rows())]
    assert [each.read_bytes() for each in early] == [b"2"]


@pytest.mark.parametrize("role", ["keeper", "follower"])
async def test_the_manifest_of_a_withdrawn_version_brings_none_of_it_back(
    crew: Crew, monkeypatch: pytest.MonkeyPatch, role: str
) -> None:
    crew.peers.set_timings(debounce_seconds=0.02)
    ben, folder = await crew.on("ben"), crew.kept("ben")
    engine = await ben.start_engine()
    if role == "keeper":
        await crew.keeper("ben")
    else:
        await ben.follow("boats", folder, FollowOptions())
        engine.follower.start()
    eve = await crew.on("eve")
    await crew.peers.trackers.member("boats", "eve", "promote", crew.peers.owner)
    for content in (b"secret", b"clean"):
        await crew.share(write(crew.folder / "model", common=b"common", cfg=content), wait=False)
        await until(
            lambda content=content: (
                (folder / "model").exists() and (folder / "model/cfg").read_bytes() == content
            )
        )
    first, _ = (await engine.client.list_versions("boats", "model")).versions
    manifest = engine.store.manifest(first.manifest_id)
    assert manifest is not None
    await crew.do("ana", "client.rm", shared="boats/model@1")
    await until(lambda: not engine.catalog.knows((next(engine.catalog.all_offers()).group, manifest.id)))
    await crew.off("ana")

    # Eve has the harmless files, and so her peer serves the manifest.
    await get(eve, "model", crew.folder / "eves")
    eves = await eve.start_engine()
    fields = ("kind", "size_bytes", "pieces", "piece_bytes", "manifest_id")
    version = PublishVersion(
        "boats", "model", replace=True, **{each: getattr(first, each) for each in fields}
    )
    await eves.client.publish_file(version)
    eves.store.save_manifest(manifest)
    group = next(eves.catalog.all_offers()).group
    await eves.catalog.offer(group, "model", manifest, "")
    (offer,) = (each for each in eves.catalog.all_offers() if each.manifest_id == manifest.id)
    offer.is_whole = True  # a lie
    eves.catalog.show_group("boats")

    def has_tried() -> bool:
        begun = any(
            each.update and each.update.is_begun and each.update.version.number == 3
            for each in engine.catalog.copies.values()
        )
        return begun or (folder / "model/cfg").read_bytes() == b"secret"

    await until(has_tried)
    assert (folder / "model/cfg").read_bytes() == b"clean"
    secret = manifest.find("cfg")
    assert secret is not None and not engine.store.index.places(group, [secret.file_hash])
