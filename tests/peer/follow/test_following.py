"""A followed group: files arrive by themselves, and nothing that a person made is lost."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from peer.download import activity, room, runner
from peer.follow import follower
from peer.follow.rules import Rules
from peer.settings import FollowOptions
from peer.storage import trash
from testkit.peers.sessions import Peers, Session, get, ignore, names, share
from testkit.waiting import until
from trimaran.errors import TrimaranError
from trimaran.reports import FollowReport, Progress, State


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follower, "GATHER_SECONDS", 0.05)
    monkeypatch.setattr(follower, "LOOK_SECONDS", 0.5)
    monkeypatch.setattr(follower, "CONFLICT_SECONDS", 0.5)
    monkeypatch.setattr(runner, "STUCK_SECONDS", 0.3)


async def follows(peers: Peers, folder: Path, **options: object) -> Session:
    """Open ben's peer, which follows the group."""
    ben = await peers.open("ben")
    await ben.follow("boats", folder, FollowOptions(**options))  # type: ignore[arg-type]
    assert ben.engine is not None
    ben.engine.follower.start()
    return ben


async def reported(session: Session, is_right: Callable[[FollowReport], bool]) -> None:
    """Wait for a report."""

    async def is_reported() -> bool:
        (report,) = await session.followed()
        return is_right(report)

    await until(is_reported, 15.0, "the report is right")


async def arrives(path: Path, text: str) -> None:
    async def has_arrived() -> bool:
        return path.exists() and path.read_text() == text

    await until(has_arrived, 15.0, f"{path.name} has arrived")


def in_trash(folder: Path) -> list[str]:
    return sorted(path.read_text() for path in folder.glob(".trimaran/trash/*"))


def held_back(name: str, why: str) -> Callable[[FollowReport], bool]:
    return lambda report: (name, why) in [(each.name, each.why) for each in report.held_back]


@pytest.fixture
def plan(tmp_path: Path) -> Path:
    """Ana's file."""
    path = tmp_path / "plan.odt"
    path.write_text("first")
    return path


async def test_a_new_version_takes_the_place_of_the_old_one_which_is_kept(
    peers: Peers, plan: Path, tmp_path: Path
) -> None:
    ana, crew = await peers.open("ana"), tmp_path / "crew"
    await share(ana, plan)
    ben = await follows(peers, crew)
    await arrives(crew / "plan.odt", "first")
    for text in ("second", "third"):
        plan.write_text(text)
        await share(ana, plan, replace=True)
        await arrives(crew / "plan.odt", text)
    assert in_trash(crew) == ["first", "second"]
    await reported(ben, lambda report: (report.here, report.coming, report.held_back) == (1, 0, []))


async def test_what_the_user_changed_or_deleted_stays_so(peers: Peers, plan: Path, tmp_path: Path) -> None:
    ana, crew = await peers.open("ana"), tmp_path / "crew"
    other = tmp_path / "other.odt"
    other.write_text("first")
    await share(ana, plan)
    await share(ana, other)
    ben = await follows(peers, crew)
    await arrives(crew / "plan.odt", "first")
    await arrives(crew / "other.odt", "first")
    await reported(ben, lambda report: report.here == 2)

    (crew / "plan.odt").write_text("mine!")
    (crew / "other.odt").unlink()
    for path in (plan, other):
        path.write_text("second")
        await share(ana, path, replace=True)
    await reported(ben, lambda report: [each.path for each in report.conflicts] == [str(crew / "plan.odt")])
    await reported(ben, held_back("other.odt", "you deleted it"))
    assert (crew / "plan.odt").read_text() == "mine!"
    assert (crew / "plan.conflict.odt").read_text() == "second"
    assert not (crew / "other.odt").exists()

    (crew / "plan.conflict.odt").replace(crew / "plan.odt")  # the user takes the group's
    await reported(ben, lambda report: (report.here, report.conflicts) == (1, []))


async def test_a_file_of_the_user_with_the_same_name_stays(peers: Peers, plan: Path, tmp_path: Path) -> None:
    ana, crew = await peers.open("ana"), tmp_path / "crew"
    await share(ana, plan)
    crew.mkdir()
    (crew / "plan.odt").write_text("mine!")
    ben = await follows(peers, crew)
    await reported(ben, held_back("plan.odt", "the folder has another file with this name"))
    assert (crew / "plan.odt").read_text() == "mine!"


