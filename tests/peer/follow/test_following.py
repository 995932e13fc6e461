"""A followed group: files arrive by themselves, and nothing that a person made is lost."""

from __future__ import annotations

import asyncio
import os
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from peer.download import activity, runner
from peer.follow import follower, old_versions
from peer.settings import FollowOptions
from testkit.peers.sessions import Peers, Session, get, ignore, names, share
from testkit.waiting import until
from trimaran.errors import TrimaranError
from trimaran.reports import FollowReport, Progress, State


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follower, "GATHER_SECONDS", 0.05)
    monkeypatch.setattr(follower, "LOOK_SECONDS", 0.5)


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
    kept = (crew / ".trimaran" / "versions" / "plan.odt").iterdir()
    assert {path.read_text() for path in kept} == {"first", "second"}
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
    await reported(ben, held_back("plan.odt", "you changed it"))
    await reported(ben, held_back("other.odt", "you deleted it"))
    assert (crew / "plan.odt").read_text() == "mine!"
    assert not (crew / "other.odt").exists()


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
        patched.setattr(follower.shutil, "disk_usage", lambda _: SimpleNamespace(total=1000, free=52))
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
    ben = await follows(peers, crew, keep_versions=0)
    (crew / "plan.odt").write_text("ben's work")
    await share(ben, crew / "plan.odt")
    await get(ben, "plan.odt", crew)  # finds it there; it is still his own
    await share(ana, plan, replace=True)
    await reported(ben, held_back("plan.odt", "you changed it"))
    report = await get(ben, "plan.odt", crew, replace=True)
    assert (crew / "plan.odt").read_text() == "first"
    assert Path(report.kept_path or "").read_text() == "ben's work"


def write(folder: Path, *paths: str) -> Path:
    for path in paths:
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (folder / path).write_text(path)
    return folder


async def test_old_versions_stay_for_their_time_and_share_unchanged_files(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, crew = await peers.open("ana"), tmp_path / "crew"
    ben = await follows(peers, crew, keep_versions=0)
    trip = write(tmp_path / "trip", "photo", "film")
    for text in "1234":
        (trip / "note").write_text(text)
        await share(ana, trip, replace=True)
        await arrives(crew / "trip/note", text)
        (trip / "photo").unlink(missing_ok=True)
    assert [path.read_text() for path in crew.rglob("photo")] == ["photo"]
    await reported(ben, lambda report: (report.old_versions, report.old_versions_bytes) == (3, 5 + 4 + 3))
    assert len({path.stat().st_ino for path in crew.rglob("film")}) == 2  # the present one, and all old ones
    monkeypatch.setattr(old_versions, "KEPT_SECONDS", 0)
    await until(lambda: not names(crew / ".trimaran/versions"))


async def test_a_get_into_a_followed_folder_keeps_the_old_version(
    peers: Peers, plan: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, crew = await peers.open("ana"), tmp_path / "crew"
    ben = await follows(peers, crew, exclude=("*",), keep_versions=0)
    for text in ("first", "second"):
        plan.write_text(text)
        await share(ana, plan, replace=True)
        await get(ben, "plan.odt", crew, replace=True)
    assert [path.read_text() for path in crew.glob(".trimaran/versions/plan.odt/*")] == ["first"]
    await reported(ben, lambda report: (report.old_versions, report.old_versions_bytes) == (1, 5))

    versions = write(crew / ".trimaran/versions/plan.odt", "notes", "2020-01-01T00-00-00")  # edited since
    await reported(ben, lambda report: report.old_versions == 2)
    monkeypatch.setattr(old_versions, "KEPT_SECONDS", 0)
    await reported(ben, lambda report: report.old_versions == 1)
    await two_looks(monkeypatch)
    assert names(versions) == {"notes", "2020-01-01T00-00-00"}


async def two_looks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Wait until the follower has looked for expired versions twice, from beginning to end."""
    looks = Mock(wraps=old_versions.delete_expired)
    monkeypatch.setattr(old_versions, "delete_expired", looks)
    await until(lambda: looks.call_count > 2)


@pytest.mark.parametrize(("days_when_kept", "days_later"), [(0, 31), (-31, 0)])
async def test_a_wrong_clock_deletes_no_old_version(
    peers: Peers,
    plan: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    days_when_kept: int,
    days_later: int,
) -> None:
    ana, crew, days = await peers.open("ana"), tmp_path / "crew", days_when_kept
    monkeypatch.setattr(old_versions, "time", Mock(wraps=time, time=lambda: time.time() + days * 86_400))
    ben = await follows(peers, crew, keep_versions=0)
    for text in ("first", "second"):
        plan.write_text(text)
        await share(ana, plan, replace=True)
        await arrives(crew / "plan.odt", text)
    await reported(ben, lambda report: report.old_versions == 1)
    await two_looks(monkeypatch)
    days = days_later
    await two_looks(monkeypatch)
    assert [path.read_text() for path in crew.glob(".trimaran/versions/plan.odt/*")] == ["first"]


async def test_names_that_programs_obey_arrive_only_on_purpose(peers: Peers, tmp_path: Path) -> None:
    ana, crew = await peers.open("ana"), tmp_path / "crew"
    shares = {
        ".GIT": ["config"],
        "HEAD": ["x"],
        "deep": ["a/.VSCode/tasks.json"],
        "bare": ["a/HEAD", "a/objects/x", "a/refs/x", "a/config"],
        "marked": [".trimaran/versions/x"],
        "disguised": [".g\u200cit/config"],
        "code": [".gitignore", ".gitattributes", "main.py", "model.pth", "config.toml", "head"],
    }
    for number, (name, paths) in enumerate(shares.items()):
        source = write(tmp_path / str(number), *paths)
        await ana.share(
            source, "boats", name, replace=False, algorithm=None, takes_secrets=True, on_progress=ignore
        )
    ben = await follows(peers, crew)
    await reported(ben, lambda report: sum("trimaran get" in each.why for each in report.held_back) == 6)
    await arrives(crew / "code/main.py", "main.py")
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
    await until(lambda: ben.engine and any(ben.engine.downloads.drivers()))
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
        requests = [each for driver in engine.downloads.drivers() for each in driver.scheduler.requests]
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
        (tmp_path / name).write_bytes(os.urandom(2 << 20))
        await share(cho, tmp_path / name)
    engine = await ben.start_engine()
    engine.download_limiter.set_rate(50_000, asyncio.get_running_loop().time())
    gets = asyncio.gather(*(get(ben, name, tmp_path / "got") for name in "abc"))

    async def states_are(*states: State) -> bool:
        return sorted(row.state for row in await ben.ps()) == sorted(states)

    await until(lambda: states_are(State.DOWNLOADING, State.QUEUED, State.QUEUED))
    await peers.close(cho)
    await until(lambda: states_are(State.WAITING, State.WAITING, State.WAITING))
    await (await peers.add("cho")).start_engine()
    await until(lambda: states_are(State.DOWNLOADING, State.QUEUED, State.QUEUED))
    await until(lambda: sum(bool(len(each.scheduler.requests)) for each in engine.downloads.drivers()) == 1)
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
