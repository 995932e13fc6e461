"""`restore` works whenever online devices still have the content, with or without a replica."""

from __future__ import annotations

import asyncio
import shutil
from typing import Any

import pytest

from peer.sharing.publish import publish_manifest
from testkit.files import write
from testkit.peers.devices import fails, fast
from testkit.peers.replicas import BIG, Crew
from testkit.waiting import eventually, until
from trimaran.errors import UnfinishedError


async def test_a_deleted_share_is_restored_from_a_working_copy(crew: Crew) -> None:
    await crew["ana"].share(write(crew.directory / "model", weights=BIG), "boats")
    await (await crew.start("ben")).get("boats/model", crew.directory / "bens")
    await crew["ana"].unshare("boats/model", force=True)
    await crew["ana"].rm("boats/model")
    await crew["ben"].restart()
    assert not (await crew["ana"].restore("boats/model")).warnings
    assert await crew.fetch("model") == {"weights": BIG}


async def test_restoring_a_share_that_no_online_device_has_gives_a_warning(crew: Crew) -> None:
    await crew["ana"].restart(timings=fast(restore_wait_seconds=0.2))
    await (await crew.start("ben")).share(write(crew.directory / "model", notes=b"1"), "boats")
    await crew["ben"].stop()
    await crew["ana"].rm("boats/model")
    assert (await crew["ana"].restore("boats/model")).warnings
    await crew.start("ben")
    assert await crew.fetch("model") == {"notes": b"1"}


async def test_a_share_that_is_deleted_right_after_its_restore_stays_on_the_replica(crew: Crew) -> None:
    await crew.add_replica("ben")
    first, _ = await crew.share_two_versions()
    await crew["ana"].unshare("boats/model")
    await crew["ana"].rm("boats/model")
    async with crew.suspended("ben"):  # The replica has no time to claim the share again.
        await crew["ana"].restore("boats/model")
        await crew["ana"].rm("boats/model")
    await crew.reconcile("ben")
    (deleted,) = await crew["ana"].files.deleted("boats")
    assert ([replica.user for replica in deleted.replicas], (await crew.report("ben")).orphaned) == (
        ["ben"],
        [],
    )
    await crew["ana"].restore("boats/model")
    assert await crew.fetch("model@1") == first


@pytest.mark.usefixtures("large_shares")
async def test_a_version_is_restored_from_parts_on_several_devices(crew: Crew) -> None:
    first = {"one": BIG, "two": BIG[::-1]}
    await crew["ana"].share(model := write(crew.directory / "model", first), "boats")
    for user, path in (("ben", "one"), ("cho", "two")):
        await (await crew.start(user)).get(f"boats/model/{path}", crew.directory / user / "files")
    await crew.share(write(model, one=b"1", two=b"2"), wait=False)
    await eventually(
        lambda: crew["ana"].log("boats/model"), lambda log: (log[0].seeders, log[0].leechers) == (0, 2)
    )
    assert (await crew["ana"].restore("boats/model@1")).version == 3
    await crew["ben"].stop()
    assert await crew.fetch("model") == first


async def test_one_path_is_restored_by_a_device_without_a_working_copy(crew: Crew) -> None:
    model = write(crew.directory / "model", {"docs/brief": BIG, "notes": b"1"})
    await crew["ana"].share(model, "boats")
    await (await crew.start("ben")).get("boats/model", crew.directory / "bens")
    shutil.rmtree(model / "docs")
    await crew["ana"].share(write(model, notes=b"2"), "boats", replace=True, allow_mass_deletion=True)
    cho = await crew.start("cho")
    await crew.devices.promote("cho")
    await fails("not-found", cho.restore("boats/model@1/docs/other"))
    assert (await cho.restore("boats/model@1/docs/brief")).version == 3
    assert (await cho.restore("boats/model@1/docs")).version == 3, "nothing changes the second time"
    await cho.restart()
    assert await crew.fetch("model") == {"docs/brief": BIG, "notes": b"2"}


@pytest.mark.parametrize("is_announced_late", [False, True])
@pytest.mark.ci_cases("True")
async def test_a_replica_completes_a_version_with_a_restored_path(
    crew: Crew, monkeypatch: pytest.MonkeyPatch, is_announced_late: bool
) -> None:
    async def publish_and_let_the_replica_find_no_peer(*arguments: Any, **options: Any) -> Any:
        published = await publish_manifest(*arguments, **options)
        replica = crew.internals("ben")
        await until(lambda: published.manifest_id in replica._awaited and not replica.lock.locked())
        return published

    if is_announced_late:
        monkeypatch.setattr(
            "peer.rpc.shares.edits.publish_manifest", publish_and_let_the_replica_find_no_peer
        )
    folder = await crew.add_replica("ben")
    _, second = await crew.share_two_versions()
    await crew["ana"].unshare("boats/model")
    await crew["ana"].restore("boats/model@1/notes")
    await until(lambda: (folder / "model/notes").exists())
    assert await crew.fetch("model") == second | {"notes": b"first"}


async def test_a_restore_reports_its_source_and_whether_it_changed_anything(crew: Crew) -> None:
    ana, model = crew["ana"], write(crew.directory / "model", same=b"same", notes=b"1")
    await ana.share(model, "boats")
    await (await crew.start("ben")).get("boats/model", crew.directory / "bens")
    await crew.share(write(model, notes=b"2"), wait=False)

    await fails("not-found", ana.restore("boats/model/same", previous=True))
    for shared, source in (("boats/model@1/same", 1), ("boats/model@2", 2)):
        restored = await ana.restore(shared)
        assert (restored.version, restored.source_version, restored.is_unchanged) == (2, source, True)
    restored = await ana.restore("boats/model@1")
    assert (restored.version, restored.source_version, restored.is_unchanged) == (3, 1, False)
    assert restored.message


async def test_a_path_without_a_version_is_rejected_with_the_right_form(crew: Crew) -> None:
    await crew["ana"].share(write(crew.directory / "model", notes=b"1"), "boats")
    for typed, suggested in (("docs/notes@1", "model@1/docs/notes"), ("notes", "model@N/notes")):
        error = await fails("usage", crew["ana"].restore(f"boats/model/{typed}"))
        assert error.hint.endswith(f"boats/{suggested}")


@pytest.mark.ci_cases("a restart")
@pytest.mark.parametrize("then", ["nothing", "a restart", "a rename", "the request arrives"])
async def test_a_version_is_offered_although_its_command_was_cut_off(
    crew: Crew, monkeypatch: pytest.MonkeyPatch, then: str
) -> None:
    requests = []

    async def lose_the_response(*arguments: Any, **options: Any) -> Any:
        requests.append(publish_manifest(*arguments, **options))
        if then != "the request arrives":
            await requests.pop()
        raise UnfinishedError("The response was lost.", code="outcome-unknown")

    monkeypatch.setattr("peer.rpc.shares.edits.publish_manifest", lose_the_response)
    ana, name = crew["ana"], "model"
    await ana.share(write(crew.directory / name, kept=b"kept", notes=b"notes"), "boats")
    await fails("outcome-unknown", ana.rm("boats/model/notes"))
    if then == "a restart":
        await ana.restart()
    elif then == "a rename":
        await ana.mv("boats/model", name := "renamed")
    elif requests:
        await asyncio.sleep(2)
        await requests.pop()
    assert await crew.fetch(name) == {"kept": b"kept"}
