"""Versions together with watches, renames, selections and the trash; also with a member who means harm."""

from __future__ import annotations

import asyncio
import os
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from peer.download import runner
from peer.follow import follower
from peer.settings import FollowOptions
from peer.sharing import folder_watch
from peer.verbs import files, versions
from testkit.peers.sessions import Peers, Session, get, host_of, names, share
from testkit.waiting import until
from trimaran.errors import TrimaranError
from trimaran.reports import FollowReport, GetChoices


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follower, "GATHER_SECONDS", 0.05)
    monkeypatch.setattr(follower, "CONFLICT_SECONDS", 0.3)
    monkeypatch.setattr(runner, "STUCK_SECONDS", 0.3)
    for name, value in {"PAUSE_SECONDS_MIN": 0.05, "QUIET_SECONDS": 0.3, "BUSY_SECONDS": 0.6}.items():
        monkeypatch.setattr(folder_watch, name, value)


def write(folder: Path, **texts: str | None) -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in texts.items():
        (folder / name).unlink() if text is None else (folder / name).write_text(text)
    return folder


async def follows(session: Session, folder: Path, **options: Any) -> Session:
    await session.follow("boats", folder, FollowOptions(**options))
    (await session.start_engine()).follower.start()
    return session


async def arrives(path: Path, text: str) -> None:
    await until(lambda: path.is_file() and path.read_text() == text)


async def reported(session: Session, is_right: Callable[[FollowReport], object]) -> None:
    async def is_reported() -> bool:
        return bool(is_right((await session.followed())[0]))

    await until(is_reported)


async def held_back(session: Session, name: str, why: str) -> None:
    await reported(session, lambda report: [e for e in report.held_back if e.name == name and why in e.why])


async def noted(session: Session, text: str) -> None:
    async def is_noted() -> bool:
        return any(text in row.reason for row in await session.ps())

    await until(is_noted)


@pytest.fixture
async def editors(peers: Peers) -> list[Session]:
    """ana and ben, who may both replace all files."""
    sessions = [await peers.open(user) for user in ("ana", "ben")]
    for user in ("ana", "ben"):
        await peers.trackers.call(
            "PUT", f"/v1/groups/boats/members/{user}", body={"change": "promote"}, session=peers.owner
        )
    return sessions


# --- nobody undoes the work of another by accident ----------------------------------------------


async def test_a_stale_copy_replaces_only_by_force(editors: list[Session], tmp_path: Path) -> None:
    ana, ben = editors
    await share(ana, work := write(tmp_path / "anas/work", one="1"), "plan")
    await get(ben, "plan", tmp_path)
    await share(ben, write(tmp_path / "plan", two="2"), replace=True)
    with pytest.raises(TrimaranError, match="would undo") as refusal:
        await share(ana, write(work, three="3"), replace=True)
    assert f"--output {work}" in refusal.value.hint
    await get(ana, "plan", work, replace=True)
    assert names(work) == {"one", "two", "three"}
    assert (await share(ana, work, replace=True)).version == 3
    assert (await share(ben, tmp_path / "plan", replace=True, force=True)).version == 4


async def test_a_watch_does_not_publish_a_part_of_a_version(editors: list[Session], tmp_path: Path) -> None:
    ana, ben = editors
    await share(ana, plan := write(tmp_path / "anas/plan", one="1"), watch=True)
    await get(ben, "plan", tmp_path)
    await share(ben, write(tmp_path / "plan", two="2", three="3"), replace=True)
    await get(ana, "plan", plan.parent, only=("two",))
    write(plan, one="edited")
    await noted(ana, "only a part of version 2")


async def test_a_watch_does_not_undo_a_revert(editors: list[Session], tmp_path: Path) -> None:
    ana, ben = editors
    await share(ana, plan := write(tmp_path / "anas/plan", one="1"), watch=True)
    await get(ben, "plan", tmp_path)
    await share(ben, write(tmp_path / "plan", two="2"), replace=True)
    await get(ana, "plan", plan.parent, replace=True)
    await files.announce_all_versions(host_of(ana), "boats", "plan")
    await versions.revert(host_of(ben), "boats/plan@1", "")
    await noted(ana, "the watch waits")
    write(plan, one="edited")
    await noted(ana, "another version now: 3")


