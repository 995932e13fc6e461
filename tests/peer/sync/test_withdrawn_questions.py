"""Withdrawn content that turns up in a local file is a question, and only a later answer publishes it."""

from __future__ import annotations

from pathlib import Path

import pytest

from cluster.api import types as t
from peer.manifest import FileEntry, Manifest
from peer.storage.withdrawn import digests_of
from state_machine import commands as c
from testkit.files import arrives, read, write
from testkit.peers.devices import Device, Devices, fails
from testkit.peers.fake_seeder import fake_seeder
from testkit.peers.synced_notes import SHARE, directory_of, edit, start_syncing, until_current
from testkit.waiting import eventually, until
from trimaran.chunks import blake3_digest

pytestmark = pytest.mark.slow

SECRET = "hunter2"


@pytest.fixture
async def ana(devices: Devices) -> Device:
    """The owner, who has published the first version of a two-way folder."""
    device = await devices.add("ana")
    await device.sync.add(SHARE, write(directory_of(device), plan="monday", budget="100"))
    await until_current(device)
    return device


async def withdraw(device: Device, how: str, path: str = "passwords") -> None:
    """Withdraw a file that version 2 has added."""
    if how == "purge":
        await device.purge(f"{SHARE}/{path}")
    else:
        await edit(device, **{path: None})
        await device.rm(f"{SHARE}@2")


@pytest.mark.parametrize("how", ["version", "purge"])
async def test_an_offline_rename_is_a_question_whose_answer_publishes_it(
    devices: Devices, ana: Device, how: str
) -> None:
    ben = await start_syncing(devices, "ben")
    await edit(ana, passwords=SECRET)
    await until_current(ana, ben)
    await ben.stop()
    (directory_of(ben) / "passwords").rename(directory_of(ben) / "renamed")
    await withdraw(ana, how)
    write(directory_of(ben), plan="tuesday")
    await ben.start()
    await ben.until_asked("secrets", 1)
    await arrives(directory_of(ana) / "plan", "tuesday")
    assert await ana.file_paths(SHARE) == ["budget", "plan"]

    await ben.sync.answer(SHARE, "share")
    await arrives(directory_of(ana) / "renamed", SECRET)
    cy = await devices.add("cy")
    assert await cy.files.read_bytes(await cy.files.stat(f"{SHARE}/renamed")) == SECRET.encode()

    # That answer does not cover the next withdrawal.
    await ana.purge(f"{SHARE}/renamed")
    await until(lambda: "renamed" not in read(directory_of(ben)))
    write(directory_of(ben), renamed=SECRET)
    await ben.until_asked("secrets", 1)


@pytest.mark.parametrize("how", ["version", "purge"])
async def test_an_old_copy_is_a_question_despite_a_saved_option(
    devices: Devices, ana: Device, how: str
) -> None:
    await edit(ana, passwords=SECRET)
    old_copy = read(directory_of(ana))
    await withdraw(ana, how)
    ben = await devices.add("ben")
    await ben.sync.add(SHARE, write(directory_of(ben), old_copy | {"new": b"ben's"}), allow_secrets=["*"])
    await arrives(directory_of(ana) / "new", "ben's")
    await ben.until_sync(lambda report: report.questions or "passwords" not in read(directory_of(ben)))
    assert await ana.file_paths(SHARE) == ["budget", "new", "plan"]


