"""Tags and hashes name versions in every call, and mirrors follow a tag."""

from __future__ import annotations

import io
from datetime import datetime, timedelta
from pathlib import Path

import pytest

from state_machine.cluster_version import CLUSTER_VERSION_MAX
from state_machine.schema.names import ANY_KEY
from testkit.files import arrives, read, write
from testkit.peers.devices import Device, Devices, fails
from testkit.waiting import eventually


async def publish(device: Device, folder: Path, *contents: str) -> None:
    for content in contents:
        await device.share(write(folder, {"weights": content, f"only/{content}": "x"}), replace=True)
        (folder / "only" / content).unlink()


@pytest.mark.smoke
async def test_a_tag_or_a_hash_works_wherever_a_number_does(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await publish(ana, tmp_path / "model", "one", "two")
    await ana.share(write(tmp_path / "icons", {"model@2x.png": "icon"}) / "model@2x.png")
    first = await ana.tag("boats/model@1", "v1.0")
    for number, shared in enumerate(("boats/model@v1.0", f"boats/model@{first.manifest_id}")):
        await ben.get(shared, tmp_path / str(number))
        assert read(tmp_path / str(number)) == {"model/weights": b"one", "model/only/one": b"x"}
        assert (await ben.resolve(f"{shared}/weights")).shared == "boats/model@1/weights"
        assert [change.path for change in await ben.diff(f"{shared}/weights")] == ["weights"]
        assert [entry.tags for entry in (await ben.history(shared)).changes] == [{"v1.0": 1}]
    assert (await ben.resolve("boats/model@2x.png")).name == "model@2x.png"
    await fails("no-such-tag", ben.get("boats/model@v2.0", tmp_path / "none"))
    await fails("not-found", ben.resolve(f"boats/model@{'0' * 64}"))
    await fails("no-such-path", ben.diff("boats/model@1/weigths"))
    await fails("denied", ben.tag("boats/model", "mine"))
    await fails("conflict", ben.share(tmp_path / "icons/model@2x.png", name="model@v2.0"))

    await ana.rm("boats/model@2x.png")
    assert (await ana.restore("boats/model@2x.png")).name == "model@2x.png"
    await fails("tag-exists", ana.tag("boats/model", "v1.0"))
    await fails("usage", ana.rm("boats/model@v1.0"))
    assert (await ana.restore("boats/model@v1.0")).source_version == 1
    assert (await ana.tag("boats/model@2", "v1.0", move=True)).previous_version == 1
    await fails("usage", ana.rm(f"boats/model@{first.manifest_id}"))  # Versions 1 and 3 have this hash.
    assert "Tagged versions had it: v1.0" in (await ana.purge("boats/model/weights")).warnings[0]
    assert "Deleted its tags: v1.0" in (await ana.rm("boats/model@2")).warnings[-1]
    await fails("no-such-tag", ana.untag("boats/model", "v1.0"))


async def test_the_name_of_a_tag_stays_reserved_if_another_editor_withdraws_its_version(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await publish(ana, tmp_path / "model", "one")
    await ana.call(lambda client: client.sync.editors("boats/model", "all"))
    await ben.get("boats/model", tmp_path / "bens")
    await publish(ben, tmp_path / "bens" / "model", "two", "three")
    await ana.tag("boats/model@2", "stable")
    await ben.rm("boats/model@2")
    assert "stays reserved" in (await fails("no-such-tag", ana.resolve("boats/model@stable"))).hint
    await fails("denied", ben.tag("boats/model", "stable"))
    await ana.untag("boats/model", "stable")
    assert (await ben.tag("boats/model", "stable")).version == 3


async def test_tags_wait_for_the_upgrade_of_all_trackers(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, model = await devices.add("ana"), write(tmp_path / "model", weights="one")
    monkeypatch.setattr("peer.rpc.shares.references.CLUSTER_VERSION_1_3", CLUSTER_VERSION_MAX + 1)
    await fails("unsupported", ana.share(model, tag="v1"))
    await fails("unsupported", ana.sync.add("boats/model", tmp_path / "srv", mode="mirror", tag="stable"))
    assert await ana.call(lambda client: client.files.shares("boats")) == []


async def test_share_publishes_nothing_that_cannot_get_its_tag(devices: Devices, tmp_path: Path) -> None:
    ana, model = await devices.add("ana"), write(tmp_path / "model", weights="one")
    for _ in range(2):  # A job may be repeated.
        assert (await ana.share(model, force=True, tag="v1")).version == 1
    write(model, weights="two")
    await fails("tag-exists", ana.share(model, force=True, tag="v1"))
    await fails("usage", ana.share(model, force=True, tag="2"))
    assert (await ana.share(model, force=True, tag="v2")).version == 2
    await fails("tag-exists", ana.share(model, force=True, tag="v1"))
    assert (await ana.resolve("boats/model")).tags == {"v2": 2}
    await ana.share_stream(io.BytesIO(b"dump"), "db.sql", tag="v1")
    assert (await ana.resolve("boats/db.sql@v1")).version == 1


async def test_a_tag_in_a_synced_folder_includes_the_latest_save(devices: Devices, tmp_path: Path) -> None:
    ana, work = await devices.add("ana"), write(tmp_path / "work", paper="draft")
    await ana.sync.add("boats/work", work)
    write(work, paper="final")
    await ana.tag("boats/work", "submitted")
    await ana.get("boats/work@submitted", tmp_path / "copy")
    assert read(tmp_path / "copy") == {"work/paper": b"final"}


async def test_a_key_tags_only_once_a_replica_has_the_version(devices: Devices, tmp_path: Path) -> None:
    nas, model = await devices.add("nas"), write(tmp_path / "model", weights="one")
    key = await nas.call(lambda client: client.keys.create("boats", "ci", write=True))
    ci = await devices.sign_in(ANY_KEY, str(key.key), home=tmp_path / "ci")
    await fails("no-replica", ci.share(model, tag="v1"))
    assert await nas.call(lambda client: client.files.shares("boats")) == []
    await nas.replicas.add("boats", tmp_path / "replica")
    await ci.share(model, tag="v1")
    await ci.stop()
    assert (await nas.verify("boats/model@v1")).version == 1
    await nas.get("boats/model@v1", tmp_path / "there")
    assert read(tmp_path / "there") == {"model/weights": b"one"}


async def test_a_time_selects_a_version_and_limits_the_log(devices: Devices, tmp_path: Path) -> None:
    ana = await devices.add("ana")
    await publish(ana, tmp_path / "model", "one", "two", "three")
    times = [datetime.fromisoformat(entry.shared_at) for entry in (await ana.history("boats/model")).changes]
    assert [(await ana.resolve("boats/model", at=time)).version for time in times] == [1, 2, 3]
    assert (await ana.resolve("boats/model", at="today")).version == 3
    await fails("not-found", ana.resolve("boats/model", at=times[0] - timedelta(seconds=1)))
    await fails("usage", ana.resolve("boats/model@1", at="today"))
    everything = (await ana.history("boats/model")).changes
    for options in ({"count": 2}, {"since": times[1]}):
        changes = (await ana.history("boats/model", **options)).changes
        assert [entry.summary for entry in changes] == [entry.summary for entry in everything[1:]]
    await ana.rm("boats/model@2")
    earlier = await ana.resolve("boats/model", at=times[1])
    assert (earlier.version, earlier.is_exact) == (1, False)


@pytest.mark.parametrize("check", [None, "true"])
async def test_a_mirror_follows_a_tag_forwards_and_backwards(
    devices: Devices, tmp_path: Path, check: str | None
) -> None:
    ana, server = await devices.add("ana"), await devices.add("server")
    deployed, runs = tmp_path / "srv/model", tmp_path / "runs"
    deployed.parent.mkdir()

    async def deploy(number: int, content: str) -> None:
        await ana.tag(f"boats/model@{number}", "stable", move=True)
        assert (await ana.rollout("boats/model@stable", wait=True, expect=1, timeout_seconds=30)).done == 1
        assert read(deployed) == {"weights": content.encode(), f"only/{content}": b"x"}

    await publish(ana, tmp_path / "model", "one", "two")
    await fails("usage", server.sync.add("boats/model", deployed, tag="stable"))
    await fails("usage", server.sync.add("boats/model@1", deployed, mode="mirror"))
    hook = f"echo $TRIMARAN_EVENT_VERSION >> {runs}"
    await server.sync.add("boats/model", deployed, mode="mirror", tag="stable", check=check, command=hook)
    await server.until_sync(lambda report: report.reason_code == "no-tag")
    await deploy(1, "one")
    await publish(ana, tmp_path / "model", "three")
    assert (await ana.rollout("boats/model")).done == 0
    await deploy(3, "three")
    await fails("already-synced", server.get("boats/model@2", deployed.parent, replace=True))
    await server.restart()
    for shared in ("boats/model@stable", "boats/model"):
        assert (await server.sync.add(shared, deployed)).tag == "stable"
    await deploy(2, "two")
    assert runs.read_text().split() == ["1", "3", "2"]

    await ana.untag("boats/model", "stable")
    await server.until_sync(lambda report: report.reason_code == "no-tag")
    assert (deployed / "weights").read_text() == "two"
    await server.sync.add("boats/model", deployed, reset=["tag"])
    await arrives(deployed / "weights", "three")


async def test_a_restore_of_the_trackers_rolls_no_mirror_back_until_someone_decides(
    devices: Devices, tmp_path: Path
) -> None:
    ana, server = await devices.add("ana"), await devices.add("server")
    await publish(ana, tmp_path / "model", "one")
    await ana.tag("boats/model", "stable")
    snapshot = devices.trackers.snapshot()
    await publish(ana, tmp_path / "model", "two")
    await ana.tag("boats/model", "stable", move=True)
    for shared, name in (("boats/model@stable", "stable"), ("boats/model", "latest")):
        await server.sync.add(shared, tmp_path / name, mode="mirror")
        await arrives(tmp_path / name / "weights", "two")
    devices.trackers.restore(snapshot)
    await eventually(
        server.sync.list,
        lambda reports: {report.reason_code for report in reports} == {"tag-restored", "ahead"},
    )
    await ana.tag("boats/model@1", "stable")
    await arrives(tmp_path / "stable/weights", "one")
    assert (tmp_path / "latest/weights").read_text() == "two"
    await ana.restore("boats/model@1")
    await arrives(tmp_path / "latest/weights", "one")
