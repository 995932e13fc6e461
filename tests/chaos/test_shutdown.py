"""A long-running test program cleans up after a signal, and stubborn tasks are cancelled."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
from pathlib import Path

from chaos_tests import shutdown

ROOT = Path(__file__).parents[2]
PROGRAM = """
import asyncio, sys
from chaos_tests import shutdown
async def main():
    try:
        print("up", flush=True)
        await asyncio.sleep(60)
    finally:
        print("ending", flush=True)
        await asyncio.to_thread(sys.stdin.read)  # Block until the test has sent its signals
        print("tidy", flush=True)
shutdown.run(main())
"""


def test_repeated_signals_do_not_interrupt_the_cleanup() -> None:
    program = subprocess.Popen(
        [sys.executable, "-c", PROGRAM], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=ROOT
    )
    assert program.stdout is not None
    assert program.stdout.readline() == "up\n"
    program.send_signal(signal.SIGTERM)
    assert program.stdout.readline() == "ending\n"
    program.send_signal(signal.SIGTERM)
    program.send_signal(signal.SIGINT)
    assert program.communicate(timeout=20)[0] == "tidy\n"
    assert program.returncode == 128 + signal.SIGTERM


async def test_a_task_that_swallows_cancellations_is_still_stopped() -> None:
    cancellations = 0

    async def stubborn() -> None:
        nonlocal cancellations
        while True:
            try:
                await asyncio.sleep(60)
            except asyncio.CancelledError:
                cancellations += 1
                if cancellations == 3:
                    raise

    async def broken() -> None:
        raise ValueError("harness failure")

    tasks = [asyncio.create_task(stubborn()), asyncio.create_task(broken())]
    await asyncio.sleep(0)
    raised = await asyncio.wait_for(shutdown.end(tasks), 10)
    assert [str(error) for error in raised] == ["harness failure"]
    assert cancellations == 3