@pytest.mark.parametrize("kind", ["file", "folder"])
async def test_share_needs_the_option_in_the_same_command(
    devices: Devices, tmp_path: Path, kind: str
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    source = write(tmp_path / "app", config=SECRET, code="1")
    shared = source / "config" if kind == "file" else source
    await ana.share(shared, allow_secrets=["config"])
    write(source, config="clean")
    await ana.share(shared, replace=True)
    await ana.rm(f"boats/{shared.name}@1")

    write(source, config=SECRET)
    for _ in range(2):
        error = await fails("secrets", ana.share(shared, replace=True))
        assert error.details[0].startswith(("/config: ", "config: "))
    await ana.share(shared, replace=True, allow_secrets=[error.details[0].partition(": ")[0]])
    assert (
        await ben.files.read_bytes(
            await ben.files.stat("boats/config" if kind == "file" else "boats/app/config")
        )
        == SECRET.encode()
    )
    await ana.share(shared, replace=True)


async def test_an_editor_cannot_block_the_files_of_others(devices: Devices, ana: Device) -> None:
    ben = await start_syncing(devices, "ben")
    engine, head = ben.internals.engine, (await ben.log(SHARE))[-1]
    budget = FileEntry("budget", 3, blake3_digest(b"100"))
    (digest,) = digests_of(engine.agent.credentials.require_group("boats"), [budget])
    await engine.client.send(c.WithdrawContent("boats", "notes", head.version_id, digest))
    (directory_of(ana) / "budget").rename(directory_of(ana) / "costs")
    await arrives(directory_of(await start_syncing(devices, "cy")) / "costs", "100")


async def test_readmitting_a_hash_recovers_no_old_copy(devices: Devices, ana: Device) -> None:
    ben, cat = await start_syncing(devices, "ben"), await start_syncing(devices, "cat")
    await edit(ana, passwords=SECRET)
    await until_current(ana, ben, cat)
    await edit(ana, passwords=None)
    await until_current(ana, ben, cat)
    await cat.stop()  # This device misses both the withdrawal and the readmission.
    await ana.purge(f"{SHARE}/passwords")

    engine, stolen = ben.internals.engine, FileEntry("stolen", len(SECRET), blake3_digest(SECRET.encode()))
    group = engine.agent.credentials.require_group("boats")
    await engine.client.send(c.ReadmitContent("boats", "notes", digests_of(group, [stolen])[0]))
    async with fake_seeder(devices, "mal") as mal:
        await mal.publish("notes", Manifest.of("folder", [stolen]))
        await cat.start()
        for device in (ana, ben, cat):
            await eventually(device.sync.list, lambda reports: reports[0].missing)
            assert not device.internals.engine.store.locations(group, [stolen]).get(stolen.file_hash)


async def test_another_editors_readmission_is_no_answer(devices: Devices, ana: Device) -> None:
    ben = await start_syncing(devices, "ben")
    await edit(ana, passwords=SECRET)
    await until_current(ana, ben)
    await ben.stop()
    (directory_of(ben) / "passwords").rename(directory_of(ben) / "renamed")
    await withdraw(ana, "purge")
    cy = await start_syncing(devices, "cy")
    client, head = cy.internals.engine.client, (await cy.log(SHARE))[-1]
    for proof in (await client.send(t.ListWithdrawals("boats", "notes", head.share_id))).withdrawals:
        await client.send(c.ReadmitContent("boats", "notes", proof.withdrawal.digests))
    await ben.start()
    await ben.until_asked("secrets", 1)
    assert await cy.file_paths(SHARE) == ["budget", "plan"]


async def test_a_send_only_folders_saved_pattern_is_no_answer(devices: Devices, tmp_path: Path) -> None:
    ana, path = await devices.add("ana"), write(tmp_path / "notes", {"plan": "1", ".env": SECRET})
    await ana.sync.add(SHARE, path, mode="send-only", allow_secrets=[".env"])
    write(path, {".env": "clean"})
    await eventually(lambda: ana.log(SHARE), lambda versions: len(versions) == 2)
    await ana.rm(f"{SHARE}@1")
    await ana.sync.remove(SHARE)
    await fails("secrets", ana.sync.add(SHARE, write(path, {".env": SECRET}), mode="send-only"))
    await ana.sync.add(SHARE, path, mode="send-only", allow_secrets=[".env"])
    assert len(await ana.log(SHARE)) == 2


async def test_a_rejected_share_readmits_nothing(devices: Devices, ana: Device, tmp_path: Path) -> None:
    await edit(ana, passwords=SECRET)
    await withdraw(ana, "purge")
    other = write(tmp_path / "other/notes", passwords=SECRET)
    await fails("conflict", ana.share(other, allow_secrets=["passwords"]))
    client, head = ana.internals.engine.client, (await ana.log(SHARE))[-1]
    proofs = (await client.send(t.ListWithdrawals("boats", "notes", head.share_id))).withdrawals
    assert [proof.withdrawal.readmitted for proof in proofs] == [b""]


async def test_a_new_file_may_take_the_name_of_a_deleted_one_with_withdrawn_content(ana: Device) -> None:
    await edit(ana, passwords=SECRET)
    await withdraw(ana, "purge")
    await until(lambda: "passwords" not in read(directory_of(ana)))
    write(directory_of(ana), notes=SECRET)
    await ana.until_asked("secrets", 1)
    (directory_of(ana) / "notes").unlink()
    await ana.until_sync(lambda report: not report.questions)
    await edit(ana, notes="harmless")
    assert await ana.file_paths(SHARE) == ["budget", "notes", "plan"]
