"""Receive-only sync downloads shares automatically, and never loses the user's changes."""

from __future__ import annotations

import asyncio
import os
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest

from cluster.client.client import TrackerClient
from peer.download import activity
from peer.storage import trash
from peer.sync import reconciler
from peer.sync.planning import planner
from peer.sync.planning.situation import Situation
from peer.sync.receive import place
from testkit.files import arrives, disk_space, names, random_file, read, write
from testkit.network.ports import free_ports
from testkit.peers.devices import Device, Devices, fails, fast
from testkit.waiting import until
from trimaran.reports import Progress, State

RESCANNING = fast(rescan_seconds=0.5)


@pytest.fixture
def plan(tmp_path: Path) -> Path:
    """Ana's file."""
    return write(tmp_path, {"plan.odt": "first"}) / "plan.odt"


@pytest.fixture
def crew(tmp_path: Path) -> Path:
    """The directory into which Ben syncs the group."""
    return tmp_path / "crew"


async def in_trash(device: Device) -> list[str]:
    return sorted(Path(trashed.stored_at).read_text() for trashed in await device.trash.list())


def write_paths(directory: Path, *paths: str) -> Path:
    """Write files that contain their own paths."""
    return write(directory, {path: path for path in paths})


async def test_a_new_version_replaces_the_old_one_which_goes_to_the_trash(
    devices: Devices, plan: Path, crew: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(plan)
    await ben.sync.add("boats", crew, mode="receive-only")
    await arrives(crew / "plan.odt", "first")
    for text in ("second", "third"):
        plan.write_text(text)
        await ana.share(plan, replace=True)
        await arrives(crew / "plan.odt", text)
    await ben.until_sync(lambda report: (report.present, report.pending, report.skipped) == (1, 0, []))
    assert await in_trash(ben) == ["first", "second"]


async def test_local_edits_and_deletions_are_preserved(
    devices: Devices, plan: Path, crew: Path, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    other = write(tmp_path, {"other.odt": "first"}) / "other.odt"
    await ana.share(plan)
    await ana.share(other)
    await ben.sync.add("boats", crew, mode="receive-only")
    await arrives(crew / "plan.odt", "first")
    await arrives(crew / "other.odt", "first")
    await ben.until_sync(lambda report: report.present == 2)

    write(crew, {"plan.odt": "mine!", "other.odt": None})
    for path in (plan, other):
        path.write_text("second")
        await ana.share(path, replace=True)
    (conflict,) = (await ben.until_sync(lambda report: report.conflicts)).conflicts
    await ben.until_skipped("other.odt", "deleted-locally")
    await arrives(crew / "plan.odt", "second")
    assert [Path(conflict.path)] == list(crew.glob("plan.conflict-*.odt"))
    assert Path(conflict.path).read_text() == "mine!"
    assert not (crew / "other.odt").exists()

    Path(conflict.path).unlink()  # Ben accepts the group's version.
    await ben.until_sync(lambda report: (report.present, report.conflicts) == (1, []))


async def test_an_unrelated_file_with_the_same_name_is_preserved(
    devices: Devices, plan: Path, crew: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(plan)
    await ben.sync.add("boats", write(crew, {"plan.odt": "mine!"}), mode="receive-only")
    await ben.until_skipped("plan.odt", "target-exists")
    assert (crew / "plan.odt").read_text() == "mine!"


async def test_shares_wait_before_the_disk_is_full(devices: Devices, plan: Path, crew: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben", timings=RESCANNING)
    await ana.share(plan)
    with disk_space(total_bytes=1000, free_bytes=52):
        await ben.sync.add("boats", crew, mode="receive-only")
        await ben.until_skipped("plan.odt", "no-space")
        assert not (crew / "plan.odt").exists()
    await arrives(crew / "plan.odt", "first")


async def test_an_unmounted_directory_gets_nothing(
    devices: Devices, plan: Path, crew: Path, tmp_path: Path
) -> None:
    """An empty mount point must not be filled, and its files do not count as deleted."""
    ana, ben = await devices.add("ana"), await devices.add("ben", timings=RESCANNING)
    await ana.share(plan)
    await ben.sync.add("boats", crew, mode="receive-only")
    await arrives(crew / "plan.odt", "first")
    await ben.until_sync(lambda report: report.present == 1)
    disk = crew.rename(tmp_path / "disk")
    crew.mkdir()
    plan.write_text("second")
    await ana.share(plan, replace=True)
    await ben.until_sync(lambda report: report.reason_code == "directory-missing")
    assert names(crew) == set()
    crew.rmdir()
    disk.rename(crew)
    await arrives(crew / "plan.odt", "second")


async def test_a_version_that_the_user_published_is_never_evicted(
    devices: Devices, plan: Path, crew: Path, tmp_path: Path
) -> None:
    ana, ben, size = await devices.add("ana"), await devices.add("ben", history_bytes=1), 200_000
    await ben.sync.add("boats", crew, mode="receive-only", quota_bytes=500_000)
    await ben.share(write(crew, {"plan.odt": "b" * size}) / "plan.odt")
    await ben.get("boats/plan.odt", crew)  # This finds it there, and it is still his own.
    plan.write_text("a" * size)
    await ana.share(plan, force=True)
    await arrives(crew / "plan.odt", "a" * size)
    await ana.share(random_file(tmp_path / "more", size))  # It would fit without the trash.
    await ben.until_skipped("more", "over-quota")
    assert await in_trash(ben) == ["b" * size]


async def test_only_changed_files_are_written_and_added_files_stay(
    devices: Devices, crew: Path, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ben.sync.add("boats", crew, mode="receive-only")
    await ana.share(trip := write_paths(tmp_path / "trip", "photo", "film", "day/note"))
    await arrives(crew / "trip/day/note", "day/note")
    inodes = [(crew / "trip" / path).stat().st_ino for path in ("", "day", "film")]
    write_paths(crew / "trip", "__pycache__/m.pyc")
    (trip / "photo").unlink()
    for text in "123":
        await ana.share(write(trip, {"day/note": text}), replace=True)
        await arrives(crew / "trip/day/note", text)
    assert [(crew / "trip" / path).stat().st_ino for path in ("", "day", "film")] == inodes
    assert names(crew / "trip") == {"film", "day", "__pycache__"}
    await ben.until_sync(lambda report: (report.present, report.skipped) == (1, []))
    assert await in_trash(ben) == ["1", "2", "day/note", "photo"]


async def test_a_large_download_continues_across_new_versions(
    devices: Devices, crew: Path, tmp_path: Path
) -> None:
    ana, ben, weights = await devices.add("ana"), await devices.add("ben"), os.urandom(4 << 20)
    await ana.share(run := write(tmp_path / "run", README="README", weights=weights))
    await ben.limit(download=600_000)
    await ben.sync.add("boats", crew, mode="receive-only")

    async def has_progressed(version: int) -> None:
        await ben.until_transfers(
            lambda rows: any(row.done_bytes >= version << 19 and row.version == version for row in rows)
        )

    for version in (1, 2, 3):
        await has_progressed(version)
        await ana.share(write(run, README="more " * version), replace=True)
    assert len(list(crew.glob(".trimaran/*.part"))) == 1
    await ben.limit(download=0)
    await arrives(crew / "run/README", "more " * 3)
    await until(lambda: (crew / "run/weights").exists() and not list(crew.glob(".trimaran/*.part")))
    assert (crew / "run/weights").read_bytes() == weights


@pytest.mark.usefixtures("large_shares")
async def test_an_unavailable_file_does_not_block_the_rest_of_its_share(
    devices: Devices, crew: Path, tmp_path: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(run := write_paths(tmp_path / "run", "a", "log", "state", "z"))
    (run / "state").write_text("STATE")
    with (run / "log").open("a") as log:
        log.write(" grows")
    await ben.sync.add("boats", crew, mode="receive-only")
    for name in ("a", "log", "z"):
        await arrives(crew / "run" / name, name)
    (held,) = (await ben.until_skipped("run", "content-gone")).skipped
    assert "state" in held.reason
    await ana.share(run, replace=True)
    await arrives(crew / "run/state", "STATE")


async def test_patterns_apply_inside_directories(devices: Devices, crew: Path, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(
        write_paths(tmp_path / "shoot", "a.jpg", "a.raw", "day/b.jpg", "day/draft.jpg", "raw/c.raw")
    )
    await ana.share(write_paths(tmp_path / "texts", "a.txt"))
    await ben.sync.add("boats", crew, mode="receive-only", include=["*.jpg"], exclude=["draft*"])
    await ben.until_skipped("texts", "not-included")
    await ben.until_sync(lambda report: report.present == 1)
    found = {str(path.relative_to(crew)) for path in crew.glob("[!.]*/**/*")}
    assert found == {"shoot/a.jpg", "shoot/day", "shoot/day/b.jpg"}
    await ben.sync.add("boats", crew, reset=["include", "exclude"])
    await arrives(crew / "shoot/raw/c.raw", "raw/c.raw")
    await arrives(crew / "texts/a.txt", "a.txt")


@pytest.mark.parametrize("history_bytes", [1, None])
@pytest.mark.ci_cases("1")
async def test_replaced_and_deleted_files_make_way_under_a_quota(
    devices: Devices, crew: Path, tmp_path: Path, history_bytes: int | None
) -> None:
    ana, ben = (
        await devices.add("ana"),
        await devices.add("ben", timings=RESCANNING, history_bytes=history_bytes),
    )
    data, size = write_paths(tmp_path / "data", "keep"), 200_000
    await ben.sync.add("boats", crew, mode="receive-only", quota_bytes=700_000)
    for text in "12345":
        await ana.share(write(data, table=text * size), replace=True)
        await arrives(crew / "data/table", text * size)
    for old, new in (("table", "a"), ("a", "b"), ("b", "c")):
        await ana.share(write(data, {old: None, new: new * size}), replace=True)
        await arrives(crew / "data" / new, new * size)
    assert sum(path.stat().st_size for path in crew.glob(".trimaran/trash/*")) <= 2 * size
    if history_bytes is None:
        await ben.get("boats/data@2", tmp_path / "old")
        assert (tmp_path / "old/data/table").read_text() == "2" * size


async def test_removed_shares_count_toward_the_quota(devices: Devices, crew: Path, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben", timings=RESCANNING)
    await ben.sync.add("boats", crew, mode="receive-only", quota_bytes=300_000)
    write(tmp_path, a="a" * 200_000, b="b" * 200_000)
    await ana.share(tmp_path / "a")
    await arrives(crew / "a", "a" * 200_000)
    await ana.rm("boats/a")
    await ana.share(tmp_path / "b")
    await ben.until_skipped("b", "over-quota")
    (crew / "a").unlink()
    await arrives(crew / "b", "b" * 200_000)


@pytest.mark.parametrize(
    ("days_when_trashed", "days_later", "left"), [(0, 31, ["first"]), (-31, 0, ["first"]), (0, 0, [])]
)
async def test_the_trash_expires_only_by_both_clocks(
    devices: Devices,
    plan: Path,
    crew: Path,
    monkeypatch: pytest.MonkeyPatch,
    days_when_trashed: int,
    days_later: int,
    left: list[str],
) -> None:
    ana, ben, days = await devices.add("ana"), await devices.add("ben"), days_when_trashed
    for module in (trash, place):
        monkeypatch.setattr(module, "time", mock.Mock(wraps=time, time=lambda: time.time() + days * 86_400))
    await ben.sync.add("boats", crew, mode="receive-only")
    for text in ("first", "second"):
        plan.write_text(text)
        await ana.share(plan, replace=True)
        await arrives(crew / "plan.odt", text)
    await ben.until_sync(lambda report: report.present == 1)
    assert len(await ben.trash.list()) == 1
    days = days_later if left else 31
    ben.internals.engine.trash.delete_expired(time.time() + (0 if left else 31 * 86_400))
    assert [path.read_text() for path in crew.glob(".trimaran/trash/*")] == left


async def test_unsafe_paths_arrive_only_on_request(devices: Devices, crew: Path, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    shares = {
        ".GIT": ["config"],
        "HEAD": ["x"],
        "deep": ["a/.VSCode/tasks.json"],
        "bare": ["a/HEAD", "a/objects/x", "a/refs/x", "a/config"],
        "disguised": [".g\u200cit/config"],
        "code": [".gitignore", ".gitattributes", "main.py", "model.pth", "config.toml", "head"],
    }
    for number, (name, paths) in enumerate(shares.items()):
        await ana.share(write_paths(tmp_path / str(number), *paths), name=name, allow_secrets=["*"])
    await ben.sync.add("boats", crew, mode="receive-only")
    report = await ben.until_sync(
        lambda report: (
            [skipped.code for skipped in report.skipped] + [path.code for path in report.ignored]
            == ["unsafe-path"] * 5
        )
    )
    assert all("with --allow-unsafe " in skipped.reason for skipped in report.skipped)
    await arrives(crew / "code/main.py", "main.py")
    await ben.until_sync(lambda report: report.pending == 0)
    arrived = set(read(crew))
    assert arrived == {f"code/{path}" for path in shares["code"]}
    await ben.get("boats/deep", crew)
    await ben.until_sync(lambda report: len(report.ignored) == 2)
    await ben.sync.add("boats", crew, mode="receive-only", allow_unsafe=["HEAD"])
    await arrives(crew / "HEAD/x", "x")


async def test_a_group_cannot_give_its_directory_an_unsafe_name(devices: Devices, tmp_path: Path) -> None:
    ana = await devices.add("ana")
    await devices.trackers.group(".git", devices.owner_login)
    await fails("unsafe-path", ana.sync.add(".git", tmp_path / ".git", mode="receive-only"))
    assert not (tmp_path / ".git").exists()


async def test_nothing_arrives_in_a_home(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TRIMARAN_HOME", str(tmp_path / "not/yet"))
    ana, ben = await devices.add("ana"), await devices.add("ben")
    source = write_paths(tmp_path / "source", "config.toml")
    (tmp_path / "link").symlink_to(ben.home)
    for name, folder in (("ben", "."), ("ana", "."), ("x", "link"), ("x", "ben/clusters"), ("not", ".")):
        await ana.share(source, name=name)
        for include in ([], ["config.toml"]):
            await fails("in-home", ben.get(f"boats/{name}", tmp_path / folder, include=include))
    await fails("in-home", ben.sync.add("boats", ben.home, mode="receive-only"))
    # One file with the name of a key does not make a directory a home.
    await ana.share(source / "config.toml", name="peer.key")
    for name in ("peer.key", "x", "x"):
        await ben.get(f"boats/{name}", tmp_path / "downloads")


@pytest.mark.parametrize("seeder", ["stopped", "unreachable"])
@pytest.mark.ci_cases("unreachable")
async def test_unavailable_shares_do_not_block_others(
    devices: Devices, plan: Path, crew: Path, tmp_path: Path, seeder: str
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    cho = await devices.add("cho", advertise=(f"https://127.0.0.1:{free_ports(1)[0]}",))
    for name in "123456":
        await cho.share(write_paths(tmp_path / "chos", name) / name)
    for device in (ana, cho):
        await device.share(plan)
    if seeder == "stopped":
        await cho.stop()
    await ben.sync.add("boats", crew, mode="receive-only")
    await arrives(crew / "plan.odt", "first")
    await ben.until_sync(lambda report: len(report.skipped) == 6)
    await ana.share(tmp_path / "chos/6")
    await arrives(crew / "6", "6")


async def test_a_waiting_share_is_polled_without_listing_the_group(
    devices: Devices, plan: Path, crew: Path
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben", timings=RESCANNING)
    await ana.share(plan)
    await ana.stop()
    await ben.sync.add("boats", crew, mode="receive-only")

    def spy(route: str) -> Any:
        return mock.patch.object(
            TrackerClient, route, autospec=True, side_effect=getattr(TrackerClient, route)
        )

    with spy("list_files") as listed, spy("show_swarm") as shown:
        await until(lambda: shown.call_count + listed.call_count >= 4)
    assert listed.call_count <= 1  # The watch lists the group when it begins.


async def test_a_download_whose_seeder_has_left_frees_its_slot(
    devices: Devices, plan: Path, tmp_path: Path
) -> None:
    ana, cho = await devices.add("ana"), await devices.add("cho")
    ben = await devices.add("ben", downloads_max=1)
    await cho.share(random_file(tmp_path / "film", 8 << 20))
    await ana.share(plan)
    stuck = asyncio.create_task(ben.get("boats/film", tmp_path / "got", down_bytes_per_second=100_000))
    await ben.until_transfers(lambda rows: rows and rows[0].state is State.DOWNLOADING)
    await cho.stop()
    async with asyncio.timeout(20):
        await ben.get("boats/plan.odt", tmp_path / "got")
    stuck.cancel()
    await asyncio.gather(stuck, return_exceptions=True)


async def test_a_download_on_a_slow_link_is_not_stalled(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For the `Activity`, a minute passes whenever another part of the only piece has arrived."""
    ana, ben, now = await devices.add("ana"), await devices.add("ben"), 0.0
    await ana.share(random_file(tmp_path / "film", 250_000))
    monkeypatch.setattr(activity, "time", SimpleNamespace(monotonic=lambda: now))
    watched, seen_bytes, stalled = activity.Activity(stall_seconds=2.0), 0, []

    def note(progress: Progress) -> None:
        nonlocal now, seen_bytes
        if progress.arriving_bytes > seen_bytes:
            now, seen_bytes = now + 60, progress.arriving_bytes
            watched.record_progress(progress)
            stalled.append(watched.is_stalled)

    await ben.get("boats/film", tmp_path / "got", down_bytes_per_second=100_000, on_progress=note)
    assert set(stalled) == {False}


async def test_stalled_downloads_take_turns_when_their_seeder_returns(
    devices: Devices, tmp_path: Path
) -> None:
    cho = await devices.add("cho")
    ben = await devices.add("ben", downloads_max=1, timings=fast(stall_seconds=0.2))
    for name in "abc":
        await cho.share(random_file(tmp_path / name, 16 << 20))
    await ben.limit(download=200_000)
    gets = asyncio.gather(*(ben.get(f"boats/{name}", tmp_path / "got") for name in "abc"))

    async def until_states(*states: State) -> None:
        await ben.until_transfers(lambda rows: sorted(row.state for row in rows) == sorted(states))

    await until_states(State.DOWNLOADING, State.QUEUED, State.QUEUED)
    await cho.stop()
    await until_states(State.WAITING, State.WAITING, State.WAITING)
    await cho.start()
    await until_states(State.DOWNLOADING, State.QUEUED, State.QUEUED)
    await ben.until_transfers(lambda rows: sum(row.rate_bytes_per_second > 0 for row in rows) == 1)
    await ben.limit(download=0)
    await asyncio.wait_for(gets, 30)


async def test_a_new_group_with_the_same_name_is_not_synced(devices: Devices, plan: Path, crew: Path) -> None:
    ben, trackers = await devices.add("ben"), devices.trackers
    await ben.sync.add("boats", crew, mode="receive-only")
    await ben.stop()
    await trackers.call("DELETE", "/v1/groups/boats", login=devices.owner_login)
    await trackers.group("boats", await trackers.user("mal"), {"ben": devices.owner_login})
    await (await devices.sign_in("mal")).share(plan)
    await ben.start()
    await ben.until_sync(lambda report: report.reason_code == "group-replaced")
    assert names(crew) == set()


async def test_in_a_large_group_a_change_replans_only_its_own_share(
    devices: Devices, plan: Path, crew: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben", timings=fast(rescan_seconds=600))
    for number in range(6):
        await ana.share(random_file(tmp_path / f"f{number}", 1))
    # The other shares are excluded, because the end of their downloads would replan them.
    await ben.sync.add("boats", crew, mode="receive-only", exclude=["f?"])
    await ana.share(plan)
    await arrives(crew / plan.name, "first")
    planned: set[str] = set()
    next_step = planner.next_step

    def counted(situation: Situation) -> Any:
        planned.add(situation.copy.name)
        return next_step(situation)

    monkeypatch.setattr(reconciler, "next_step", counted)
    plan.write_text("second")
    await ana.share(plan, replace=True)
    await arrives(crew / plan.name, "second")
    assert planned == {plan.name}
