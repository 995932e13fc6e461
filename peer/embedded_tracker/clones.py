"""Keeps the tracker of a cloned home from running as a second Raft node with the same id, which could vote twice.

The clone's data folder is renamed ("set aside"), never deleted, so that the home no longer has a tracker. This
happens only when a tracker confirms that the node runs elsewhere, because the home may hold the cluster's only node.
If both copies start at the same time, the check before the start misses the duplicate. The Raft layer then detects
it, and keeps both from participating until one is set aside.
"""

from __future__ import annotations

import asyncio
import logging
from itertools import chain
from pathlib import Path
from typing import Final, TextIO

from cluster.api.types import StatusResponse
from cluster.client.client import TrackerClient
from cluster.node.config import NodeConfig, load_config
from cluster.node.data_folder import ClusterIdentity
from trimaran.home import has_tracker, lock_holder, tracker_folder
from trimaran.system import locks, processes
from trimaran.system.durable_files import sync_folder
from trimaran.system.files import open_for_update
from trimaran.system.processes import has_open_file

log = logging.getLogger("trimaran.background")

RESPONSE_SECONDS_MAX: Final = 2.0


def disabled_clone_folder(home: Path) -> Path:
    """Return where a cloned tracker's data folder is moved to. Later copies get "-next" appended."""
    return home / "tracker-copy"


async def disable_if_running_elsewhere(home: Path) -> None:
    """Set the home's tracker aside if its node id is already running elsewhere. Call this before starting it.

    This probes the node's last address, the other known trackers, and the address that they list for the node.
    """
    if not await asyncio.to_thread(has_tracker, home):
        return
    config = await asyncio.to_thread(load_config, tracker_folder(home))
    with await asyncio.to_thread(_open_lock, config) as lock:
        try:  # Holding the lock ensures that any node that responds is not running from this folder.
            locks.lock(lock.fileno(), waits=False)
        except BlockingIOError:
            return
        book = await asyncio.to_thread(config.folder.address_book)
        asked = {config.http, *await asyncio.to_thread(config.folder.member_urls), *chain(*book.values())}
        answers = await _ask(config, asked)
        listed = {
            url
            for status in answers
            for node in status.nodes
            if node.id == config.node_id
            for url in node.urls
        }
        answers += await _ask(config, listed - asked)
        if any(status.node == config.node_id for status in answers):
            await asyncio.to_thread(_set_aside, home)
        locks.unlock(lock.fileno())


async def disable_if_duplicate(home: Path) -> None:
    """Kill the tracker and set it aside if it reports a duplicate. Call this only in a home that is a clone."""
    if (process := await asyncio.to_thread(lock_holder, tracker_folder(home))) is None:
        return
    config = await asyncio.to_thread(load_config, tracker_folder(home))
    if any(
        status.has_clone for status in await _ask(config, {f"https://127.0.0.1:{config.http_listen.port}"})
    ):
        if not await asyncio.to_thread(has_open_file, process.pid, config.folder.lock):
            return
        processes.kill(process.pid)  # During a graceful shutdown, the node would still take part in Raft.
        await asyncio.to_thread(_set_aside, home)


def _open_lock(config: NodeConfig) -> TextIO:
    return open(open_for_update(config.folder.lock))


async def _ask(config: NodeConfig, urls: set[str]) -> list[StatusResponse]:
    """Return the status of each tracker at these URLs that responds and belongs to the same cluster."""
    cluster_id = (await asyncio.to_thread(ClusterIdentity.load, config.folder)).cluster_id
    async with TrackerClient([config.http], ca=config.folder.ca) as client:
        answers = await asyncio.gather(*(client.probe(url, RESPONSE_SECONDS_MAX) for url in urls))
    return [status for status in answers if status is not None and status.cluster_id == cluster_id]


def _set_aside(home: Path) -> None:
    set_tracker_aside(home, disabled_clone_folder(home))


def set_tracker_aside(home: Path, folder: Path) -> None:
    """Rename the data folder of a stopped tracker, so that the home no longer has one. Blocks."""
    log.warning("this home's tracker was removed, or runs on another device; moving its data to %s", folder)
    while folder.exists():  # An earlier copy was set aside under this name.
        folder = folder.with_name(f"{folder.name}-next")
    tracker_folder(home).rename(folder)
    sync_folder(home)
