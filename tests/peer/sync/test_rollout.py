"""The `--exec` hook of a synced directory, and `rollout`, with real commands."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec
import pytest

from cluster.api import types as t
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from cluster.client.failover import Failover
from peer.sync.exec_hooks import hook_process
from peer.sync.status.public_reasons import NO_SOURCE
from peer.sync.status.reporter import GroupSyncStatus, ShareStatus
from peer.sync.status.rollout import DebouncedReason
from state_machine import limits
from testkit.files import arrives, write
from testkit.logins import peer_of
from testkit.peers.devices import Device, Devices, fails, fast
from testkit.tls import ca_file
from testkit.trackers.in_memory import file_body, stop_node
from testkit.waiting import eventually, until
from trimaran.reports import Rollout

NOTE = 'echo "$TRIMARAN_EVENT_NAME@$TRIMARAN_EVENT_VERSION $(cat "$TRIMARAN_EVENT_PATH")" >> '


@pytest.fixture
def plan(tmp_path: Path) -> Path:
    """Ana's file."""
    return write(tmp_path, {"plan.odt": "first"}) / "plan.odt"


async def wait(device: Device, name: str = "plan.odt", seconds: float = 60.0) -> Rollout:
    return await device.rollout(f"boats/{name}", wait=True, timeout_seconds=seconds)


async def until_rollout(
    device: Device, condition: Callable[[Rollout], object], name: str = "plan.odt"
) -> None:
    await eventually(lambda: device.rollout(f"boats/{name}"), condition, 60.0)


async def publish(ana: Device, path: Path, text: str) -> None:
    path.write_text(text)
    await ana.share(path, replace=True)