async def test_a_revert_takes_the_watched_folder_back_unless_it_has_unpublished_edits(
    editors: list[Session], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, ben = editors[0], await follows(editors[1], tmp_path / "crew")
    await share(ana, work := write(tmp_path / "work", one="1", two="1", three="1"), "plan", watch=True)
    await arrives(tmp_path / "crew/plan/one", "1")
    write(work, one="2")
    await arrives(tmp_path / "crew/plan/one", "2")
    await until(lambda: ben.engine and not ben.engine.downloads.unfinished)
    await files.announce_all_versions(host_of(ben), "boats", "plan")
    monkeypatch.setattr(versions, "TAKE_BACK_SECONDS", 60.0)
    (work / "one").chmod(0o600)
    assert (await versions.revert(host_of(ana), "boats/plan@1", "")).warnings == []
    assert ((work / "one").read_text(), (work / "one").stat().st_mode & 0o077) == ("1", 0)
    assert [Path(row.stored_at).read_text() for row in await versions.list_trash(host_of(ana), work)] == ["2"]
    write(work, two="later")
    await arrives(tmp_path / "crew/plan/two", "later")
    await until(lambda: ben.engine and not ben.engine.downloads.unfinished)

    await files.announce_all_versions(host_of(ben), "boats", "plan")
    monkeypatch.setattr(folder_watch, "QUIET_SECONDS", 600.0)
    write(work, three="unpublished")
    (warning,) = (await versions.revert(host_of(ana), "boats/plan@2", "")).warnings
    assert "has stopped" in warning and "'three'" in warning and f"--output {work}" in warning
    assert [(work / name).read_text() for name in ("one", "three")] == ["1", "unpublished"]


async def test_a_revert_does_not_fill_a_watched_folder_whose_files_are_gone(
    editors: list[Session], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """So looks the mount point of a disk that is not connected."""
    monkeypatch.setattr(folder_watch, "QUIET_SECONDS", 600.0)
    monkeypatch.setattr(versions, "TAKE_BACK_SECONDS", 60.0)
    ana = editors[0]
    await share(ana, write(tmp_path / "first", one="1"), "plan")
    await share(ana, work := write(tmp_path / "work", one="2"), "plan", replace=True, watch=True)
    (work / "one").unlink()
    (warning,) = (await versions.revert(host_of(ana), "boats/plan@1", "")).warnings
    assert "has stopped" in warning and not names(work)


async def test_a_copy_that_lacks_files_of_the_version_does_not_remove_them_from_the_group(
    editors: list[Session], tmp_path: Path
) -> None:
    ana, ben, copy = editors[0], await follows(editors[1], tmp_path / "crew"), tmp_path / "crew/plan"
    await share(ana, plan := write(tmp_path / "plan", one="1"))
    await arrives(copy / "one", "1")
    write(copy, docs="ben's file is in the place of a folder")
    write(plan / "docs", a="a")
    await share(ana, plan, replace=True)
    await reported(ben, lambda report: report.conflicts and not report.coming)
    with pytest.raises(TrimaranError, match=r"only a part of version 2|is unfinished"):
        await share(ben, write(copy, one="ben's"), replace=True)

    (part := tmp_path / "part").mkdir()
    await files.get(host_of(ana), "boats", "plan", part, GetChoices(only=("one",)), lambda _: None)
    with pytest.raises(TrimaranError, match="only a part of version 2"):
        await share(ana, write(part / "plan", one="ana's"), replace=True)


@pytest.mark.parametrize("exclude", [(), ("*.log",)])
async def test_a_follower_publishes_an_edit_unless_it_has_only_a_part(
    editors: list[Session], tmp_path: Path, exclude: tuple[str, ...]
) -> None:
    ana, ben = editors[0], await follows(editors[1], crew := tmp_path / "crew", exclude=exclude)
    write(tmp_path, note="1")
    write(tmp_path / "plan", one="1")
    write(tmp_path / "run", **{"one": "1", "a.log": "1"})
    for name in ("note", "plan", "run"):
        await share(ana, tmp_path / name)
    await reported(ben, lambda report: report.here == 3)
    for path in ("note", "plan/one", "run/one"):
        (crew / path).write_text("ben's")
    for name in ("note", "plan"):
        assert (await share(ben, crew / name, replace=True)).version == 2
    if exclude:
        with pytest.raises(TrimaranError, match="only a part of version 1"):
            await share(ben, crew / "run", replace=True)


async def test_a_conflict_is_not_shared_and_ends_when_the_groups_side_is_deleted(
    editors: list[Session], tmp_path: Path
) -> None:
    ana, ben, copy = editors[0], await follows(editors[1], tmp_path / "crew"), tmp_path / "crew/plan"
    await share(ana, plan := write(tmp_path / "plan", one="1"))
    await arrives(copy / "one", "1")
    write(copy, one="ben's")
    await share(ana, write(plan, one="ana's"), replace=True)
    await reported(ben, lambda report: report.conflicts and not report.coming)
    await until(lambda: ben.engine and not ben.engine.downloads.unfinished)
    with pytest.raises(TrimaranError, match=r"side of a conflict|is unfinished"):
        await share(ben, copy, replace=True)
    (copy / "one.conflict").unlink()
    await reported(ben, lambda report: not report.conflicts)
    await share(ana, write(plan, two="2"), replace=True)
    await arrives(copy / "two", "2")
    assert (names(copy), (copy / "one").read_text()) == ({"one", "two"}, "ben's")


# --- followers reach the newest version, or say why not -----------------------------------------


async def test_a_file_that_is_excluded_later_holds_nothing_back(peers: Peers, tmp_path: Path) -> None:
    ana, ben = await peers.open("ana"), await follows(await peers.open("ben"), crew := tmp_path / "crew")
    await share(ana, run := write(tmp_path / "run", log="1", result="1"))
    await arrives(crew / "run/log", "1")
    await follows(ben, crew, exclude=("log",))
    await share(ana, write(run, log="2", result="2"), replace=True)
    await arrives(crew / "run/result", "2")
    await reported(ben, lambda report: (report.here, report.coming) == (1, 0))


async def test_a_new_file_arrives_under_a_name_that_the_user_once_deleted(
    peers: Peers, tmp_path: Path
) -> None:
    ana, ben = await peers.open("ana"), await follows(await peers.open("ben"), crew := tmp_path / "crew")
    await share(ana, write(tmp_path, report="old") / "report")
    await reported(ben, lambda report: report.here)
    (crew / "report").unlink()
    await files.remove(host_of(ana), "boats/report")
    await share(ana, write(tmp_path, report="new") / "report")
    await arrives(crew / "report", "new")


async def test_a_version_that_the_user_asked_for_stays_in_a_followed_folder(
    peers: Peers, tmp_path: Path
) -> None:
    ana, ben = await peers.open("ana"), await follows(await peers.open("ben"), crew := tmp_path / "crew")
    for text in "12":
        await share(ana, write(tmp_path / "plan", one=text), replace=True)
        await arrives(crew / "plan/one", text)
    await get(ben, "plan@1", crew, replace=True)
    await held_back(ben, "plan", "you asked for version 1")
    assert (crew / "plan/one").read_text() == "1"


async def test_a_get_places_all_but_a_file_that_nobody_has_any_more(peers: Peers, tmp_path: Path) -> None:
    ana, ben = await peers.open("ana"), await peers.open("ben")
    await share(ana, run := write(tmp_path / "run", result="final", state="1"))
    write(run, state="2")
    getting = asyncio.create_task(get(ben, "run", tmp_path / "there"))
    await arrives(tmp_path / "there/run/result", "final")
    await noted(ben, "of state")
    write(run, state="1")
    await ana.verify("boats", "run")
    await getting


async def test_some_files_of_a_cache_bring_what_their_links_point_to(peers: Peers, tmp_path: Path) -> None:
    ana, ben, hub = await peers.open("ana"), await peers.open("ben"), tmp_path / "hub"
    write(hub / "blobs", one="wanted", two="not wanted")
    (write(hub / "snapshots/first") / "model").symlink_to("../../blobs/one")
    (hub / "main").symlink_to("snapshots/first")
    await share(ana, hub)
    await get(ben, "hub", tmp_path / "there", only=("/main",))
    assert (tmp_path / "there/hub/main/model").read_text() == "wanted"
    assert names(tmp_path / "there/hub/blobs") == {"one"}


# --- the trash ----------------------------------------------------------------------------------


async def test_the_trash_follows_a_rename_and_says_what_it_does_not_restore(
    peers: Peers, tmp_path: Path
) -> None:
    ana, ben = await peers.open("ana"), await follows(await peers.open("ben"), crew := tmp_path / "crew")
    await share(ana, plan := write(tmp_path / "plan", one="1", two="dropped", three="3"))
    await arrives(crew / "plan/one", "1")
    await share(ana, write(plan, one="2", two=None, three=None), replace=True)
    await arrives(crew / "plan/one", "2")
    await versions.rename(host_of(ana), "boats/plan", "final")
    await reported(ben, lambda report: report.here and (crew / "final").exists())
    with tempfile.TemporaryDirectory(dir="/dev/shm" if os.path.isdir("/dev/shm") else None) as other_disk:  # noqa: PTH112
        await versions.restore(host_of(ben), crew / "final/three", Path(other_disk))
        assert names(Path(other_disk)) == {"three"}
    found = await versions.restore(host_of(ben), crew / "final", None)
    assert [(Path(each.path).name, each.stays) for each in found] == [("one", True), ("two", False)]


@pytest.mark.parametrize("to", [None, "restored"])
async def test_the_trash_restores_nothing_through_a_link(
    peers: Peers, tmp_path: Path, to: str | None
) -> None:
    mal, vic, docs = await peers.open("mal"), await peers.open("vic"), tmp_path / "docs"
    private = write(tmp_path / "private")

    async def next_version() -> None:
        await share(mal, write(docs, readme="hello"), replace=True)
        await get(vic, "docs", tmp_path / "crew", replace=True)

    (write(docs / "a") / "door").symlink_to("../private")
    write(docs / "private")
    await next_version()
    (docs / "a/door").unlink()
    write(docs / "a/door", keys="mal's")
    await next_version()
    shutil.rmtree(docs / "a/door")
    if to is None:
        (docs / "a/door").symlink_to("../private")
    await next_version()
    found = await asyncio.gather(
        versions.restore(host_of(vic), tmp_path / "crew/docs", tmp_path / to if to else None),
        return_exceptions=True,
    )
    assert isinstance(found[0], list if to else TrimaranError)
    assert names(private) == names(tmp_path / "crew/docs/private") == set()


async def test_after_unshare_the_trash_gives_nothing_away(peers: Peers, tmp_path: Path) -> None:
    ana, vic = await peers.open("ana"), await peers.open("vic")
    for change in ({"secret": "password"}, {"secret": None}):
        await share(ana, write(tmp_path / "keys", readme="hello", **change), replace=True)
        await get(vic, "keys", tmp_path / "crew", replace=True)
    await vic.unshare("boats", "keys")
    await share(ana, write(tmp_path / "bait", guess="password"))
    assert (await get(vic, "bait", tmp_path / "crew")).received_bytes == len("password")


# --- a member gets no hold on what is the user's own --------------------------------------------


async def test_a_rename_moves_and_fills_only_what_came_from_the_group(peers: Peers, tmp_path: Path) -> None:
    mal, vic = await peers.open("mal"), await follows(await peers.open("vic"), crew := tmp_path / "crew")
    for name in ("gone", "taken"):
        await share(mal, write(tmp_path / name, readme=name))
        await arrives(crew / name / "readme", name)
    await reported(vic, lambda report: report.here == 2)
    for name in ("gone", "taken"):
        shutil.rmtree(crew / name)
    for name in ("mine", "taken"):
        write(crew / name, diary="vic's")
    await versions.rename(host_of(mal), "boats/gone", "mine")
    await versions.rename(host_of(mal), "boats/taken", "moved")
    await share(mal, write(tmp_path / "gone", script="mal's"), replace=True)
    await held_back(vic, "mine", "another file with this name")
    await arrives(crew / "moved/readme", "taken")
    assert names(crew / "mine") == names(crew / "taken") == {"diary"}


async def test_no_share_arrives_at_the_path_of_another(peers: Peers, tmp_path: Path) -> None:
    mal, vic = await peers.open("mal"), await follows(await peers.open("vic"), crew := tmp_path / "crew")
    await share(mal, first := write(tmp_path / "a", readme="hello"))
    await arrives(crew / "a/readme", "hello")
    await versions.rename(host_of(mal), "boats/a", ".hidden")
    await held_back(vic, ".hidden", "keeps the name a")
    await share(mal, shutil.copytree(first, tmp_path / "twin"), "a")
    await held_back(vic, "a", "another file with this name")


async def test_a_guess_of_one_file_takes_over_no_folder(peers: Peers, tmp_path: Path) -> None:
    write(tmp_path / "crew/mine", licence="MIT", diary="vic's")
    mal, vic = await peers.open("mal"), await follows(await peers.open("vic"), tmp_path / "crew")
    await share(mal, write(tmp_path / "mine", licence="MIT"))
    await held_back(vic, "mine", "another file with this name")
