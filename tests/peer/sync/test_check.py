"""The `--check` command of a mirror, with real commands."""

from __future__ import annotations

import asyncio
import os
import shutil
import sys
from pathlib import Path

import pytest

from peer.storage import switch
from testkit.files import disk_space, names, random_file, read, write
from testkit.peers.devices import Device, Devices, fails, fast
from testkit.waiting import eventually, until
from trimaran.errors import UnfinishedError
from trimaran.reports import Rollout
from trimaran.system.entries import DirEntryRef

FIRST = {"config": b"same", "weights/a": b"good", "weights/b": b"dropped"}
SECOND = {"config": b"same", "weights/a": b"good too"}
IS_GOOD = 'cd "$TRIMARAN_EVENT_PATH" && grep good weights/a || { echo no good; exit 1; }'


async def publish(ana: Device, tmp_path: Path, files: dict[str, bytes]) -> None:
    source = tmp_path / "source/model"
    shutil.rmtree(source, ignore_errors=True)
    write(source, files)
    await ana.share(source, replace=True, allow_mass_deletion=True)


async def wait(ana: Device) -> Rollout:
    return await ana.rollout("boats/model", wait=True, expect=1, timeout_seconds=60)


async def deploy_first(devices: Devices, tmp_path: Path, check: str = IS_GOOD) -> tuple[Device, Device, Path]:
    ana, ben, model = await devices.add("ana"), await devices.add("ben"), tmp_path / "srv/model"
    await publish(ana, tmp_path, FIRST)
    hook = f'echo "$TRIMARAN_EVENT_VERSION" >> {tmp_path}/reloads'
    await ben.sync.add("boats", model.parent, mode="mirror", check=check, command=hook, exclude=["*.log"])
    await wait(ana)
    assert read(model) == FIRST
    return ana, ben, model


async def test_a_rejected_version_is_reported_and_never_deployed(devices: Devices, tmp_path: Path) -> None:
    ana, ben, model = await deploy_first(devices, tmp_path)
    await publish(ana, tmp_path, {"config": b"other", "weights/a": b"bad"})
    (detail,) = (await fails("rollout-failed", wait(ana))).details
    assert detail.endswith("rejected by --check: the command failed with exit code 1")
    await ben.until_skipped("model", "check-failed")
    assert (await ben.status()).synced_folders[0].skipped[0].reason.endswith("no good")
    await fails("check-failed", ben.get("boats/model", model.parent, replace=True))
    assert read(model) == FIRST

    await ana.restore("boats/model", previous=True)
    await wait(ana)
    assert read(model) == FIRST
    assert names(model.parent) == {"model"}
    assert (tmp_path / "reloads").read_text().split() == ["1", "3"]


