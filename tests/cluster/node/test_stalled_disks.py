"""Real tracker processes whose disks hang or crawl, and what users and operators see of that."""

from __future__ import annotations

import asyncio
import itertools
import shutil
import ssl
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path

import aiohttp
import pytest
from prometheus_client.parser import text_string_to_metric_families

from cluster.api.types import Metrics
from cluster.client.errors import TrackerError
from cluster.node import folder_checks, metrics
from testkit.cli_users import Person
from testkit.logins import log_in
from testkit.trackers.processes import PROGRAM, Trackers
from testkit.trackers.slow_disk import FROZEN, WITH_SLOW_DISK, SlowDisk
from testkit.waiting import eventually, until

PASSWORD = "correct horse battery"


@asynccontextmanager
async def running(folder: Path, nodes: int) -> AsyncIterator[tuple[Trackers, dict[str, SlowDisk]]]:
    trackers = Trackers(folder, nodes)
    disks = {node_id: SlowDisk(folder / f"{node_id}.delay") for node_id in trackers.nodes}
    try:
        for node_id, node in trackers.nodes.items():
            node.program = (*WITH_SLOW_DISK, *PROGRAM[1:])
            node.start(disks[node_id].environment)
        await trackers.start()
        yield trackers, disks
    finally:
        await trackers.close()


async def readiness(trackers: Trackers, node_id: str) -> tuple[int, str]:
    tls = ssl.create_default_context(cafile=trackers.ca)
    url = f"{trackers.nodes[node_id].url}/readyz"
    async with aiohttp.ClientSession() as http, http.get(url, ssl=tls) as response:
        return response.status, await response.text()


async def gauges(trackers: Trackers, node_id: str) -> dict[str, float]:
    async with trackers.client(node_id, operator=True) as client:
        text = await client.send_to(trackers.nodes[node_id].url, Metrics())
    families = text_string_to_metric_families(text.decode())
    return {sample.name: sample.value for family in families for sample in family.samples}


async def until_disk_is(trackers: Trackers, node_id: str, state: str, *, seen_by: str) -> None:
    async def has_state() -> bool:
        status = await trackers.status(seen_by)
        return status is not None and any((node.id, node.disk) == (node_id, state) for node in status.nodes)

    await until(has_state, 60, f"the disk of {node_id} is {state}", poll_seconds=0.5)


async def registered(trackers: Trackers) -> Callable[..., asyncio.Future[str]]:
    """Register a user, and return a function that runs one of the user's commands and returns its output."""
    ana = Person(trackers.folder / "home-of-ana")
    ana.variables |= {
        "TRIMARAN_TRACKERS": ",".join(trackers.urls),
        "TRIMARAN_CA": str(trackers.ca),
        "TRIMARAN_PASSWORD": PASSWORD,
    }
    await asyncio.to_thread(ana.answer, "register", "ana")

    def output(*arguments: str) -> str:
        done = ana.run(*arguments)
        return " ".join(f"{done.stdout} {done.stderr}".split())

    return lambda *arguments: asyncio.ensure_future(asyncio.to_thread(output, *arguments))


async def test_a_leader_with_a_frozen_disk_gives_way_and_says_so(tmp_path: Path) -> None:
    async with running(tmp_path, 3) as (trackers, disks):
        command = await registered(trackers)
        client = await log_in(trackers.client(), "ana", PASSWORD)
        stalled = await trackers.leader()
        disks[stalled].delay(FROZEN)
        for number in range(3):
            await client.create_group(f"during-{number}")
        await eventually(trackers.leader, lambda leader: leader != stalled)
        await client.create_group("after-the-transfer")

        status, text = await readiness(trackers, stalled)
        assert status == 503 and "disk is stalled" in text
        assert "the disk is stalled" in trackers.nodes[stalled].log.read_text()
        found = await gauges(trackers, stalled)
        assert (found["trimaran_disk_stalled"], found["trimaran_ready"]) == (1, 0)
        assert found["trimaran_disk_write_age_seconds"] >= 5
        found = await gauges(trackers, await trackers.leader())
        assert (found["trimaran_disk_stalled"], found["trimaran_failure_tolerance"]) == (0, 0)
        printed = await command("cluster", "status")
        assert "One more node may fail: NO" in printed and f"{stalled}: its disk is stalled" in printed
        printed = await command("status")
        assert f"server {stalled} cannot write to a disk that hangs." in printed
        assert "2 of 3 working; another failure would block changes" in printed

        disks[stalled].delay(0)
        await trackers.until_ready(stalled, 60)


