"""The order in which downloads get a slot."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

from peer.download.queue import DownloadQueue
from peer.settings import Timings
from testkit.waiting import until


async def test_started_downloads_go_first_then_the_smallest_and_failed_ones_last() -> None:
    queue, order = DownloadQueue(1, Timings(stall_seconds=0.04)), []
    downloads = {
        name: Mock(account="sync", is_stalled=False, version=Mock(shared_by="ana", size_bytes=size_bytes))
        for name, size_bytes in {"started": 900, "blocker": 800, "large": 50, "failed": 1, "small": 5}.items()
    }
    may_end = {name: asyncio.Event() for name in downloads}

    async def run(name: str) -> None:
        async with queue.wait_for_slot(downloads[name], has_failed=name == "failed"):
            order.append(name)
            await may_end[name].wait()

    started = downloads["started"]
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(run("started"))
        await until(lambda: order == ["started"])
        started.is_stalled = True
        tasks.create_task(run("blocker"))
        await until(lambda: order == ["started", "blocker"])
        for name in ("large", "failed", "small"):
            tasks.create_task(run(name))
            may_end[name].set()

        def set_held(is_held: bool) -> None:
            if not is_held and not may_end["started"].is_set():
                order.append("resumed")
                may_end["started"].set()

        started.is_stalled, started.set_suspended = False, Mock(side_effect=set_held)
        await until(lambda: started.set_suspended.called)
        may_end["blocker"].set()
    assert order[2:] == ["resumed", "small", "large", "failed"]
