"""A followed group: files arrive by themselves, and nothing that a person made is lost."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

from peer.api import FollowOptions, FollowReport
from peer.follow import follower
from peer.session.local import LocalSession
from testkit.peers.sessions import Peers, get, share
from testkit.waiting import until


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follower, "GATHER_SECONDS", 0.05)
    monkeypatch.setattr(follower, "LOOK_SECONDS", 0.5)


async def follows(peers: Peers, folder: Path, **options: object) -> LocalSession:
    """Open ben's peer, which follows the group."""
    ben = await peers.open("ben")
    await ben.follow("boats", folder, FollowOptions(**options))  # type: ignore[arg-type]
    assert ben.engine is not None
    ben.engine.follower.start()
    return ben


async def reported(session: LocalSession, is_right: Callable[[FollowReport], bool]) -> None:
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
    for text, old in (("second", "first"), ("third", "second")):
        plan.write_text(text)
        await share(ana, plan, replace=True)
        await arrives(crew / "plan.odt", text)

        async def only_the_last_is_kept(old: str = old) -> bool:
            kept = list((crew / ".trimaran" / "versions" / "plan.odt").iterdir())
            return [path.read_text() for path in kept] == [old]

        await until(only_the_last_is_kept, 10.0, "one old version is kept")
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
