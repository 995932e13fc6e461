"""Measures a rolling restart under load: each node in turn is stopped gracefully and started again.

Writers publish files through the real client, with its usual retries. The results are the number of requests that
failed for the caller, the number of acknowledged writes that were lost, and the slowest write.
"""

from __future__ import annotations

import asyncio
import time

from benchmarks.clusters.cluster import ask
from benchmarks.clusters.trimaran import Trimaran
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from state_machine.commands import PublishVersion
from testkit.processes import wait_until

WRITERS = 8
BETWEEN_SECONDS = 2.0


class _Writer:
    def __init__(self, client: TrackerClient, number: int) -> None:
        self._client = client
        self._prefix = f"rolling-{number}"
        self.acknowledged: dict[str, str] = {}
        self.failed = 0
        self.slowest_seconds = 0.0

    async def run(self) -> None:
        number = 0
        while True:
            number += 1
            name, manifest_id = f"{self._prefix}-{number % 200}", f"{number:064x}"
            version = PublishVersion(
                "bench", name, kind="file", size_bytes=1, pieces=1, piece_bytes=262_144,
                manifest_id=manifest_id, replace=True,
            )  # fmt: skip
            started_at = time.monotonic()
            try:
                await self._client.publish_file(version)
            except TrackerError:
                self.failed += 1
            else:
                self.acknowledged[name] = manifest_id
            self.slowest_seconds = max(self.slowest_seconds, time.monotonic() - started_at)


def measure(cluster: Trimaran) -> dict[str, float]:
    return asyncio.run(_measure(cluster))


async def _measure(cluster: Trimaran) -> dict[str, float]:
    async with TrackerClient(cluster.urls, ca=cluster.ca) as client:
        user = client.with_login(cluster.login)
        writers = [_Writer(user, number) for number in range(WRITERS)]
        tasks = [asyncio.create_task(writer.run()) for writer in writers]
        try:
            for number in range(len(cluster.urls)):
                await asyncio.sleep(BETWEEN_SECONDS)
                await asyncio.to_thread(_restart, cluster, number)
            await asyncio.sleep(BETWEEN_SECONDS)
        finally:
            for task in tasks:
                task.cancel()
            outcomes = await asyncio.gather(*tasks, return_exceptions=True)
        for outcome in outcomes:
            if isinstance(outcome, Exception):
                raise outcome
        found = {file.name: file.manifest_id for file in (await user.list_files("bench")).files}
    lost = sum(
        # A newer value is fine: a write that was in flight when its writer was cancelled may have committed.
        int(found.get(name, "0"), 16) < int(manifest_id, 16)
        for writer in writers
        for name, manifest_id in writer.acknowledged.items()
    )
    return {
        "restarts": len(cluster.urls),
        "failed_requests": sum(writer.failed for writer in writers),
        "lost_writes": lost,
        "slowest_write_seconds": round(max(writer.slowest_seconds for writer in writers), 3),
    }


def _restart(cluster: Trimaran, number: int) -> None:
    cluster.nodes[number].stop(30)
    cluster.restart(number)
    wait_until(
        lambda: ask(f"{cluster.urls[number]}/v1/status", seconds=1)[1].get("ready") is True,
        60,
        f"node {number} is ready again",
        [cluster.nodes[number]],
    )