@pytest.mark.parametrize(("is_switched", "reloads"), [(True, ["1", "2", "4"]), (False, ["1", "4"])])
async def test_the_hook_runs_for_the_version_that_an_interrupted_switch_has_left_in_place(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_switched: bool, reloads: list[str]
) -> None:
    def interrupt(new: DirEntryRef, live: DirEntryRef, *, has_exchange: bool) -> None:
        if is_switched:
            switch.switch(new, live, has_exchange=has_exchange)
        raise switch.cannot_switch("interrupted")  # As after a crash, nothing is retried until the restart.

    def versions_reloaded() -> list[str]:
        return (tmp_path / "reloads").read_text().split()

    ana, ben, model = await deploy_first(devices, tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr("peer.storage.updates.updater.switch", interrupt)
        await publish(ana, tmp_path, SECOND)
        await ben.until_skipped("model", "cannot-switch")
        await ben.stop()
    await publish(ana, tmp_path, {"config": b"other", "weights/a": b"bad"})
    await ben.start()
    await ben.until_skipped("model", "check-failed")
    await until(lambda: versions_reloaded() == reloads[:-1])
    assert read(model) == (SECOND if is_switched else FIRST)

    await publish(ana, tmp_path, FIRST | {"config": b"fixed"})
    await wait(ana)
    assert (read(model), versions_reloaded()) == (FIRST | {"config": b"fixed"}, reloads)


async def test_a_partial_get_does_not_deploy_a_part_of_a_rejected_version(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben, model = await deploy_first(devices, tmp_path, '! test -e "$TRIMARAN_EVENT_PATH/bad"')
    await publish(ana, tmp_path, FIRST | {"config": b"other", "bad": b"bad"})
    await ben.until_skipped("model", "check-failed")
    await fails("cannot-switch", ben.get("boats/model", model.parent, replace=True, include=["config"]))
    assert read(model) == FIRST


async def test_the_check_sees_the_whole_version_and_cannot_change_it(
    devices: Devices, tmp_path: Path
) -> None:
    vandal = (
        f'cd "$TRIMARAN_EVENT_PATH" && cp -R . {tmp_path}/seen-$TRIMARAN_EVENT_VERSION && '
        "echo damage | tee config weights/a added && chmod +x config"
    )
    ana, ben, model = await deploy_first(devices, tmp_path, vandal)
    (model / "weights").chmod(0o750)
    with (model / "weights/a").open("rb") as served, (model / "run.log").open("wb", buffering=0) as log:
        await publish(ana, tmp_path, SECOND)
        await wait(ana)
        log.write(b"still open")
        assert served.read() == FIRST["weights/a"]

    assert (read(tmp_path / "seen-1"), read(tmp_path / "seen-2")) == (FIRST, SECOND)
    assert read(model) == SECOND | {"run.log": b"still open"}
    assert (model / "weights").stat().st_mode & 0o777 == 0o750
    assert not (model / "config").stat().st_mode & 0o111
    # Only the mirror's trash has the first version now.
    await ana.stop()
    cho = await devices.add("cho")
    await cho.get("boats/model@1", tmp_path / "cho-files")
    assert read(tmp_path / "cho-files/model") == FIRST
    assert len(await ben.trash.list(model)) == 2


async def test_a_version_that_only_deletes_or_changes_a_mode_is_checked(
    devices: Devices, tmp_path: Path
) -> None:
    check = 'cd "$TRIMARAN_EVENT_PATH" && test -e weights/b && test ! -x config'
    ana, _, model = await deploy_first(devices, tmp_path, check)
    await publish(ana, tmp_path, {"config": b"same", "weights/a": b"good"})
    await fails("rollout-failed", wait(ana))
    source = write(tmp_path / "source/model", FIRST)
    (source / "config").chmod(0o755)
    await ana.share(source, replace=True)
    await fails("rollout-failed", wait(ana))
    assert read(model) == FIRST
    assert not (model / "config").stat().st_mode & 0o111


async def test_a_single_file_is_checked_and_a_new_check_replaces_one_that_hangs(
    devices: Devices, tmp_path: Path
) -> None:
    ana, ben, served, pid = (
        await devices.add("ana"),
        await devices.add("ben"),
        tmp_path / "served",
        tmp_path / "pid",
    )
    await ana.share(source := write(tmp_path, model="good") / "model")
    await ben.sync.add("boats/model", served, mode="mirror", check=f"echo $$ > {pid}; exec sleep 600")
    await until(lambda: pid.exists() and pid.read_text())
    assert not served.exists()

    await ben.sync.add("boats/model", served, mode="mirror", check='grep good "$TRIMARAN_EVENT_PATH"')
    with pytest.raises(ProcessLookupError):
        os.kill(int(pid.read_text()), 0)
    await wait(ana)
    source.write_text("good too")
    await ana.share(source, replace=True)
    await wait(ana)
    source.write_text("bad")
    await ana.share(source, replace=True)
    await fails("rollout-failed", wait(ana))
    assert served.read_text() == "good too"


@pytest.mark.usefixtures("large_shares")
async def test_a_version_is_not_deployed_in_part(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "peer.sharing.gone.POLL_SECONDS", 3600
    )  # The download gives up before the first search.
    ana, ben, model = await deploy_first(devices, tmp_path)
    await publish(ana, tmp_path, SECOND | {".vscode/tasks.json": b"{}"})
    await ben.until_skipped("model", "cannot-switch")
    assert read(model) == FIRST

    # No peer has one file of this version, because it was overwritten before anybody fetched it.
    await ben.stop()
    large = {"weights/c": os.urandom(3 << 20), "weights/d": os.urandom(3 << 20)}
    await publish(ana, tmp_path, SECOND | large)
    random_file(tmp_path / "source/model/weights/d", 3 << 20)
    await ben.start()
    await ben.until_skipped("model", "content-gone")
    assert read(model) == FIRST


async def test_the_old_version_stays_without_atomic_exchange(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, ben, model = await deploy_first(devices, tmp_path)
    monkeypatch.setattr(switch, "exchange", lambda *_: False)
    await publish(ana, tmp_path, SECOND)
    await fails("rollout-failed", wait(ana))
    await ben.until_skipped("model", "cannot-switch")
    assert read(model) == FIRST

    await ben.sync.add("boats", model.parent, reset=["check"])
    await until(lambda: not (model / "weights/b").exists())
    await ben.until_sync(lambda report: report.present == 1)
    assert read(model) == SECOND


@pytest.mark.skipif(os.geteuid() != 0 or sys.platform != "linux", reason="mounting needs root")
async def test_a_mount_point_in_the_mirror_is_not_moved(devices: Devices, tmp_path: Path) -> None:
    ana, ben, model = await deploy_first(devices, tmp_path)
    volume, mount_point = write(tmp_path / "volume", data="kept"), write(model / "volume.log")
    mount = await asyncio.create_subprocess_exec("mount", "--bind", volume, mount_point)
    if await mount.wait():
        pytest.skip("nothing can be mounted here")
    try:
        await publish(ana, tmp_path, SECOND)
        await ben.until_skipped("model", "cannot-switch")
        assert read(model) == FIRST | {"volume.log/data": b"kept"}
    finally:
        await (await asyncio.create_subprocess_exec("umount", "-l", mount_point)).wait()


async def test_the_copy_for_the_check_does_not_fill_the_disk(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("peer.sync.receive.check.reflink", lambda *_: False)
    ana, ben, model = await deploy_first(devices, tmp_path)
    with disk_space(total_bytes=20 << 20, free_bytes=5 << 20, below=model.parent):
        await publish(ana, tmp_path, FIRST | {"zeros": bytes(3 << 20)})
        await wait(ana)
    with disk_space(total_bytes=20 << 20, free_bytes=2 << 20, below=model.parent):
        await publish(ana, tmp_path, SECOND | {"zeros": bytes(3 << 20)})
        await ben.until_skipped("model", "no-space")
    assert (model / "weights/a").read_bytes() == FIRST["weights/a"]


async def test_a_check_has_the_restrictions_of_a_hook(
    devices: Devices, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TRIMARAN_KEY", "secret")
    ana, ben, model = await deploy_first(devices, tmp_path, 'test -z "$TRIMARAN_KEY" && test "$PWD" = /')
    await fails("usage", ben.sync.add("boats", model.parent, mode="two-way", check="true"))
    await fails("usage", ben.sync.add("boats", model.parent, mode="receive-only", check="true"))
    await fails("usage", ben.sync.add("boats", model.parent, mode="mirror", check=f"{model}/check.sh"))
    await ana.call(lambda client: client.sync.editors("boats/model", "all"))
    report = await ben.sync.add("boats", model.parent, mode="mirror", check="true")
    assert (report.check, len(report.warnings)) == ("true", 1)


async def test_nothing_else_writes_into_a_checked_mirror(devices: Devices, tmp_path: Path) -> None:
    ana, ben, model = await deploy_first(devices, tmp_path)
    await ana.share(write(tmp_path / "source/other", {"weights/a": b"bad"}))
    for path in (model, model / "weights", tmp_path / "srv/other"):
        await fails("already-synced", ben.sync.add("boats/other", path, mode="receive-only"))
    await fails("already-synced", ben.get("boats/other", model))
    # A path that the user has shared is no longer mirrored.
    await fails("already-synced", ben.share(model, name="mine"))
    assert read(model) == FIRST

    await ben.sync.add("boats/other", tmp_path / "plain/other", mode="receive-only")
    await fails("already-synced", ben.sync.add("boats", tmp_path / "plain", mode="mirror", check="true"))


@pytest.mark.slow
@pytest.mark.usefixtures("large_shares")
async def test_restoring_a_version_that_no_device_has_fails_and_names_an_available_one(
    devices: Devices, tmp_path: Path
) -> None:
    ana, _, _ = await deploy_first(devices, tmp_path)
    await ana.restart(timings=fast(restore_wait_seconds=0.5, stall_seconds=0.2))
    for weights in (b"bad", b"worse"):
        await publish(ana, tmp_path, FIRST | {"weights/a": weights})
        await fails("rollout-failed", wait(ana))
    await eventually(lambda: ana.log("boats/model"), lambda log: log[0].seeders and not log[1].seeders)
    # The mirror has the unchanged files of version 2, and so keeps offering its only piece.
    error = await fails("content-gone", ana.restore("boats/model", previous=True))
    assert error.hint.endswith("boats/model@1")
    with pytest.raises(UnfinishedError) as caught:
        await ana.restore("boats/model@2/weights/a")
    assert caught.value.hint.endswith("boats/model@1/weights/a")
