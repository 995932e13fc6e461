"""A member can neither destroy a withdrawn version on a replica, nor download it again from any peer."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from cluster.api import types as t
from cluster.client.client import TrackerClient
from peer.storage.store import existing_locations
from peer.storage.trash import TRASH
from state_machine import limits
from state_machine.commands import PublishVersion
from state_machine.rules.content import history
from testkit.files import arrives, read, write
from testkit.peers.fake_seeder import fake_seeder
from testkit.peers.manifests import decode_manifest
from testkit.peers.replicas import BIG, DAY_SECONDS, Crew, stored_contents
from testkit.waiting import eventually, until


async def is_full(crew: Crew) -> bool:
    return bool((await crew.report("ben")).is_full)


async def until_trashed(crew: Crew, *reasons: str) -> None:
    async def is_trashed() -> bool:
        return len(await crew["ben"].trash.list()) == len(reasons)

    await until(is_trashed)
    assert sorted(trashed.reason for trashed in await crew["ben"].trash.list()) == sorted(reasons)


async def test_a_replica_is_full_rather_than_delete_a_withdrawn_version(crew: Crew) -> None:
    folder = await crew.add_replica("ben", quota_bytes=5 << 20)
    await crew.share(model := write(crew.directory / "model", weights=BIG))
    await crew.share(write(model, weights=BIG[::-1]))
    await crew["ana"].rm("boats/model@1")
    await until(lambda: crew["ben"].trash.list())
    await crew.share(write(crew.directory / "junk", junk=BIG[1:]), wait=False)

    async def is_decided() -> bool:
        return (folder / "junk").exists() or await is_full(crew)

    await until(is_decided)
    assert BIG in stored_contents(folder)
    await crew["ben"].trash.empty()
    await crew.reconcile("ben")
    await crew.until_replicated("junk", 1)


def publish_automatically(monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat every later version as one from a synced folder."""
    publish = TrackerClient.publish_file

    async def publish_as_watch(
        client: TrackerClient, version: PublishVersion, **options: Any
    ) -> t.FileResponse:
        stamps = range(client.position.timeline, client.position.timeline + 100)
        return await publish(
            client, replace(version, is_automatic=True, redundant_stamps=tuple(stamps)), **options
        )

    monkeypatch.setattr(TrackerClient, "publish_file", publish_as_watch)
    monkeypatch.setattr(history, "HOUR_MS", 1 << 60)  # No hour may end during the test.


@pytest.fixture
def quick_pruning(monkeypatch: pytest.MonkeyPatch) -> None:
    """Treat every version as one from a synced folder, of which the trackers keep only three."""
    publish_automatically(monkeypatch)
    monkeypatch.setattr(limits, "AUTOMATIC_VERSIONS_RETAINED", 3)


@pytest.mark.usefixtures("quick_pruning")
async def test_a_flood_of_versions_evicts_only_short_lived_ones_early(crew: Crew) -> None:
    await crew.add_replica("ben")
    model = write(crew.directory / "model", thesis=b"good")
    for number in range(1, 7):  # The first two are pruned, and the good thesis is pruned with the second.
        await crew.share(write(model, {"thesis": b"junk"} if number == 3 else {}, log=b"%d" % number))
        await crew.reconcile("ben")
    await until_trashed(crew, "dropped", "dropped", "replaced")
    trash = crew["ben"].internals.engine.trash
    early = [crew.replica("ben") / TRASH / row.stored for row in trash.evictable_rows(trash.rows())]
    assert [path.read_bytes() for path in early] == [b"2"]


@pytest.mark.usefixtures("quick_pruning")
async def test_the_manifest_of_a_pruned_version_does_not_recover_its_content(crew: Crew) -> None:
    directory = await crew.add_replica("ben")
    first = await crew.share(model := write(crew.directory / "model", cfg=b"secret"))
    manifest = crew["ben"].internals.engine.store.manifest(first.manifest_id)
    assert manifest is not None
    for number in range(4):
        await crew.share(write(model, cfg=b"%d" % number))
    await until_trashed(crew, "dropped")

    async with fake_seeder(crew.devices, "eve") as eve:
        await crew.devices.promote("eve")
        await eve.publish("model", manifest)
        await crew["ben"].until_transfers(
            lambda rows: (
                any(row.version == 6 and row.swarm for row in rows)
                or (directory / "model/cfg").read_bytes() == b"secret"
            )
        )
        assert (directory / "model/cfg").read_bytes() == b"3"


