"""Tests the helpers for asyncio tasks."""

import asyncio

import pytest

from trimaran.tasks import finish_even_if_cancelled, shielded


async def test_work_that_fails_after_its_caller_was_cancelled_logs_nothing(
    caplog: pytest.LogCaptureFixture,
) -> None:
    must_hurry = asyncio.Event()

    async def work() -> None:
        await must_hurry.wait()
        raise OSError("The file is in use.")

    caller = asyncio.create_task(finish_even_if_cancelled(work(), must_hurry.set))
    await asyncio.sleep(0)
    caller.cancel()
    with pytest.raises(asyncio.CancelledError):
        await caller
    assert not caplog.records


async def test_a_shared_future_outlives_a_cancelled_waiter_and_fails_only_the_other(
    caplog: pytest.LogCaptureFixture,
) -> None:
    lookup: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    impatient, patient = (asyncio.create_task(shielded(lookup)) for _ in range(2))
    await asyncio.sleep(0)
    impatient.cancel()
    with pytest.raises(asyncio.CancelledError):
        await impatient
    lookup.set_exception(OSError("No such host."))
    with pytest.raises(OSError, match="No such host"):
        await patient
    assert not caplog.records
