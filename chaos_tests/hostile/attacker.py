"""The attacker's process: runs all attacks concurrently and repeatedly, and reports what they achieved.

It reads a `Target` from the file named by its argument, and regularly prints a JSON line with the `AttackStats` of each attack.
It exits when an attack gets a response that it does not expect, so an API change cannot silently turn an attack into a no-op.
"""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from typing import Final

import aiohttp
import msgspec

from chaos_tests.hostile.attacks import ATTACKS, Attack, Context, Target, ThrottledError, is_transient
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError

PAUSE_SECONDS: Final = 0.05  # Between two rounds of one attack.
REPORT_SECONDS: Final = 0.25
DEADLINE_SECONDS: Final = 120.0  # A request with an unknown outcome would ruin the preparation of its attack.


class AttackStats(msgspec.Struct):
    hits: int = 0  # Requests that demonstrably reached the code under attack.
    throttled: int = 0  # Rounds that a rate limit or a dead tracker cut short.
    denied: int = 0  # Rounds that failed because the account or key lacks permission.


async def repeat(attack: Attack, tally: AttackStats) -> None:
    await attack.prepare()
    while True:
        try:
            tally.hits += await attack.attack_once()
        except ThrottledError:
            tally.throttled += 1
        except PermissionError:
            tally.denied += 1
        except TrackerError as error:
            if error.code in ("denied", "unauthenticated"):
                tally.denied += 1
            elif is_transient(error):
                tally.throttled += 1
            else:
                raise
        await asyncio.sleep(PAUSE_SECONDS)


async def report(tallies: dict[str, AttackStats]) -> None:
    while True:
        print(msgspec.json.encode(tallies).decode(), flush=True)
        await asyncio.sleep(REPORT_SECONDS)


async def main(target: Target) -> None:
    tallies = {name: AttackStats() for name in target.attacks}
    async with (
        TrackerClient(target.trackers, ca=Path(target.ca)) as client,
        aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as http,
        asyncio.TaskGroup() as tasks,
    ):
        context = Context(target, client.with_timeout(DEADLINE_SECONDS), http)
        tasks.create_task(report(tallies))
        for attack in ATTACKS:
            if attack.__name__ in tallies:
                tasks.create_task(repeat(attack(context), tallies[attack.__name__]))


if __name__ == "__main__":
    asyncio.run(main(msgspec.json.decode(Path(sys.argv[1]).read_bytes(), type=Target)))
