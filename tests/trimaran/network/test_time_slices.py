"""Tests that one caller's handlers cannot monopolize the event loop."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from aiohttp import web

from cluster.http import dispatcher
from testkit.trackers.in_memory import running
from testkit.waiting import until
from trimaran.network.time_slices import SLICE_SECONDS, TimeSlices


class Loop:
    """Counts the iterations of the event loop, and keeps a clock that only handlers advance."""

    def __init__(self) -> None:
        self.iteration, self.seconds = 0, 0.0
        self._tick()

    def _tick(self) -> None:
        self.iteration += 1
        self._next = asyncio.get_running_loop().call_soon(self._tick)

    def stop(self) -> None:
        self._next.cancel()


async def test_handlers_that_wake_together_run_in_slices_and_others_do_not_wait() -> None:
    loop, barrier = Loop(), asyncio.Event()
    slices = TimeSlices(lambda: loop.seconds)

    async def handler() -> int:
        await barrier.wait()
        loop.seconds += SLICE_SECONDS * 0.6
        return loop.iteration

    async def request(caller: str) -> int:
        return await slices.run(caller, handler())

    tasks = [asyncio.create_task(request(caller)) for caller in (*["flood"] * 500, "honest")]
    await asyncio.sleep(0)
    barrier.set()
    *flood, honest = await asyncio.gather(*tasks)
    loop.stop()
    assert max(Counter(flood).values()) <= 4
    assert honest == min(flood)


async def test_a_handler_that_waits_for_its_slice_can_be_cancelled_and_time_out() -> None:
    loop, ended = Loop(), []
    slices = TimeSlices(lambda: loop.seconds)

    async def handler() -> None:
        try:
            async with asyncio.timeout(0.01):
                while True:
                    loop.seconds += SLICE_SECONDS
                    await asyncio.sleep(0)
        except BaseException as error:
            ended.append(type(error))
            raise

    async def request() -> None:
        await slices.run("flood", handler())

    first = asyncio.create_task(request())
    await asyncio.sleep(0)
    first.cancel()
    await asyncio.gather(first, *(request() for _ in range(5)), return_exceptions=True)
    loop.stop()
    assert Counter(ended) == {asyncio.CancelledError: 1, TimeoutError: 5}


async def test_small_reads_of_one_user_are_sliced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    barrier, waiting, iterations = asyncio.Event(), [], []
    whoami = dispatcher.HANDLERS["whoami"]

    async def slow_read(service: object, request: object, operation: object) -> object:
        waiting.append(request)
        await barrier.wait()
        iterations.append(loop.iteration)
        sum(range(2_000_000))  # This takes far longer than a slice.
        return await whoami(service, request, operation)

    monkeypatch.setitem(dispatcher.HANDLERS, "whoami", slow_read)
    async with running(tmp_path) as trackers:
        login = await trackers.user("mal")
        path = dispatcher.BY_NAME["whoami"].path
        replies = asyncio.gather(*(trackers.call("GET", path, login=login) for _ in range(10)))
        await until(lambda: len(waiting) == 10)
        loop = Loop()
        barrier.set()
        assert {reply.status for reply in await replies} == {200}
        loop.stop()
    assert max(Counter(iterations).values()) <= 2


@pytest.mark.parametrize(
    ("path", "owner", "step", "status"),
    [
        ("/v1/unknown", web.UrlDispatcher, "resolve", 404),
        ("/v1/logins/current", dispatcher, "presented_login", 401),
    ],
)
async def test_routing_and_authentication_of_unauthenticated_clients_are_sliced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, path: str, owner: type, step: str, status: int
) -> None:
    requests_by_iteration: dict[int, set[object]] = {}
    original = getattr(owner, step)

    def slow_step(*arguments: Any, **options: Any) -> Any:
        requests_by_iteration.setdefault(loop.iteration, set()).add(asyncio.current_task())
        sum(range(500_000))  # This takes longer than a slice.
        return original(*arguments, **options)

    async with running(tmp_path) as trackers:
        monkeypatch.setattr(owner, step, slow_step)
        loop = Loop()
        replies = await asyncio.gather(*(trackers.call("GET", path) for _ in range(10)))
        loop.stop()
    assert {reply.status for reply in replies} == {status}
    assert max(map(len, requests_by_iteration.values())) <= 3


async def test_the_path_length_limit_allows_the_longest_names(tmp_path: Path) -> None:
    longest_name = "\N{ROCKET}" * 64
    async with running(tmp_path) as trackers:
        longest = await trackers.call("PUT", f"/v1/groups/{longest_name}/members/{longest_name}")
        too_long = await trackers.call("GET", f"/v1/groups/{'a' * 3_000}/files")
    assert (longest.code, too_long.code) == ("unauthenticated", "invalid")


async def test_floods_of_several_callers_share_one_slice() -> None:
    loop = Loop()
    slices = TimeSlices(lambda: loop.seconds)

    async def handler() -> int:
        loop.seconds += SLICE_SECONDS * 0.3
        return loop.iteration

    async def request(caller: int) -> int:
        return await slices.run(caller, handler())

    _first, *later = Counter(await asyncio.gather(*(request(number % 4) for number in range(200)))).values()
    loop.stop()
    assert max(later) == 4
