"""The input of `share -` and dropped files: where they go in the folder of their group, and what stays there."""

from __future__ import annotations

import asyncio
import stat
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from peer.download.manager import Wish
from peer.home.records import Mode, Update
from peer.sharing.catalog import version_of
from peer.storage.trash import location
from peer.verbs import files
from peer.verbs.perform import perform
from peer.verbs.saved_copies import save_copy
from testkit.peers.sessions import Peers, Session, host_of, ignore
from testkit.trackers.in_memory import reachable, unreachable
from testkit.waiting import until
from trimaran.reports import ShareReport, State


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path / "user"))
    return tmp_path / "user/Trimaran/boats"


async def saved(text: str) -> Path:
    async def content() -> AsyncIterator[bytes]:
        yield text.encode()

    return await save_copy("boats", "db.sql", None, content())


async def share(session: Session, path: Path, verb: str = "share", name: str = "db.sql") -> ShareReport:
    arguments = {"path": str(path), "group": "boats", "name": name, "replace": True}
    report: ShareReport = await perform(host_of(session), f"client.{verb}", arguments, lambda *_: None)
    return report


async def dump(session: Session, text: str) -> ShareReport:
    return await share(session, await saved(text), "share_copy")


def texts(folder: Path) -> dict[str, str]:
    return {path.name: path.read_text() for path in folder.iterdir() if path.is_file()}


async def trashed(session: Session) -> list[str]:
    return sorted(location(row).read_text() for row in (await session.start_engine()).trash.rows())


async def test_a_new_version_keeps_its_mode_is_not_pinned_and_leaves_no_duplicate(
    peers: Peers, folder: Path, tmp_path: Path
) -> None:
    ada, ben = await peers.open("ada"), await peers.open("ben")
    await dump(ada, "one")
    await share(ada, await saved("two"))  # as after a kill, or the command that an error has named
    (private := await saved("three")).chmod(0o600)
    await share(ada, private, "share_copy")
    assert stat.S_IMODE((folder / "db.sql").stat().st_mode) == 0o600
    assert [row.state for row in await ada.ps()] == [State.COMPLETE]
    assert (await dump(ada, "three")).saved_at == str(folder / "db.sql")
    assert (texts(folder), await trashed(ada)) == ({"db.sql": "three"}, ["one", "two"])
    downloads = (await ben.start_engine()).downloads
    for version, text in enumerate(("one", "two", "three"), 1):
        await downloads.get("boats", "db.sql", tmp_path, Wish(version=version, mode=Mode.REPLACE), ignore)
        assert (tmp_path / "db.sql").read_text() == text
    assert [each.is_pinned for each in (await ada.start_engine()).catalog.find("boats", "db.sql")] == [False]


async def test_the_file_of_another_share_stays(peers: Peers, folder: Path) -> None:
    ada = await peers.open("ada")
    await dump(ada, "monday")
    await share(ada, folder / "db.sql", name="monthly.sql")
    for text in ("tuesday", "wednesday"):
        report = await dump(ada, text)
        assert texts(folder) == {"db.sql": "monday", "db (2).sql": text}
        assert "boats/monthly.sql" in report.warnings[0]
    await ada.unshare("boats", "monthly.sql")
    await dump(ada, "thursday")
    assert texts(folder) == {"db.sql": "thursday"}


async def test_the_target_of_a_download_is_taken(peers: Peers, folder: Path) -> None:
    ada = await peers.open("ada")
    await dump(ada, "old")
    (copy,) = (await ada.start_engine()).catalog.find("boats", "db.sql")
    copy.update = Update(
        version=version_of(await files.show_file(host_of(ada), "boats/db.sql")), mode=Mode.ADD
    )
    await asyncio.to_thread((folder / "db.sql").unlink)
    assert (await dump(ada, "new")).version == 2
    assert texts(folder) == {"db (2).sql": "new"}


async def test_of_the_inputs_that_wait_for_a_tracker_the_last_is_shared(
    peers: Peers, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ada = await peers.open("ada")
    await dump(ada, "monday")
    engine = await ada.start_engine()
    await until(lambda: engine.agent.cache.file("boats", "db.sql") is not None)
    peers.set_timings(tracker_probe_seconds=0.1)
    await unreachable(peers.trackers)
    await until(lambda: engine.agent.trackers_unreachable)
    assert (await dump(ada, "tuesday")).warnings == ()
    report = await dump(ada, "wednesday")
    assert await trashed(ada) == ["tuesday"]
    assert "trash" in report.warnings[0]
    await peers.close(ada)
    await reachable(peers.trackers)
    ada = await peers.open("ada")
    waiting = (await ada.start_engine()).waiting_shares
    await until(lambda: not waiting.tasks, 30)
    assert (texts(folder), await trashed(ada)) == ({"db.sql": "wednesday"}, ["monday", "tuesday"])
    assert [row.state for row in await ada.ps()] == [State.COMPLETE]
