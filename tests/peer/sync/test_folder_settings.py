"""A folder keeps its settings and its history until someone changes them, wherever it moves."""

from __future__ import annotations

import asyncio
import inspect
import shutil
from pathlib import Path
from typing import Any

import pytest

from testkit.files import arrives, names, read, write
from testkit.peers.devices import Device, Devices, fails
from testkit.waiting import eventually, until
from trimaran.reports import OPTION_FLAGS, FolderOptions, SyncFolder, SyncMode, SyncState
from trimaran.rpc.method import RPC_METHODS
from trimaran.rpc.sync import Sync

OPTIONS = {
    name: RPC_METHODS["sync.add"].types[name]
    for name, parameter in inspect.signature(Sync.add).parameters.items()
    if parameter.kind is parameter.KEYWORD_ONLY
    and name not in ("mode", "reset", "ask_about_deletions", "on_progress")
}
PUBLISHING_OPTIONS = {"allow_secrets", "allow_mass_deletion", "dereference", "git"}


def sample_value(option: str) -> Any:
    """Return a value of an option's declared type that differs from its default."""
    if option == "git":
        return ("skip-ignored",)
    samples = {"Sequence": ("*.txt",), "bool": True, "int": 1 << 30, "float": 7.0, "str": "true"}
    return next(value for kind, value in samples.items() if kind in str(OPTIONS[option]))


async def until_up_to_date(device: Device) -> SyncFolder:
    return await device.until_sync(lambda report: report.sync_state is SyncState.UP_TO_DATE)


@pytest.mark.parametrize("option", OPTIONS)
@pytest.mark.ci_cases("command", "allow_secrets", "dereference")
async def test_every_option_lasts_until_it_is_reset(devices: Devices, tmp_path: Path, option: str) -> None:
    ana, path, value = await devices.add("ana"), tmp_path / "first", sample_value(option)
    mode: SyncMode = "mirror"
    shared = "boats"
    if option in PUBLISHING_OPTIONS:
        mode, shared = "send-only", "boats/site"
        write(path, page="page")
    default = getattr(await ana.sync.add(shared, path, mode=mode), option)
    (change,) = (await ana.sync.add(shared, **{option: value})).changes
    assert change.startswith("Set --") and value != default

    async def assert_unchanged(path: Path) -> None:
        (report,) = await ana.sync.list()
        assert (getattr(report, option), report.mode, report.folder) == (value, mode, str(path))

    assert not (await ana.sync.add(shared, path)).changes
    await assert_unchanged(path)
    await ana.restart()
    await assert_unchanged(path)
    await ana.sync.move(shared, tmp_path / "second")
    await assert_unchanged(tmp_path / "second")
    path = (tmp_path / "second").rename(tmp_path / "third")
    await ana.sync.add(shared, path)
    await assert_unchanged(path)
    await ana.sync.remove(shared)
    await ana.restart()
    await ana.sync.add(shared, path)
    await assert_unchanged(path)

    report = await ana.sync.add(shared, reset=[option])
    assert getattr(report, option) == default
    assert report.changes == (change.replace("Set", "Removed"),)
    assert getattr(await ana.sync.add(shared), option) == default


async def test_repeating_sync_add_does_not_deploy_a_rejected_version(
    devices: Devices, tmp_path: Path
) -> None:
    ana, server, live = await devices.add("ana"), await devices.add("server"), tmp_path / "srv/model"
    await ana.share(write(tmp_path / "model", weights="good"))
    await server.sync.add(
        "boats/model", live, mode="mirror", check='grep good "$TRIMARAN_EVENT_PATH/weights"'
    )
    await arrives(live / "weights", "good")
    await ana.share(write(tmp_path / "model", weights="NaN"), replace=True)
    await server.until_skipped("model", "check-failed")
    await server.sync.add("boats/model", live, quota_bytes=1 << 30)
    await server.until_skipped("model", "check-failed")
    error = await fails("usage", server.sync.add("boats/model", mode="receive-only"))
    assert "--reset check" in error.hint
    assert read(live) == {"weights": b"good"}