@pytest.mark.long
async def test_the_only_tracker_names_its_frozen_disk(tmp_path: Path) -> None:
    async with running(tmp_path, 1) as (trackers, disks):
        command = await registered(trackers)
        client = await log_in(trackers.client(), "ana", PASSWORD)
        disks["n1"].delay(FROZEN)
        with pytest.raises(TrackerError):
            await client.with_timeout(1).create_group("first")
        await until_disk_is(trackers, "n1", "stalled", seen_by="n1")
        assert (await readiness(trackers, "n1"))[0] == 503
        printed = await command("cluster", "status")
        assert "but changes wait" in printed and "n1: its disk is stalled" in printed
        cause = "server n1 cannot write to a disk that hangs, so sync has stopped"
        assert cause in await command("status") and cause in await command("group", "create", "second")

        disks["n1"].delay(0)
        await trackers.until_ready("n1")
        await client.create_group("third")


@pytest.mark.long
async def test_equally_slow_disks_only_cause_a_warning(tmp_path: Path) -> None:
    async with running(tmp_path, 3) as (trackers, disks):
        command = await registered(trackers)
        client = await log_in(trackers.client(), "ana", PASSWORD)
        before = await client.status()
        for disk in disks.values():
            disk.delay(6.0)

        numbers, revisions = itertools.count(), {before.revision}

        async def has_committed_five_more() -> bool:
            with pytest.raises(TrackerError):  # The write is committed only after this timeout.
                await client.with_timeout(1).create_group(f"group-{next(numbers)}")
            for node_id in trackers.nodes:
                status = await trackers.status(node_id)
                assert status is not None and (status.ready, status.term) == (True, before.term)
            revisions.add((await client.status()).revision)
            return len(revisions) > 5

        await until(has_committed_five_more, 100)
        printed = await command("cluster", "status")
        assert "One more node may fail: yes" in printed and "n2: its disk is slow" in printed
        assert "n1, n2 and n3 may time out on a slow disk." in await command("status")
        assert "the disk is slow" in trackers.nodes["n1"].log.read_text()


def test_a_scrape_leaves_out_the_metrics_of_a_disk_that_hangs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    collector = metrics.FolderMetrics(Trackers(tmp_path, 1).nodes["n1"].config.folder)
    released, disk_usage = threading.Event(), shutil.disk_usage
    calls: list[Path] = []

    def hanging(path: Path) -> object:
        calls.append(path)
        released.wait(30)
        return disk_usage(path)

    with monkeypatch.context() as patch:
        patch.setattr(shutil, "disk_usage", hanging)
        patch.setattr(metrics, "READ_SECONDS_MAX", 0.05, raising=False)
        assert [list(collector.collect()) for _ in range(3)] == [[], [], []]
    released.set()
    assert "trimaran_disk_free_bytes" in [metric.name for metric in collector.collect()]
    assert len(calls) == 1, "threads must not pile up behind the disk"


def test_the_doctor_reports_a_sync_that_hangs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = Trackers(tmp_path, 1).nodes["n1"].config.folder
    released = threading.Event()
    monkeypatch.setattr(folder_checks, "sync_data", lambda _: released.wait(5))
    monkeypatch.setattr(folder_checks, "_SYNCS_SECONDS_MAX", 0.05, raising=False)
    *_, finding = folder_checks.check_folder(folder, datetime.now(UTC))
    released.set()
    assert finding.state is folder_checks.Severity.BROKEN and "stalled" in finding.detail