async def test_the_hook_runs_for_each_version_and_the_next_version_waits(
    devices: Devices, plan: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TRIMARAN_KEY", "secret")
    crew, log, go = tmp_path / "crew", tmp_path / "log", tmp_path / "go"
    monkeypatch.setenv("PATH", f"{crew}:.:{os.environ['PATH']}")
    ana = await devices.add("ana")
    ben = await devices.add("ben", timings=fast(rescan_seconds=600, status_report_seconds=0.2))
    await ana.share(plan)
    await fails("no-syncing-devices", wait(ana))
    await ben.sync.add("boats", crew, mode="receive-only")
    assert (await wait(ana)).done == 1
    with monkeypatch.context() as patch:
        patch.setattr(limits, "SYNCING_PEERS_PER_GROUP_MAX", 1)
        await fails("list-full", wait(ana))

    # The file is there already. The hook reads it only after the next version is known.
    command = f"env > {tmp_path}/env; until [ -e {go} ]; do sleep 0.02; done; {NOTE}{log}"
    await ben.sync.add("boats", crew, mode="receive-only", command=command)
    await until_rollout(ana, lambda report: report.fetching)
    await ben.until_sync(lambda report: report.command_runs_for == "plan.odt")
    await publish(ana, plan, "second")
    await ben.until_sync(lambda report: report.pending == 1)
    await until_rollout(ana, lambda report: report.devices[0].reason == "the command is still running")
    assert len((await fails("timeout", wait(ana, seconds=0.001))).details) == 1
    go.touch()
    assert (await wait(ana)).done == 1
    assert log.read_text() == "plan.odt@1 first\nplan.odt@2 second\n"
    assert (await wait(ana, "plan.odt@1")).done == 1
    variables = dict(line.partition("=")[::2] for line in (tmp_path / "env").read_text().splitlines())
    assert (variables["PWD"], variables["TRIMARAN_EVENT_GROUP"]) == ("/", "boats")
    assert "TRIMARAN_KEY" not in variables
    assert not {str(crew), "."} & set(variables["PATH"].split(":"))

    # A manual `get` updates the status and runs the hook.
    await ben.get("boats/plan.odt@1", crew, replace=True)
    await until_rollout(ana, lambda report: report.failed)
    assert "fix the cause on that device" in (await fails("rollout-failed", wait(ana))).hint
    await until(lambda: log.read_text().endswith("second\nplan.odt@1 first\n"))
    await ben.get("boats/plan.odt", crew, replace=True)
    await until_rollout(ana, lambda report: report.done)

    # The same options run nothing. A revert and a rename do, and a name is never run as a command.
    await ben.sync.add("boats", crew, mode="receive-only", command=command)
    await ana.restore("boats/plan.odt@1")
    await wait(ana)
    name = "$(echo x); 'b"
    assert not (await ana.mv("boats/plan.odt", name)).renumbered
    await wait(ana, name)
    assert log.read_text().splitlines()[3:] == ["plan.odt@2 second", "plan.odt@3 first", f"{name}@3 first"]

    await ben.sync.remove("boats")
    await fails("no-syncing-devices", wait(ana, name))
    assert "0 of 0" not in (await ana.rollout(f"boats/{name}")).summary
    assert (await ana.mv(f"boats/{name}", "plan.odt")).renumbered == [(1, 4), (2, 5), (3, 6)]


async def test_a_failed_hook_is_reported_and_retried_and_does_not_block_the_next_version(
    devices: Devices, plan: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "trimaran.peer")
    ana, ben, crew, log = (
        await devices.add("ana"),
        await devices.add("ben"),
        tmp_path / "crew",
        tmp_path / "log",
    )
    await ana.share(plan)
    flood = r"head -c 3000000 /dev/zero; printf '\n\033[2Jno good\n' >&2"
    await ben.sync.add(
        "boats",
        crew,
        mode="receive-only",
        command=f"{NOTE}{log}; grep -q second {crew}/plan.odt || {{ {flood}; exit 3; }}",
    )
    exit_code_and_last_line = r" 3: \x1b[2Jno good"
    error = await fails("rollout-failed", wait(ana))
    assert error.exit_code == 5
    assert "ben/" in error.message and error.details[0].endswith("the command failed with exit code 3")
    (failure,) = (await ben.until_sync(lambda report: report.command_failures)).command_failures
    assert failure.code == "hook-failed" and failure.reason.endswith(exit_code_and_last_line)
    assert (await ben.status()).synced_folders[0].command_failures
    assert any(
        record.levelno == logging.INFO and "boats/plan.odt@1" in record.message for record in caplog.records
    )

    await until(lambda: log.read_text().count("first") > 2, what="the hook was retried")
    await publish(ana, plan, "second")
    assert (await wait(ana)).done == 1
    await ben.until_sync(lambda report: not report.command_failures)

    (crew / "plan.odt").write_text("mine")
    await fails("integrity", ben.verify("boats/plan.odt"))
    await until_rollout(ana, lambda report: report.failed)
    assert (await fails("rollout-failed", wait(ana))).details[0].endswith(": it has local changes")
    await ben.sync.add("boats", crew, mode="receive-only", exclude=["*.odt"])
    await publish(ana, plan, "fourth")
    await fails("no-syncing-devices", wait(ana))
    assert (await ana.rollout("boats/plan.odt")).unwanted == 1
    # Members could replace a script that is inside the synced directory.
    await fails("usage", ben.sync.add("boats", crew, mode="receive-only", command=f"{crew}/install.sh now"))


async def test_the_retry_of_a_failed_hook_does_not_fail_the_next_version(
    devices: Devices, plan: Path, tmp_path: Path
) -> None:
    ana = await devices.add("ana")
    ben = await devices.add("ben", timings=fast(status_report_seconds=0.2))
    failed, retried, go = tmp_path / "failed", tmp_path / "retried", tmp_path / "go"
    await ana.share(plan)
    retry = f"touch {retried}; until [ -e {go} ]; do sleep 0.02; done"
    command = f"if [ -e {failed} ]; then {retry}; else touch {failed}; exit 3; fi"
    await ben.sync.add("boats", tmp_path / "crew", mode="receive-only", command=command)
    await until(retried.exists)
    await fails("rollout-failed", wait(ana))

    await publish(ana, plan, "second")
    await until_rollout(ana, lambda report: report.failed or report.devices[0].reason)
    assert (await ana.rollout("boats/plan.odt")).devices[0].reason == "the command is still running"
    go.touch()
    assert (await wait(ana)).done == 1


async def test_a_partial_selection_counts_as_done(devices: Devices, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(write(tmp_path / "site", {"a.txt": "a", "b.iso": "b"}))
    await ben.sync.add(
        "boats",
        tmp_path / "crew",
        mode="receive-only",
        exclude=["*.iso"],
        command=f"ls $TRIMARAN_EVENT_PATH > {tmp_path}/log",
    )
    assert (await wait(ana, "site")).done == 1
    assert (tmp_path / "log").read_text() == "a.txt\n"


@pytest.mark.parametrize("devices", [3], indirect=True)
async def test_neither_waiting_shares_nor_a_lost_leader_disturb_a_rollout(
    devices: Devices, plan: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben", timings=fast(status_report_seconds=0.2))
    trackers, go = devices.trackers, tmp_path / "go"
    await ana.share(plan)
    await ben.sync.add(
        "boats", tmp_path / "crew", mode="receive-only", command=f"until [ -e {go} ]; do sleep 0.02; done"
    )
    await until_rollout(ana, lambda report: report.fetching)
    for number in range(limits.SYNC_NOTES_MAX + 1):  # No peer has these shares.
        path = f"/v1/groups/boats/files/junk{number}"
        assert (
            await trackers.call("PUT", path, body=file_body(path), login=devices.owner_login)
        ).status == 200

    seen: list[Rollout] = []
    waiting = asyncio.create_task(
        ana.rollout("boats/plan.odt", wait=True, timeout_seconds=180.0, on_progress=seen.append)
    )
    await until(lambda: seen)
    call, failed = Failover.call, set()

    async def give_up_soon(self: Failover, request: Any, deadline_seconds: float) -> object:
        try:
            return await call(self, request, 0.2)
        except TrackerError:
            failed.add(request.route.name)
            raise

    await stop_node(trackers.nodes.pop(0))
    trackers.cluster.elect(None)
    with monkeypatch.context() as patch:
        patch.setattr(Failover, "call", give_up_soon)
        go.touch()
        await until(
            lambda: {"show_rollout", "put_sync_report"} <= failed,
            60.0,
            "a query and a status report have failed",
        )
    trackers.cluster.elect("n2")
    assert (await waiting).done == 1
    assert [(await ana.rollout(f"boats/{name}")).fetching for name in ("junk0", "junk32")] == [1, 1]
    await ben.until_skipped("junk32", "no-peers")
    await until_rollout(ana, lambda report: report.devices[0].reason == NO_SOURCE, "junk32")


@pytest.mark.parametrize("is_open", [True, False])
async def test_a_member_does_not_learn_what_listens_at_an_address(
    devices: Devices, tmp_path: Path, is_open: bool
) -> None:
    ana = await devices.add("ana", timings=fast(status_report_seconds=0.2))
    service = await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1")
    address = f"127.0.0.1:{service.sockets[0].getsockname()[1]}"
    async with service:
        if not is_open:
            service.close()
        ben = await devices.add("ben")
        await ben.limit(upload=20_000)
        (tmp_path / "bait").write_bytes(os.urandom(5 << 20))
        await ben.share(tmp_path / "bait")
        await ana.sync.add("boats", tmp_path / "crew", mode="receive-only")
        await ana.until_sync(lambda folder: folder.missing)
        (version,) = await ben.log("boats/bait")
        await ben.stop()
        eve = await devices.register("eve")
        bait = t.SwarmUpdateBody(group="boats", name="bait", manifest_id=version.manifest_id, complete=True)
        announcement = t.AnnounceBody(addresses=[f"https://{address}"], updates=[bait], whole=True)
        async with TrackerClient([devices.trackers[0].url], ca=ca_file(), login=eve) as trackers:
            await trackers.announce(peer_of(eve), announcement)
        await ana.until_sync(lambda folder: any(address in share.reason for share in folder.skipped))
        await until_rollout(ana, lambda report: report.devices[0].reason == NO_SOURCE, "bait")


async def test_a_device_beyond_the_trackers_list_limit_still_syncs_and_seeds(
    devices: Devices, plan: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "SWARM_ENTRIES_PER_USER_MAX", 0)
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(plan)
    await ben.sync.add("boats", tmp_path / "crew", mode="receive-only")
    await publish(ana, plan, "second")
    assert (await wait(ana)).done == 1
    current = (await ben.log("boats/plan.odt"))[-1]  # This also sends his pending announcements.
    assert await devices.request_manifest(ben, current.manifest_id)
    assert [(row.state, row.reason) for row in await ben.transfers.list()] == [("complete", "")]


# --- the hook's process and the status reports, without a daemon --------------------------------


async def run(tmp_path: Path, command: str) -> hook_process.Run:
    file = tmp_path / "commands/group"
    await asyncio.to_thread(hook_process.start(file, "mark", command, {}, tmp_path / "crew").wait)
    ended, is_running = hook_process.read_state(file)
    assert not is_running
    return ended


async def test_a_command_that_never_ends_is_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hook_process, "COMMAND_SECONDS_MAX", 1)
    assert "timed out after 1 second" in (await run(tmp_path, "sleep 600 & sleep 600")).failure


async def test_a_child_of_the_command_blocks_nothing_and_can_keep_writing(tmp_path: Path) -> None:
    child = f"until [ -e {tmp_path}/go ]; do sleep 0.02; done; seq 100000 && echo alive > {tmp_path}/log"
    assert (await run(tmp_path, f"({child}) &")).failure == ""
    (tmp_path / "go").touch()
    await arrives(tmp_path / "log", "alive\n")


def test_a_rollout_costs_one_report_of_a_bounded_size() -> None:
    files = {f"f{number}": ShareStatus(f"{number:05}", 1, "done", "", number) for number in range(10_000)}
    sent = GroupSyncStatus(1, files)
    assert not sent.report().notes
    assert not GroupSyncStatus(2, files | {"f1": ShareStatus("10000", 2, "fetching")}).adds_to(sent)
    assert GroupSyncStatus(2, files | {"f1": ShareStatus("10000", 2, "done")}).adds_to(sent)
    failed = {name: file._replace(sync_status="failed", reason="x" * 999) for name, file in files.items()}
    for failures in (failed, {name.ljust(255, "n"): failed[name] for name in list(failed)[:20]}):
        report = GroupSyncStatus(2, failures).report()
        assert sum(len(note.name + note.reason) for note in report.notes) <= limits.SYNC_NOTES_BYTES_MAX
        assert [span.sync_status for span in report.spans] == ["failed"]


def test_a_download_that_keeps_stalling_costs_few_reports() -> None:
    wait = DebouncedReason(needed_seconds=2)
    assert not any(wait.observe("no peer" if second % 3 else "", second) for second in range(100))
    reports = [wait.observe("no peer" if second % 20 else "", second) for second in range(100, 1100)]
    assert sum(before != after for before, after in pairwise(reports)) == 8
    assert reports[-1] == ""


@pytest.mark.parametrize("other", ["fetching", "failed", "unwanted"])
@pytest.mark.parametrize("done_every", [2, 200, 10_000])
def test_many_files_of_one_member_do_not_affect_the_sync_status_of_others(
    other: Any, done_every: int
) -> None:
    """Eve's files lie on both sides of ana's, which is among the oldest."""
    files = {
        f"f{n}": ShareStatus(f"{n:05}", 1, other if n % done_every else "done", "x" * 999, n, "eve")
        for n in range(10_000)
    }
    files["f3"] = files["f3"]._replace(sync_status="done", shared_by="ana")
    report = GroupSyncStatus(1, files).report()
    assert len(report.notes) == limits.SYNC_NOTES_MAX and len(report.spans) <= limits.SYNC_SPANS_MAX
    assert len(msgspec.json.encode(report.spans)) < 8_000
    told = dict.fromkeys(files, report.others)
    for span in report.spans:
        told |= {f"f{n}": span.sync_status for n in range(span.first_file_id, span.last_file_id + 1)}
    told |= {note.name: note.sync_status for note in report.notes}
    wrong = {
        name: sync_status for name, sync_status in told.items() if sync_status != files[name].sync_status
    }
    if done_every > 2:
        assert not wrong
    elif other == "unwanted":
        assert set(wrong.values()) == {"unwanted"}, "so its holdings decide"
    else:
        assert set(wrong.values()) == {"fetching"} and "f3" not in wrong


async def test_expect_waits_for_devices_that_have_not_reported(
    devices: Devices, plan: Path, tmp_path: Path
) -> None:
    ana, ben, cho = await devices.add("ana"), await devices.add("ben"), await devices.add("cho")
    await ana.share(plan)
    await fails("usage", ana.rollout("boats/plan.odt", expect=2))
    waiting = asyncio.create_task(ana.rollout("boats/plan.odt", wait=True, expect=2))
    await ben.sync.add("boats", tmp_path / "ben-mirror", mode="mirror")
    assert (await wait(ana)).done == 1
    error = await fails("timeout", ana.rollout("boats/plan.odt", wait=True, expect=2, timeout_seconds=0))
    assert "--expect 2" in error.hint

    await cho.sync.add("boats", tmp_path / "cho-mirror", mode="mirror")
    assert (await waiting).done == 2


async def test_restore_previous_goes_back_one_version(devices: Devices, plan: Path, tmp_path: Path) -> None:
    ana, ben = await devices.add("ana"), await devices.add("ben")
    await ana.share(plan)
    await fails("not-found", ana.restore("boats/plan.odt", previous=True))
    await ben.sync.add("boats", tmp_path / "crew", mode="mirror")
    for text in ("second", "third"):
        await publish(ana, plan, text)
        await wait(ana)

    await fails("usage", ana.restore("boats/plan.odt@1", previous=True))
    assert (await ana.restore("boats/plan.odt", previous=True)).version == 4
    await wait(ana)
    assert (tmp_path / "crew/plan.odt").read_text() == "second"
