"""No file, and no version, keeps a keeper from fetching another: not one that fails, and not one that is slow."""

from __future__ import annotations

import asyncio
import itertools
import random
import shutil
from pathlib import Path

import pytest
from test_keeping import BIG, Crew, crew, read, write  # noqa: F401

from cluster.api import types as t
from peer.download import peer_discovery
from peer.download.status import progress_of
from peer.keep import archive, keeper
from state_machine.commands import PublishVersion
from testkit.peers.sessions import get
from testkit.waiting import until

# ruff: noqa: F811


@pytest.fixture(autouse=True)
def short_turns(crew: Crew) -> None:
    crew.peers.set_timings(turn_seconds=0.05)
    crew.peers.set_timings(stall_seconds=0.5)


async def trickle(crew: Crew, name: str, content: bytes = BIG, user: str = "eve") -> None:
    """Share a folder so slowly that it never arrives, and wait until Ben has begun to fetch it."""
    if user not in crew.running:
        await crew.on(user)
    await crew.do(user, "client.limits", up_bytes_per_second=4096)
    await crew.share(write(crew.folder / user / name, data=content), user, wait=False, force=True)
    downloads = (await crew.running["ben"].start_engine()).downloads
    await until(lambda: any(each.driver for each in downloads.find("boats", name)))


async def kept_as(crew: Crew, folder: Path) -> None:
    kept = crew.kept("ben") / folder.name
    await until(lambda: kept.exists() and read(kept) == read(folder))


async def test_a_false_entry_with_the_manifest_of_a_file_does_not_hold_that_back(crew: Crew) -> None:
    await crew.share(write(crew.folder / "thesis", text=BIG), wait=False)
    engine = await crew.running["ana"].start_engine()
    client = engine.client
    real = (await client.show_file("boats", "thesis")).file
    same = {key: getattr(real, key) for key in ("kind", "pieces", "piece_bytes", "manifest_id")}
    await client.publish_file(PublishVersion("boats", "alias", size_bytes=0, **same))
    fact = t.FactBody(
        group="boats", name="alias", manifest_id=real.manifest_id, pieces=real.pieces, complete=True
    )
    await client.announce(
        engine.peer_id, t.AnnounceBody(addresses=engine.agent.announcer.addresses, facts=[fact])
    )
    await crew.keeper("ben", quota_bytes=1 << 20)  # for now, only the alias fits

    async def has_failed() -> bool:
        return "alias" in [each.name for each in (await crew.report("ben")).held_back]

    await until(has_failed)
    await crew.rounds("ben")
    why = {each.name: each.why for each in (await crew.report("ben")).held_back}
    assert why.get("thesis") == keeper.NO_ROOM.text, "it is judged by itself"


async def test_a_slow_version_holds_back_no_newer_one_and_arrives_later(crew: Crew) -> None:
    await crew.keeper("ben")
    await crew.do("ana", "groups.config", group="boats", changes={"editors": "all"})
    await trickle(crew, "plan")
    await crew.share(plan := write(crew.folder / "plan", data=b"two"), force=True, wait=False)
    await kept_as(crew, plan)
    await crew.do("eve", "client.limits", up_bytes_per_second=0)
    await crew.until_kept("plan", 1, 1)


async def test_a_slow_version_holds_back_no_earlier_one_of_another_member(crew: Crew) -> None:
    await crew.keeper("ben")
    await crew.do("ana", "groups.config", group="boats", changes={"editors": "all"})
    await trickle(crew, "plan", BIG[::-1], "ana")
    await crew.on("eve")
    await crew.do("eve", "client.limits", up_bytes_per_second=4096)
    await crew.share(write(crew.folder / "eve" / "plan", data=BIG), "eve", wait=False, force=True)
    (download,) = (await crew.running["ben"].start_engine()).downloads.find("boats", "plan")
    await until(lambda: download.update.version.number == 2)
    await crew.do("ana", "client.limits", up_bytes_per_second=0)
    await crew.until_kept("plan", 1, 0)


async def test_a_slow_file_that_is_renamed_leaves_its_name_to_another(crew: Crew) -> None:
    await crew.keeper("ben")
    await trickle(crew, "report")
    await crew.do("eve", "client.mv", shared="boats/report", new_name="junk")
    await crew.share(report := write(crew.folder / "report", data=b"two"), timeout_seconds=60)
    await crew.rounds("ben")
    await kept_as(crew, report)


async def test_slow_files_do_not_keep_all_slots(crew: Crew, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TRIMARAN_MACHINE", "ben")
    crew.running["ben"] = await crew.peers.open("ben", downloads_max=1)
    await crew.running["ben"].start_engine(resume=True)
    await crew.keeper("ben")
    await trickle(crew, "junk")
    await trickle(crew, "more", random.Random(2).randbytes(len(BIG)))
    await crew.share(write(crew.folder / "plan", data=b"two"), timeout_seconds=60)


async def test_a_slow_file_with_the_same_content_holds_back_no_other(
    crew: Crew, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With two sources, a download does not look for more by itself."""
    await crew.on("eve")
    await crew.share(alias := write(crew.folder / "alias", data=BIG), "eve", wait=False)
    await get(await crew.on("cho"), "alias", crew.folder / "fetched")
    for user in ("eve", "cho"):
        await crew.do(user, "client.limits", up_bytes_per_second=4096)
    await crew.share(shutil.copytree(alias, crew.folder / "thesis"), wait=False)
    assert len({each.manifest_id for each in await listed(crew)}) == 1
    monkeypatch.setattr(peer_discovery, "FIND_SECONDS_MIN", 0.01)  # no request is left for later
    free_bytes = 3 << 20  # for one of them
    monkeypatch.setattr(archive, "free_bytes", lambda *_: free_bytes)
    await crew.keeper("ben")
    downloads = (await crew.running["ben"].start_engine()).downloads
    await until(lambda: any(each.driver for each in downloads.find("boats", "alias")))
    await until(lambda: progress_of(downloads.find("boats", "alias")[0]).peers == 2)
    free_bytes = 1 << 30
    await crew.rounds("ben")
    await crew.until_kept("thesis", 1)


async def test_a_file_that_changes_faster_than_it_arrives_is_kept(crew: Crew) -> None:
    await crew.keeper("ben")
    await crew.do("ana", "client.limits", up_bytes_per_second=1 << 20)
    numbers = itertools.count(10)

    async def changes_and_is_kept() -> bool:
        number = next(numbers)
        log = write(crew.folder / str(number) / "log", data=random.Random(number).randbytes(1 << 20))
        await crew.share(log, wait=False, force=True)
        await asyncio.sleep(0.3)  # the pace of the changes
        return (crew.kept("ben") / "log" / "data").exists()

    await until(changes_and_is_kept)


async def listed(crew: Crew) -> list[t.FileView]:
    return (await (await crew.running["ana"].start_engine()).client.list_files("boats")).files
