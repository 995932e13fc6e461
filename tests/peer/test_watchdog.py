"""The watchdog tells a stalled task from one that is idle, slow or queued."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import AsyncIterator
from contextlib import closing, suppress
from unittest.mock import Mock

import pytest

from peer.storage.threads import FileThreads, OnRead
from peer.supervision.stacks import idle
from peer.supervision.supervisor import Supervisor
from peer.supervision.watchdog import STALLED_SAMPLES, Watchdog
from testkit.waiting import until
from trimaran.tasks import cancel_and_wait, finish_even_if_cancelled, wait_for_event


@pytest.fixture
async def tasks(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Supervisor]:
    """A supervisor whose watchdog samples only when a test calls `sample`."""
    monkeypatch.setattr("peer.supervision.supervisor.RESTART_SECONDS", 0.01)
    supervisor = Supervisor(Watchdog(interval_seconds=3600))
    supervisor.watchdog.on_stuck = Mock()
    yield supervisor
    await cancel_and_wait(*supervisor)


async def sample(tasks: Supervisor, count: int = STALLED_SAMPLES + 1) -> None:
    for _ in range(count):
        await asyncio.sleep(0)
        tasks.watchdog._sample_all()


async def test_waiting_for_work_is_no_stall(tasks: Supervisor) -> None:
    tasks.supervise("a timer", lambda: asyncio.sleep(3600))
    tasks.supervise("a queue", lambda: wait_for_event(asyncio.Event()))
    tasks.supervise("a stream", lambda: idle(asyncio.Future()))
    await sample(tasks, 3 * STALLED_SAMPLES)
    assert tasks.watchdog.problems() == []


async def test_a_deadlocked_service_is_named_and_restarted(
    tasks: Supervisor, caplog: pytest.LogCaptureFixture
) -> None:
    lock, starts = asyncio.Lock(), []

    async def deadlock() -> None:
        starts.append(True)
        async with lock, lock:
            pass

    tasks.supervise("the mover", deadlock, scope="/data/photos")
    await sample(tasks)
    for path in ("", "/data", "/data/photos", "/data/photos/2026"):
        assert tasks.watchdog.problems(path) == ["the mover has hung"]
    assert tasks.watchdog.problems("/data/photo") == []
    assert "async with lock, lock" in caplog.text
    await until(lambda: len(starts) == 2)
    tasks.watchdog.on_stuck.assert_not_called()


async def test_a_long_job_stalls_neither_its_owner_nor_the_queue_behind_it(tasks: Supervisor) -> None:
    lock, reads, is_done = asyncio.Lock(), [0], threading.Event()

    def read(on_read: OnRead) -> None:
        while not is_done.is_set():
            on_read(1)
            reads[0] += 1
            time.sleep(0.001)

    async def service() -> None:
        async with lock:
            await threads.run(read, author=None)

    with closing(FileThreads(4)) as threads:
        tasks.supervise("the first", service)
        tasks.supervise("the second", service)
        for _ in range(3 * STALLED_SAMPLES):
            await until(lambda before=reads[0]: reads[0] > before + 1)
            await sample(tasks, 1)
            assert tasks.watchdog.problems() == []
        is_done.set()


async def test_a_task_that_does_not_stop_is_stuck_unless_a_disk_may_be_the_cause(tasks: Supervisor) -> None:
    has_started, disk_responds = threading.Event(), threading.Event()

    def write(_: OnRead) -> None:
        has_started.set()
        disk_responds.wait()

    async def ignore_cancellation() -> None:
        with suppress(asyncio.CancelledError):
            await asyncio.Future()
        await idle(asyncio.Future())

    with closing(FileThreads(4)) as threads:
        writer = tasks.supervise("the writer", lambda: threads.run(write, author=None))
        watcher = tasks.supervise("the watcher", ignore_cancellation)
        try:
            await until(has_started.is_set)
            writer.cancel()
            watcher.cancel()
            await until(lambda: tasks.watchdog._sample_all() or len(tasks.watchdog.problems()) == 2)
            assert set(tasks.watchdog.problems()) == {
                "the writer is waiting for a disk that does not respond",
                "the watcher does not stop",
            }
            tasks.watchdog.on_stuck.assert_not_called()
        finally:
            disk_responds.set()
        await asyncio.wait({writer})
    await sample(tasks, 1)
    tasks.watchdog.on_stuck.assert_called_once()


async def test_a_service_that_fails_while_it_is_cancelled_is_not_restarted(tasks: Supervisor) -> None:
    async def fail_in_cleanup() -> None:
        try:
            await asyncio.Future()
        finally:
            raise ValueError

    task = tasks.supervise("the cleaner", fail_in_cleanup)
    await asyncio.sleep(0)
    await cancel_and_wait(task)
    assert task.cancelled()


async def test_a_persistent_failure_stays_named_and_is_logged_once(
    tasks: Supervisor, caplog: pytest.LogCaptureFixture
) -> None:
    starts = []

    async def fail() -> None:
        starts.append(True)
        if len(starts) < 5:
            raise ValueError("a secret")
        await asyncio.sleep(3600)

    tasks.supervise("the saver", fail)
    await until(lambda: len(starts) == 5)
    assert tasks.watchdog.problems() == [
        "the saver has failed, and is being restarted: unexpected error (ValueError)"
    ]
    assert len(caplog.records) == 1


async def test_an_operation_that_is_slow_to_stop_is_only_named(tasks: Supervisor) -> None:
    response = asyncio.Future[None]()

    async def step() -> None:
        with tasks.watchdog.watching("the step"):
            await finish_even_if_cancelled(response)

    task = tasks.start(step())
    await asyncio.sleep(0)
    task.cancel()
    await sample(tasks, 2 * STALLED_SAMPLES)
    problems = tasks.watchdog.problems()
    response.set_result(None)
    assert problems == ["the step does not stop"]
    tasks.watchdog.on_stuck.assert_not_called()