async def test_files_wait_before_the_disk_is_full(
    peers: Peers, plan: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, crew = await peers.open("ana"), tmp_path / "crew"
    await share(ana, plan)
    with monkeypatch.context() as patched:
        patched.setattr(room.shutil, "disk_usage", lambda _: (1000, 948, 52))
        ben = await follows(peers, crew)
        await reported(ben, held_back("plan.odt", "the disk is almost full"))
        assert not (crew / "plan.odt").exists()
    await arrives(crew / "plan.odt", "first")


async def test_a_folder_whose_disk_is_away_gets_nothing(peers: Peers, plan: Path, tmp_path: Path) -> None:
    """An empty mount point must not be filled, and its files do not count as deleted."""
    ana, crew, disk = await peers.open("ana"), tmp_path / "crew", tmp_path / "disk"
    await share(ana, plan)
    ben = await follows(peers, crew)
    await arrives(crew / "plan.odt", "first")
    await reported(ben, lambda report: report.here == 1)
    crew.rename(disk)
    crew.mkdir()
    plan.write_text("second")
    await share(ana, plan, replace=True)
    await reported(ben, lambda report: "its disk is not connected" in report.reason)
    assert list(crew.iterdir()) == []
    crew.rmdir()
    disk.rename(crew)
    await arrives(crew / "plan.odt", "second")


async def test_a_version_that_the_user_shared_is_never_deleted(
    peers: Peers, plan: Path, tmp_path: Path
) -> None:
    ana, crew = await peers.open("ana"), tmp_path / "crew"
    ben = await follows(peers, crew)
    (crew / "plan.odt").write_text("ben's work")
    await share(ben, crew / "plan.odt")
    await get(ben, "plan.odt", crew)  # finds it there; it is still his own
    await share(ana, plan, replace=True)
    await arrives(crew / "plan.odt", "first")
    assert in_trash(crew) == ["ben's work"]
    bin_ = (await ben.start_engine()).trash
    assert bin_.expendable(bin_.rows()) == []


def write(folder: Path, *paths: str) -> Path:
    for path in paths:
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_text(path)
    return folder


async def test_only_what_differs_changes_and_added_files_stay(peers: Peers, tmp_path: Path) -> None:
    ana, crew = await peers.open("ana"), tmp_path / "crew"
    ben, trip = await follows(peers, crew), write(tmp_path / "trip", "photo", "film", "day/note")
    await share(ana, trip)
    await arrives(crew / "trip/day/note", "day/note")
    inodes = [(crew / "trip" / path).stat().st_ino for path in ("", "day", "film")]
    write(crew / "trip", "__pycache__/m.pyc")
    (trip / "photo").unlink()
    for text in "123":
        (trip / "day/note").write_text(text)
        await share(ana, trip, replace=True)
        await arrives(crew / "trip/day/note", text)
    assert [(crew / "trip" / path).stat().st_ino for path in ("", "day", "film")] == inodes
    assert names(crew / "trip") == {"film", "day", "__pycache__"}
    assert in_trash(crew) == ["1", "2", "day/note", "photo"]
    await reported(
        ben, lambda report: (report.here, report.old_versions, report.behind_since) == (1, 4, None)
    )


async def test_a_large_file_goes_on_through_new_versions(peers: Peers, tmp_path: Path) -> None:
    ana, crew, run = await peers.open("ana"), tmp_path / "crew", write(tmp_path / "run", "README")
    (run / "weights").write_bytes(weights := os.urandom(4 << 20))
    await share(ana, run)
    ben = await peers.open("ben")
    await ben.limits(down_bytes_per_second=600_000)
    await ben.follow("boats", crew, FollowOptions())
    (await ben.start_engine()).follower.start()
    sent: dict[str, int] = {}

    async def has_got(size_bytes: int) -> bool:
        sent.update({each.manifest_id: each.uploaded_bytes for each in (await ana.start_engine()).swarms})
        return any(row.done_bytes >= size_bytes and row.version == number for row in await ben.ps())

    for number in (1, 2, 3):
        await until(lambda: has_got(number << 19))  # noqa: B023
        (run / "README").write_text("more " * number)
        await share(ana, run, replace=True)
    assert len(list(crew.glob("*.part"))) == 1
    await ben.limits(down_bytes_per_second=0)
    await arrives(crew / "run/README", "more " * 3)
    await until(lambda: (crew / "run/weights").exists() and not list(crew.glob("*.part")))
    assert (crew / "run/weights").read_bytes() == weights


async def test_a_file_that_nobody_has_holds_back_no_other(peers: Peers, tmp_path: Path) -> None:
    ana, crew, run = (
        await peers.open("ana"),
        tmp_path / "crew",
        write(tmp_path / "run", "a", "log", "state", "z"),
    )
    await share(ana, run)
    (run / "state").write_text("STATE")
    with (run / "log").open("a") as log:
        log.write(" grows")
    ben = await follows(peers, crew)
    for name in ("a", "log", "z"):
        await arrives(crew / "run" / name, name)
    await reported(
        ben, lambda report: any("of state" in each.why and each.since for each in report.held_back)
    )
    await share(ana, run, replace=True)
    await arrives(crew / "run/state", "STATE")


async def test_patterns_reach_into_folders(peers: Peers, tmp_path: Path) -> None:
    ana, crew = await peers.open("ana"), tmp_path / "crew"
    await share(ana, write(tmp_path / "shoot", "a.jpg", "a.raw", "day/b.jpg", "day/draft.jpg", "raw/c.raw"))
    await share(ana, write(tmp_path / "texts", "a.txt"))
    ben = await follows(peers, crew, only=("*.jpg",), exclude=("draft*",))
    await reported(
        ben, lambda report: report.here == 1 and held_back("texts", "not among the files to take")(report)
    )
    assert {str(path.relative_to(crew)) for path in crew.glob("[!.]*/**/*")} == {
        "shoot/a.jpg",
        "shoot/day",
        "shoot/day/b.jpg",
    }
    await ben.follow("boats", crew, FollowOptions())
    await arrives(crew / "shoot/raw/c.raw", "raw/c.raw")
    await arrives(crew / "texts/a.txt", "a.txt")


async def test_old_versions_make_room_and_dropped_files_do_not(peers: Peers, tmp_path: Path) -> None:
    ana, crew, data = await peers.open("ana"), tmp_path / "crew", write(tmp_path / "data", "keep")
    ben, size = await follows(peers, crew, room_bytes=700_000), 200_000
    for text in "12345":
        (data / "table").write_text(text * size)
        await share(ana, data, replace=True)
        await arrives(crew / "data/table", text * size)
    await reported(ben, lambda report: report.here == 1)
    assert [text[0] for text in in_trash(crew)] == ["1", "4"]

    for name in "abc":  # each takes the place of the one before
        (data / "table").unlink(missing_ok=True)
        (data / chr(ord(name) - 1)).unlink(missing_ok=True)
        (data / name).write_text(name * size)
        await share(ana, data, replace=True)
        if name == "a":
            await reported(ben, lambda report: report.here == 1 and (crew / "data/a").exists())
    await reported(ben, lambda report: any("trimaran trash" in each.why for each in report.held_back))
    assert "5" * size in in_trash(crew)
    bin_ = (await ben.start_engine()).trash
    bin_.delete(bin_.rows())
    await arrives(crew / "data/c", "c" * size)


async def test_removed_files_count_towards_the_room(peers: Peers, tmp_path: Path) -> None:
    ana, crew = await peers.open("ana"), tmp_path / "crew"
    ben = await follows(peers, crew, room_bytes=300_000)
    for name in "ab":
        (tmp_path / name).write_text(name * 200_000)
    await share(ana, tmp_path / "a")
    await arrives(crew / "a", "a" * 200_000)
    await peers.trackers.call("DELETE", "/v1/groups/boats/files/a", session=peers.owner)
    await share(ana, tmp_path / "b")
    await reported(ben, held_back("b", "it does not fit into the room for this group"))
    (crew / "a").unlink()
    await arrives(crew / "b", "b" * 200_000)


@pytest.mark.parametrize(
    ("days_when_kept", "days_later", "left"), [(0, 31, ["first"]), (-31, 0, ["first"]), (0, 0, [])]
)
async def test_the_trash_expires_only_by_both_clocks(
    peers: Peers,
    plan: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    days_when_kept: int,
    days_later: int,
    left: list[str],
) -> None:
    ana, crew, days = await peers.open("ana"), tmp_path / "crew", days_when_kept
    for module in (trash, runner):
        monkeypatch.setattr(module, "time", Mock(wraps=time, time=lambda: time.time() + days * 86_400))
    ben = await follows(peers, crew)
    for text in ("first", "second"):
        plan.write_text(text)
        await share(ana, plan, replace=True)
        await arrives(crew / "plan.odt", text)
    await reported(ben, lambda report: (report.here, report.old_versions) == (1, 1))
    days = days_later if left else 31
    (await ben.start_engine()).trash.delete_expired(time.time() + (0 if left else 31 * 86_400))
    assert in_trash(crew) == left


async def test_names_that_programs_obey_arrive_only_on_purpose(peers: Peers, tmp_path: Path) -> None:
    ana, crew = await peers.open("ana"), tmp_path / "crew"
    shares = {
        ".GIT": ["config"],
        "HEAD": ["x"],
        "deep": ["a/.VSCode/tasks.json"],
        "bare": ["a/HEAD", "a/objects/x", "a/refs/x", "a/config"],
        "disguised": [".g\u200cit/config"],
        "code": [".gitignore", ".gitattributes", "main.py", "model.pth", "config.toml", "head"],
    }
    for number, (name, paths) in enumerate(shares.items()):
        source = write(tmp_path / str(number), *paths)
        await ana.share(source, "boats", name, replace=False, allow_secrets=("*",), on_progress=ignore)
    ben = await follows(peers, crew)
    await reported(ben, lambda report: sum("trimaran get" in each.why for each in report.held_back) == 5)
    await arrives(crew / "code/main.py", "main.py")
    await reported(ben, lambda report: report.here == 1)
    assert names(crew) == {".trimaran", "code"}
    await get(ben, "deep", crew)
    await reported(ben, lambda report: report.here == 2)


async def test_a_group_does_not_give_its_folder_a_name_that_programs_obey(
    peers: Peers, tmp_path: Path
) -> None:
    ana = await peers.open("ana")
    await peers.trackers.group(".git", peers.owner)
    with pytest.raises(TrimaranError, match="obey"):
        await ana.follow(".git", tmp_path / ".git", FollowOptions())
    assert not (tmp_path / ".git").exists()


async def test_nothing_arrives_in_a_home(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TRIMARAN_HOME", str(tmp_path / "not/yet"))
    ana, ben = await peers.open("ana"), await peers.open("ben")
    source = write(tmp_path / "source", "config.toml")
    (tmp_path / "link").symlink_to(tmp_path / "ben")
    for name, folder in (("ben", "."), ("ana", "."), ("x", "link"), ("x", "ben/clusters"), ("not", ".")):
        await share(ana, source, name)
        for only in ((), ("config.toml",)):
            with pytest.raises(TrimaranError, match="keys and settings"):
                await get(ben, name, tmp_path / folder, only=only)
    with pytest.raises(TrimaranError, match="keys and settings"):
        await ben.follow("boats", tmp_path / "ben", FollowOptions())
    # One file with the name of a key makes no home.
    await share(ana, source / "config.toml", "peer.key")
    for name in ("peer.key", "x", "x"):
        await get(ben, name, tmp_path / "downloads")


@pytest.mark.parametrize("is_listed", [False, True])
async def test_files_that_nobody_sends_keep_no_other_from_arriving(
    peers: Peers, plan: Path, tmp_path: Path, is_listed: bool
) -> None:
    ana, cho, crew = await peers.open("ana"), await peers.open("cho"), tmp_path / "crew"
    for name in "123456":
        await share(cho, write(tmp_path / "chos", name) / name)
    for each in (cho, ana):
        await share(each, plan)
    await ((await cho.start_engine()).server.stop() if is_listed else peers.close(cho))
    ben = await follows(peers, crew)
    await arrives(crew / "plan.odt", "first")
    await reported(ben, lambda report: len(report.held_back) == 6)
    await share(ana, tmp_path / "chos/6")
    await arrives(crew / "6", "6")


async def test_a_file_that_waits_is_asked_for_without_listing_the_group(
    peers: Peers, plan: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana = await peers.open("ana")
    await share(ana, plan)
    await peers.close(ana)
    client = (await (await follows(peers, tmp_path / "crew")).start_engine()).client
    listed, shown = Mock(wraps=client.list_files), Mock(wraps=client.show_file)
    monkeypatch.setattr(client, "list_files", listed)
    monkeypatch.setattr(client, "show_file", shown)
    await until(lambda: shown.call_count + listed.call_count >= 4)
    assert listed.call_count <= 1  # by the group watch, when it begins


async def test_a_download_whose_seeder_has_left_gives_up_its_slot(
    peers: Peers, plan: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner, "RUNNING_MAX", 1)
    ana, cho, ben = await peers.open("ana"), await peers.open("cho"), await peers.open("ben")
    (tmp_path / "film").write_bytes(os.urandom(8 << 20))
    await share(cho, tmp_path / "film")
    await share(ana, plan)
    stuck = asyncio.create_task(get(ben, "film", tmp_path / "got", down=100_000))
    await until(lambda: ben.engine and any(ben.engine.drivers))
    await peers.close(cho)
    async with asyncio.timeout(20):
        await get(ben, "plan.odt", tmp_path / "got")
    stuck.cancel()
    await asyncio.gather(stuck, return_exceptions=True)


async def test_a_download_on_a_slow_line_is_not_stalled(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For the `Activity`, a minute passes whenever a further part of the only piece has surely arrived."""
    ana, ben, now = await peers.open("ana"), await peers.open("ben"), 0.0
    (tmp_path / "film").write_bytes(os.urandom(250_000))
    await share(ana, tmp_path / "film")
    engine = await ben.start_engine()
    monkeypatch.setattr(activity, "time", SimpleNamespace(monotonic=lambda: now))
    watched, seen_bytes, stalled = activity.Activity(), 0, []

    def note(progress: Progress) -> None:
        nonlocal now, seen_bytes
        requests = [each for driver in engine.drivers for each in driver.scheduler.requests]
        if (arrived_bytes := sum(each.received_bytes for each in requests)) > seen_bytes:
            now, seen_bytes = now + 60, arrived_bytes
            watched.note(progress)
            stalled.append(watched.is_stalled)

    await get(ben, "film", tmp_path / "got", down=100_000, on_progress=note)
    assert set(stalled) == {False}


async def test_stalled_downloads_take_turns_when_their_seeder_returns(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(runner, "RUNNING_MAX", 1)
    monkeypatch.setattr(runner, "STALLED_SECONDS", 0.2)
    monkeypatch.setattr(activity, "STALLED_SECONDS", 0.2)
    cho, ben = await peers.open("cho"), await peers.open("ben")
    for name in "abc":
        (tmp_path / name).write_bytes(os.urandom(16 << 20))
        await share(cho, tmp_path / name)
    engine = await ben.start_engine()
    engine.download_limiter.set_rate(200_000, asyncio.get_running_loop().time())
    gets = asyncio.gather(*(get(ben, name, tmp_path / "got") for name in "abc"))

    async def states_are(*states: State) -> bool:
        return sorted(row.state for row in await ben.ps()) == sorted(states)

    await until(lambda: states_are(State.DOWNLOADING, State.QUEUED, State.QUEUED))
    await peers.close(cho)
    await until(lambda: states_are(State.WAITING, State.WAITING, State.WAITING))
    await (await peers.add("cho")).start_engine()
    await until(lambda: states_are(State.DOWNLOADING, State.QUEUED, State.QUEUED))
    await until(lambda: sum(bool(len(each.scheduler.requests)) for each in engine.drivers) == 1)
    engine.download_limiter.set_rate(0, asyncio.get_running_loop().time())
    await asyncio.wait_for(gets, 30)


async def test_a_new_group_of_the_same_name_is_not_followed(peers: Peers, plan: Path, tmp_path: Path) -> None:
    await peers.close(await follows(peers, tmp_path / "crew"))
    await peers.trackers.call("DELETE", "/v1/groups/boats", session=peers.owner)
    await peers.trackers.group("boats", await peers.trackers.user("mal"), {"ben": peers.owner})
    await share(await peers.add("mal"), plan)
    ben = await peers.add("ben")
    await ben.start_engine(resume=True)
    await reported(ben, lambda report: "another group" in report.reason)
    assert names(tmp_path / "crew") == {".trimaran"}


async def test_in_a_large_group_a_change_costs_only_its_own_file(
    peers: Peers, tmp_path: Path, plan: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(follower, "SMALL_GROUP_FILES_MAX", 0)
    monkeypatch.setattr(follower, "LOOK_SECONDS", 600)
    ana, folder = await peers.open("ana"), tmp_path / "followed"
    for number in range(6):
        (path := tmp_path / f"f{number}").write_text(str(number))
        await share(ana, path)
    await follows(peers, folder, exclude=("f?",))  # the end of their downloads would have them decided again
    await share(ana, plan)
    await arrives(folder / plan.name, "first")
    decided: set[str] = set()
    decide = Rules.plan

    def counted(rules: Rules, files: Any) -> Any:
        files = list(files)
        decided.update(file.name for file in files)
        return decide(rules, files)

    monkeypatch.setattr(Rules, "plan", counted)
    plan.write_text("second")
    await share(ana, plan, replace=True)
    await arrives(folder / plan.name, "second")
    assert decided == {plan.name}
