"""A mirror: the group's version wins, and what was changed here is in the trash."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from peer.download import room
from peer.follow import follower, mirror
from peer.paths import staging_name
from peer.settings import FollowOptions
from peer.storage import plan
from peer.verbs.rollout import rollout
from testkit.peers.sessions import Peers, Session, host_of, share
from testkit.waiting import until
from trimaran.errors import TrimaranError

MODEL = {"config": "one", "weights/a": "aaa", "weights/b": "bbb"}


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follower, "GATHER_SECONDS", 0.02)
    monkeypatch.setattr(follower, "LOOK_SECONDS", 0.1)


def write(folder: Path, files: dict[str, str]) -> Path:
    """Each file appears whole, so that no look finds half of it."""
    for path, text in files.items():
        (folder / path).parent.mkdir(parents=True, exist_ok=True)
        (spare := folder / staging_name("0" * 24)).write_text(text)
        spare.replace(folder / path)
    return folder


def read(folder: Path) -> dict[str, str]:
    found = {}
    for parent, folders, files in os.walk(folder):
        for path in (Path(parent, name) for name in folders + files):
            if path.is_symlink() or not path.is_dir():
                found[str(path.relative_to(folder))] = "link" if path.is_symlink() else path.read_text()
    return found


async def becomes(folder: Path, files: dict[str, str]) -> None:
    async def is_so() -> bool:
        try:
            return read(folder) == files
        except OSError:  # the update has just moved it
            return False

    await until(is_so, 30.0, f"{folder.name} has {files}")


async def has_conflicts(session: Session, *paths: Path) -> None:
    async def is_so() -> bool:
        (report,) = await session.followed()
        return report.here >= 1 and {each.path for each in report.conflicts} == set(map(str, paths))

    await until(is_so, 30.0, "the conflicts are reported")


async def mirrors(peers: Peers, folder: Path, *exclude: str) -> Session:
    ben = await peers.open("ben")
    await ben.follow("boats", folder, FollowOptions(mirror=True, exclude=exclude))
    assert ben.engine is not None
    ben.engine.follower.start()
    return ben


async def test_local_changes_are_put_right_and_none_is_lost(peers: Peers, tmp_path: Path) -> None:
    ana, crew = await peers.open("ana"), tmp_path / "crew"
    await share(ana, write(tmp_path / "model", MODEL))
    model = write(crew / "model", {"config": "foreign"})
    ben = await mirrors(peers, crew, "*.log")
    await becomes(model, MODEL)

    write(crew, {"notes": "beside the shares"})
    outside = write(tmp_path / "outside", {"a": "private"})
    write(model, {"config": "edited", "deep/er/new": "added", "logs/run.log": "excluded"})
    (model / "weights/a").unlink()
    (model / "door").symlink_to(outside)
    await becomes(model, MODEL | {"logs/run.log": "excluded"})
    await has_conflicts(ben)
    assert ben.engine is not None
    rows = ben.engine.trash.rows(crew)
    assert sorted(row.path for row in rows) == [*["model/config"] * 2, "model/deep/er/new", "model/door"]
    assert sorted(read(crew / ".trimaran/trash").values()) == ["added", "edited", "foreign", "link"]

    await ben.unfollow("boats")  # so that no look comes between the two steps
    shutil.rmtree(model / "weights")
    (model / "weights").symlink_to(outside)
    with pytest.raises(TrimaranError, match="notes"):  # it was no mirror meanwhile
        await ben.follow("boats", crew, FollowOptions(mirror=True))
    (crew / "notes").unlink()
    await ben.follow("boats", crew, FollowOptions(mirror=True))
    write(crew, {"notes": "beside the shares"})
    await becomes(model, MODEL)
    await has_conflicts(ben)
    model.rename(tmp_path / "taken away")
    await becomes(model, MODEL)
    assert (read(outside), (crew / "notes").read_text()) == ({"a": "private"}, "beside the shares")

    await ben.follow("boats", crew, FollowOptions(mirror=True))  # it goes on
    await ben.follow("boats", crew, FollowOptions())
    with pytest.raises(TrimaranError, match="notes"):
        await ben.follow("boats", crew, FollowOptions(mirror=True))


async def test_a_folder_with_other_things_does_not_become_a_mirror(peers: Peers, tmp_path: Path) -> None:
    await share(await peers.open("ana"), write(tmp_path / "model", MODEL))
    mine = write(tmp_path / "mine", {"model/thesis": "years", "letters": "dear"})
    with pytest.raises(TrimaranError, match="letters"):
        await mirrors(peers, mine)
    assert read(mine) == {"model/thesis": "years", "letters": "dear"}


async def test_a_path_that_keeps_changing_does_not_fill_the_trash(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(plan, "CHANGES_MAX", 1)
    ana, model = await peers.open("ana"), tmp_path / "crew/model"
    await share(ana, source := write(tmp_path / "model", MODEL))
    ben = await mirrors(peers, model.parent)
    await becomes(model, MODEL)
    write(model, {"config": "first", "pid": "1"})
    await becomes(model, MODEL)
    write(model, busy := {"config": "second", "pid": "2"})
    await has_conflicts(ben, model / "config", model / "pid")
    (model / "weights/a").unlink()
    await becomes(model, MODEL | busy)  # the other paths are still put right

    await share(ana, write(source, {"config": "two"}), replace=True)
    await becomes(model, MODEL | {"config": "two"})
    await has_conflicts(ben)


async def test_what_this_peer_shares_in_a_mirror_stays(peers: Peers, tmp_path: Path) -> None:
    ana, model = await peers.open("ana"), tmp_path / "crew/model"
    await share(ana, source := write(tmp_path / "model", MODEL))
    ben = await mirrors(peers, model.parent, "results")
    await becomes(model, MODEL)
    await share(ben, write(model / "results", {"score": "9"}))
    await ben.follow("boats", model.parent, FollowOptions(mirror=True))
    await has_conflicts(ben, model)
    assert (await ben.followed())[0].conflicts[0].why == mirror.NOT_MIRRORED
    await share(ana, write(source, {"config": "two"}), replace=True)
    await becomes(model, MODEL | {"config": "two", "results/score": "9"})


async def test_a_change_is_no_failure_of_the_rollout_unless_it_cannot_be_put_right(
    peers: Peers, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(follower, "LOOK_SECONDS", 3600.0)
    ana, model = await peers.open("ana"), tmp_path / "crew/model"

    async def stands(standing: str) -> None:
        async def is_so() -> bool:
            report = await rollout(host_of(ana), "boats/model", "", False, None, lambda _: None)
            return [each.standing for each in report.followers] == [standing]

        await until(is_so, 30.0, standing)

    await share(ana, write(tmp_path / "model", MODEL))
    ben = await mirrors(peers, model.parent)
    await stands("done")
    write(model, {"config": "edited"})
    await ben.verify("boats", "model")
    await ben.followed()  # makes a plan, but looks for no changes
    await stands("fetching")

    monkeypatch.setattr(room, "free_disk_bytes", lambda *_, **__: 0)
    await ben.follow("boats", model.parent, FollowOptions(mirror=True))
    await stands("failed")
    assert read(model) == MODEL | {"config": "edited"}
