"""Samples the test machine's load, so that the checkers can tell a slow tracker from an overloaded machine."""

from __future__ import annotations

import asyncio
import os
import resource

from chaos_tests.history import History, Load, Recorder

LOAD_SAMPLE_SECONDS = 0.5  # The sleeps are back to back, so any stall of the harness delays one of them.


async def sample_load(recorder: Recorder) -> None:
    """Record the load average and this event loop's lag, until cancelled."""
    while True:
        before = recorder.now_ns()
        await asyncio.sleep(LOAD_SAMPLE_SECONDS)
        late = (recorder.now_ns() - before) / 1e9 - LOAD_SAMPLE_SECONDS
        recorder.add(Load(at_ns=before, runnable=os.getloadavg()[0], late_seconds=late))


def describe_load(history: History) -> str:
    """Summarize the recorded load in one line."""
    late = sorted(load.late_seconds * 1000 for load in history.loads) or [0.0]
    runnable = [load.runnable for load in history.loads] or [0.0]
    return (
        f"{os.cpu_count()} CPUs, load average {min(runnable):.1f} to {max(runnable):.1f}, "
        f"event loop lag {late[len(late) // 2]:.0f} ms (median), {late[-1]:.0f} ms (max)"
    )


def describe_cpu_usage() -> str:
    """Summarize the CPU time of this process and its reaped children in one line."""
    own, others = (resource.getrusage(who) for who in (resource.RUSAGE_SELF, resource.RUSAGE_CHILDREN))
    seconds = [usage.ru_utime + usage.ru_stime for usage in (own, others)]
    return f"{seconds[0]:.0f} s by the harness and its clients, {seconds[1]:.0f} s by trackers, peers and commands"