@pytest.mark.parametrize("role", ["replica", "sync"])
async def test_the_manifest_of_a_withdrawn_version_does_not_recover_its_content(
    crew: Crew, role: str
) -> None:
    ben, directory = await crew.start("ben"), crew.replica("ben")
    if role == "replica":
        await crew.add_replica("ben")
    else:
        await ben.sync.add("boats", directory, mode="receive-only")
    for content in (b"secret", b"clean"):
        await crew.share(write(crew.directory / "model", common=b"common", cfg=content), wait=False)
        await arrives(directory / "model/cfg", content)
    first, _ = await ben.log("boats/model")
    encoded = await eventually(lambda: crew.devices.request_manifest(ben, first.manifest_id))
    assert encoded is not None
    manifest = decode_manifest(first.manifest_id, encoded)
    await crew["ana"].rm("boats/model@1")
    await crew.devices.until_not_served(ben, manifest.id)
    await crew["ana"].stop()

    async with fake_seeder(crew.devices, "eve") as eve:
        await crew.devices.promote("eve")
        await eve.publish("model", manifest)
        await until(lambda: read(directory / "model") == {"common": b"common"})
        engine, secret = ben.internals.engine, manifest.find("cfg")
        view = engine.agent.views.by_name("boats")
        assert view is not None and secret is not None
        places = engine.store.locations(view.key, [secret]).get(secret.file_hash, [])
        assert not existing_locations(places)


async def survives_a_full_replica(crew: Crew, folder: Path) -> bool:
    """Let mal fill ben's replica once its trash has an entry, and return whether it still has `BIG`."""
    await until(crew["ben"].trash.list)
    await crew.share(write(crew.directory / "junk", junk=BIG[::-1] + BIG[::-2]), "mal", wait=False)

    async def is_decided() -> bool:
        return (folder / "junk").exists() or (await crew.report("ben")).is_full

    await until(is_decided)
    return BIG in stored_contents(folder)


@pytest.mark.usefixtures("quick_pruning")
async def test_recovering_a_file_from_the_trash_does_not_make_it_evictable(crew: Crew) -> None:
    folder = await crew.add_replica("ben", quota_bytes=5 << 20)
    await crew.start("mal")
    await crew.share(model := write(crew.directory / "model", weights=BIG), "mal")
    for number in range(4):
        await crew.share(write(model, weights=b"%d" % number), "mal")
    await until_trashed(crew, "dropped")

    await crew.share(write(model, weights=BIG), "mal")
    await crew.share(write(model, weights=b"j" * (len(BIG) // 2 + 1)), "mal")
    await crew.reconcile("ben")
    await crew["mal"].rm("boats/model@6")
    assert await survives_a_full_replica(crew, folder)


async def test_an_evicted_removal_is_not_taken_for_a_restore_of_the_trackers(
    crew: Crew, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "REMOVED_VERSIONS_PER_GROUP_MAX", 1)
    folder = await crew.add_replica("ben", quota_bytes=6 << 20)
    await crew.start("mal")
    await crew.share(model := write(crew.directory / "model", weights=BIG), "mal")
    await crew["mal"].rm("boats/model")
    await crew.reconcile("ben")
    await crew.share(write(crew.directory / "filler", x=b"x"), "mal")
    await crew["mal"].rm("boats/filler")

    publish_automatically(monkeypatch)
    await crew.share(other := write(crew.directory / "other", weights=b"first"), "mal")
    (other / "weights").unlink()
    (other / "weights").hardlink_to(model / "weights")  # This gives the manifest of the removed share.
    await crew.share(other, "mal")
    (other / "weights").unlink()
    await crew.share(write(other, weights=b"j" * (len(BIG) // 2 + 1)), "mal")
    await crew.reconcile("ben")
    crew.advance_clock("ben", 1.1 * DAY_SECONDS)
    await crew.reconcile("ben")
    await crew["mal"].rm("boats/other@2")
    assert await survives_a_full_replica(crew, folder)


async def test_a_replica_erases_a_purged_file_and_keeps_the_rest_of_its_versions(crew: Crew) -> None:
    folder = await crew.add_replica("ben")
    await crew.share(model := write(crew.directory / "model", notes=b"first", secret=BIG))
    await crew.share(write(model, notes=b"second"))
    await crew["ana"].purge("boats/model/secret")
    await until(lambda: not (folder / "model/secret").exists() and (folder / "model/notes").exists())
    await crew.until_replicated("model", 1, 1, 1)
    await crew.reconcile("ben")
    assert sorted(stored_contents(folder)) == [b"first", b"second"]

    await crew.add_replica("cat")
    await crew.until_replicated("model", 2, 2, 2)