async def test_repeating_from_now_does_not_skip_what_was_shared_meanwhile(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben, bens = await devices.add("ana"), await devices.add("ben"), tmp_path / "bens"
    await ana.share(write(tmp_path, early="early") / "early")
    await ben.sync.add("boats", bens, from_now=True, exclude=["late"])
    await ana.share(write(tmp_path, late="late") / "late")
    await ben.sync.add("boats", from_now=True, reset=["exclude"])
    await arrives(bens / "late", "late")
    await ben.until_skipped("early", "shared-earlier")
    await ben.sync.add("boats", reset=["all"])
    await arrives(bens / "early", "early")


async def test_share_and_sync_add_use_the_same_settings(devices: Devices, tmp_path: Path) -> None:
    ana, site = await devices.add("ana"), write(tmp_path / "site", page="page", first="1", second="2")
    await ana.share(site, exclude=["first"])
    assert (await ana.share(site, replace=True, reset=["exclude"], exclude=["second"])).changes == (
        "Removed --exclude=first",
        "Set --exclude=second",
    )
    report = await ana.sync.add("boats/site", site)
    assert (report.mode, report.exclude) == ("two-way", ("second",))
    await ana.share(site, replace=True, exclude=["third"])
    assert (await ana.sync.list())[0].exclude == ("second", "third")
    await ana.sync.remove("boats/site")
    await ana.share(write(site, third="3"), replace=True)
    assert await ana.file_paths("boats/site") == ["first", "page"]


@pytest.mark.parametrize(
    ("mode", "how", "shared"),
    [
        ("mirror", "command", "boats"),
        ("mirror", "command", "boats/site"),
        ("receive-only", "rename", "boats"),
        ("receive-only", "rename", "boats/site"),
        ("receive-only", "copy", "boats"),
        ("two-way", "command", "boats/site"),
        ("two-way", "copy", "boats/site"),
    ],
)
@pytest.mark.ci_cases("mirror-command-boats", "two-way-copy-boats/site", "receive-only-rename-boats")
async def test_a_moved_folder_keeps_its_base_and_its_history(
    devices: Devices, tmp_path: Path, shared: str, mode: SyncMode, how: str
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    old, new = tmp_path / "desk/old", write(tmp_path / "archive") / "new"
    inner = "site" if shared == "boats" else ""
    anas = write(tmp_path / "site", page="first", logo="logo", draft="draft")
    await ana.share(anas)
    await ben.sync.add(shared, old, mode=mode)
    await arrives(old / inner / "page", "first")
    await ana.share(write(anas, page="second"), replace=True)
    await arrives(old / inner / "page", "second")
    await until_up_to_date(ben)

    if how == "rename":
        old.rename(new)
    else:
        await ben.sync.move(shared, shutil.copytree(old, new) if how == "copy" else new)
    await ana.share(write(anas, page="third", draft=None), replace=True)
    if how == "rename":
        await ben.sync.add(shared, new)
    await arrives(new / inner / "page", "third")
    await until_up_to_date(ben)
    assert read(new / inner) == read(anas)
    assert [row.path for row in await ben.transfers.list()] == [str(new / inner)]

    if (mode, shared) != ("mirror", "boats/site"):  # Its trash is outside, and stays there.
        shutil.rmtree(old.parent)
    await ben.restart()
    await ana.get("boats/site@1", tmp_path / "restored")
    assert (tmp_path / "restored/site/page").read_text() == "first"


async def test_changes_in_a_folder_that_moved_to_another_disk_are_published_without_conflicts(
    devices: Devices, tmp_path: Path
) -> None:
    ana, old = await devices.add("ana"), write(tmp_path / "old", dict.fromkeys("abcd", "first"))
    await ana.sync.add("boats/site", old)
    await until_up_to_date(ana)
    new = write(shutil.copytree(old, tmp_path / "new"), a="edited", b=None)
    shutil.rmtree(old)
    assert "sync move" in (await ana.until_skipped("site", "deleted-locally")).reason
    await ana.sync.move("boats/site", new)
    await eventually(lambda: ana.file_paths("boats/site"), lambda paths: paths == ["a", "c", "d"])
    await until_up_to_date(ana)
    assert read(new) == {"a": b"edited", "c": b"first", "d": b"first"}


async def test_moving_to_an_old_backup_undoes_nothing(devices: Devices, tmp_path: Path) -> None:
    ana, ben, bens = await devices.add("ana"), await devices.add("ben"), tmp_path / "bens"
    anas = write(tmp_path / "anas", dict.fromkeys("abcd", "first"))
    await ana.sync.add("boats/site", anas)
    await until_up_to_date(ana)
    backup = shutil.copytree(anas, tmp_path / "backup")
    await ana.share(write(anas, a="newer text", e="added"), replace=True)
    await ben.sync.add("boats/site", bens)
    await until_up_to_date(ben)
    await fails("target-exists", ana.sync.move("boats/site", backup))
    anas.rename(tmp_path / "unplugged")
    await ana.sync.move("boats/site", backup)
    await arrives(backup / "e", "added")
    await arrives(backup / "a", "newer text")
    await until(lambda: read(bens) == read(backup))


async def test_a_folder_is_not_moved_onto_other_files(devices: Devices, tmp_path: Path) -> None:
    ana, site = await devices.add("ana"), write(tmp_path / "site", page="page")
    await ana.sync.add("boats/site", site)
    await ana.sync.add("boats/other", write(tmp_path / "other", page="other"))
    await fails("target-exists", ana.sync.move("boats/site", write(tmp_path / "diary", page="private")))
    shutil.copy2(site / "page", write(tmp_path / "documents", taxes="private"))
    await fails("target-exists", ana.sync.move("boats/site", tmp_path / "documents"))
    await fails("already-synced", ana.sync.move("boats/site", tmp_path / "other/site"))
    await fails("cannot-move", ana.sync.move("boats/site", site / "inside"))
    await fails("not-synced", ana.sync.move("boats/unknown", tmp_path / "new"))
    assert names(site) == {"page"}
    write(site, later="later")
    await eventually(lambda: ana.file_paths("boats/site"), lambda paths: paths == ["later", "page"])


async def test_a_send_only_folder_follows_its_link(devices: Devices, tmp_path: Path) -> None:
    ana, ben, latest = await devices.add("ana"), await devices.add("ben"), tmp_path / "latest"

    def point_at(directory: Path) -> None:
        (tmp_path / "next").symlink_to(directory)
        (tmp_path / "next").replace(latest)

    point_at(write(tmp_path / "build1", app="1"))
    await ana.send_only(latest, exclude=["log"])
    await ben.sync.add("boats/latest", tmp_path / "bens", mode="mirror")
    await arrives(tmp_path / "bens/app", "1")
    point_at(write(tmp_path / "build2", app="2", log="private"))
    await arrives(tmp_path / "bens/app", "2")
    assert names(tmp_path / "bens") == {"app"}

    await fails("usage", ana.sync.move("boats/latest", tmp_path / "elsewhere"))

    # Inside a download, another member would decide where a link leads.
    gift = write(tmp_path / "gift", {"third/app": "3"})
    (gift / "build").symlink_to("third")
    await ben.share(gift)
    await ana.get("boats/gift", tmp_path / "downloads")
    point_at(tmp_path / "downloads/gift/build")
    await fails("unsafe-link", ana.send_only(latest))
    (report,) = await ana.sync.list()
    assert report.sync_state is SyncState.BLOCKED and "gift" in report.reason


async def test_a_folder_that_receives_warns_that_it_does_not_follow_a_link(
    devices: Devices, tmp_path: Path
) -> None:
    ana = await devices.add("ana")
    (tmp_path / "current").symlink_to(write(tmp_path / "real"))
    assert "is a link" in (await ana.sync.add("boats", tmp_path / "current")).warnings[-1]


def test_every_option_is_declared_everywhere() -> None:
    assert OPTIONS.keys() == OPTION_FLAGS.keys() == set(FolderOptions.__struct_fields__)


@pytest.mark.parametrize("is_stopped", [False, True])
async def test_a_mirror_that_was_moved_by_hand_does_not_become_a_two_way_folder(
    devices: Devices, tmp_path: Path, is_stopped: bool
) -> None:
    ana, server, old = await devices.add("ana"), await devices.add("server"), tmp_path / "srv/model"
    await ana.share(write(tmp_path / "model", weights="good"))
    await server.sync.add("boats/model", old, mode="mirror", check="true")
    await until_up_to_date(server)
    if is_stopped:
        await server.sync.remove("boats/model")
    new = old.rename(tmp_path / "new")
    if not is_stopped:
        await arrives(old / "weights", "good")
        await until_up_to_date(server)
    await fails("target-exists", server.sync.add("boats/model", new))
    if not is_stopped:
        assert (await server.sync.move("boats/model", new)).check == "true"


async def test_a_send_only_folder_does_not_move_to_an_old_backup(devices: Devices, tmp_path: Path) -> None:
    ana, site = await devices.add("ana"), write(tmp_path / "site", dict.fromkeys("abcd", "first"))
    backup = shutil.copytree(site, tmp_path / "backup")
    await ana.send_only(write(site, newer="newer"), dereference=True)
    site.rename(tmp_path / "unplugged")
    await fails("target-exists", ana.sync.move("boats/site", backup))
    assert "--reset dereference" in (await fails("usage", ana.sync.add("boats/site", mode="two-way"))).hint


async def test_concurrent_commands_both_take_effect(devices: Devices, tmp_path: Path) -> None:
    ana = await devices.add("ana")
    await ana.sync.add("boats", tmp_path / "srv", mode="mirror")
    await asyncio.gather(ana.sync.add("boats", check="true"), ana.sync.add("boats", quota_bytes=1 << 30))
    assert (await ana.sync.list())[0].flags() == ["--quota=1G", "--check=true"]


async def test_a_copy_must_have_the_local_changes_and_keeps_them(devices: Devices, tmp_path: Path) -> None:
    ana, ben, old = await devices.add("ana"), await devices.add("ben"), tmp_path / "old"
    anas = write(tmp_path / "site", dict.fromkeys("abcd", "first"))
    await ana.share(anas)
    await ben.sync.add("boats/site", old, mode="receive-only")
    await until_up_to_date(ben)
    new = shutil.copytree(old, tmp_path / "new")
    write(old, a="edited")
    await fails("target-exists", ben.sync.move("boats/site", new))
    await ben.sync.move("boats/site", write(new, a="edited"))
    await ana.share(write(anas, b="second"), replace=True)
    await arrives(new / "b", "second")
    assert read(new) == read(anas) | {"a": b"edited"}


async def test_a_folder_moves_before_anything_has_arrived(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ben.sync.add("boats/site", tmp_path / "old", mode="mirror")
    await ben.sync.move("boats/site", tmp_path / "srv/new")
    await ana.share(write(tmp_path / "site", page="page"))
    await arrives(tmp_path / "srv/new/page", "page")


async def test_a_link_never_publishes_a_mix_of_two_builds(devices: Devices, tmp_path: Path) -> None:
    ana, latest = await devices.add("ana"), tmp_path / "latest"
    latest.symlink_to(write(tmp_path / "first", dict.fromkeys("abcdefghijkl", "first")))
    await ana.send_only(latest)
    latest.unlink()
    latest.symlink_to(write(tmp_path / "second", x="x"))
    await eventually(ana.sync.list, lambda reports: reports[0].reason_code == "mass-deletion")
    assert len(await ana.log("boats/latest")) == 1
