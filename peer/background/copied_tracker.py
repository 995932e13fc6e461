"""Keeps the tracker of a copied home from running as a second node with the same id. The two would both vote.

Such a tracker is set aside: its folder gets another name, so the home has no tracker any more. This needs the word of the
trackers that the node runs elsewhere, because the home may have the only one. Nothing is deleted. If both start at
once, neither finds the other here. Then neither takes part until one is set aside (`cluster/raft/running_processes.py`).
"""

from __future__ import annotations

import asyncio
import fcntl
import logging
import os
import signal
from contextlib import suppress
from pathlib import Path
from typing import Final, TextIO

from cluster.api.durable_files import sync_folder
from cluster.api.types import StatusAnswer
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from cluster.node.config import NodeConfig, load_config
from cluster.node.data_folder import ClusterIdentity
from trimaran.home import has_tracker, lock_holder, tracker_folder

log = logging.getLogger("trimaran.background")

ANSWER_SECONDS_MAX: Final = 2.0


def set_aside_folder(home: Path) -> Path:
    return home / "tracker-copy"


async def set_aside_if_it_runs_elsewhere(home: Path) -> None:
    """Call this before the home's tracker starts. It asks at its last address, and where the other trackers know it."""
    if not await asyncio.to_thread(has_tracker, home):
        return
    config = await asyncio.to_thread(load_config, tracker_folder(home), environment={})
    with await asyncio.to_thread(_open_lock, config) as lock:
        try:  # so that whatever answers is no process of this folder
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return
        asked = await asyncio.to_thread(_known_urls, config)
        answers = await _ask(config, asked)
        listed = {node.address for each in answers for node in each.nodes if node.id == config.node_id}
        answers += await _ask(config, listed - asked)
        if any(each.node == config.node_id for each in answers):
            await asyncio.to_thread(_set_aside, home)
        fcntl.flock(lock, fcntl.LOCK_UN)  # closing is not enough if another thread has forked meanwhile


async def set_aside_if_it_runs_twice(home: Path) -> None:
    """Call this when the home has turned out to be a copy. If both started at once, neither has found the other."""
    if (process := await asyncio.to_thread(lock_holder, tracker_folder(home))) is None:
        return
    config = await asyncio.to_thread(load_config, tracker_folder(home), environment={})
    if any(each.runs_twice for each in await _ask(config, {f"https://127.0.0.1:{config.http_listen.port}"})):
        with suppress(ProcessLookupError):
            os.kill(process.pid, signal.SIGKILL)  # in an orderly stop it would still take part
        await asyncio.to_thread(_set_aside, home)


def _open_lock(config: NodeConfig) -> TextIO:
    return open(os.open(config.folder.lock, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600))


def _known_urls(config: NodeConfig) -> set[str]:
    noted = config.folder.trackers
    return {config.http, *(noted.read_text().split() if noted.exists() else ())}


async def _ask(config: NodeConfig, urls: set[str]) -> list[StatusAnswer]:
    """Return the status of those trackers of the same cluster that answer at these URLs."""
    cluster_id = (await asyncio.to_thread(ClusterIdentity.load, config.folder)).cluster_id

    async def status_at(url: str) -> StatusAnswer | None:
        with suppress(TrackerError):
            async with TrackerClient([url], ca=config.folder.ca) as client:
                return await client.within(ANSWER_SECONDS_MAX).status(at=url)
        return None

    answers = await asyncio.gather(*map(status_at, urls))
    return [each for each in answers if each is not None and each.cluster_id == cluster_id]


def _set_aside(home: Path) -> None:
    folder = set_aside_folder(home)
    log.warning("the tracker of this home runs on another computer; its copy is set aside in %s", folder)
    while folder.exists():  # from an earlier time
        folder = folder.with_name(f"{folder.name}-next")
    tracker_folder(home).rename(folder)
    sync_folder(home)
