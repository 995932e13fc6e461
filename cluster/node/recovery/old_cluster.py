"""Notices that the cluster from which this one was restored is still running.

Its nodes may only have been out of reach when `tracker restore` looked for them.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final

from cluster.client.address_updates import STATUS_SECONDS_MAX
from cluster.client.client import TrackerClient
from cluster.node.data_folder import DataFolder
from cluster.service.service import Service
from trimaran.wall_clock import unix_ms

POLL_SECONDS: Final = 20.0
WATCH_SECONDS: Final = 90 * 86_400  # How long after the restore the old addresses are asked.


async def watch_old_cluster(folder: DataFolder, service: Service) -> None:
    """Keep `service.other_cluster` up to date. Returns at once unless this node was restored recently."""
    with suppress(FileNotFoundError):
        urls = folder.old_trackers.read_text(encoding="utf-8").split()
        until = folder.old_trackers.stat().st_mtime + WATCH_SECONDS
        while urls and unix_ms() / 1000 < until:
            async with TrackerClient(urls, ca=folder.ca) as client:
                answers = await asyncio.gather(*(client.probe(url, STATUS_SECONDS_MAX) for url in urls))
            service.other_cluster = sorted(
                {
                    status.node or ""
                    for status in answers
                    if status and status.cluster_id != service.settings.cluster_id
                }
            )
            await asyncio.sleep(POLL_SECONDS)
        service.other_cluster = []
