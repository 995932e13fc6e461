"""The wait of a `get` command until its download is complete. Meanwhile it reports the progress.

The manager calls `wait_for_completion`. It gives up when no peer that has the file can be reached for some time.
"""

from __future__ import annotations

import asyncio
from typing import Final

from peer.download import errors
from peer.download.download import Download
from peer.download.status import progress_of
from peer.strategy.events import WaitReason
from peer.tracker.agent import TrackerAgent
from trimaran.reports import OnProgress, State

PROGRESS_SECONDS: Final = 0.2  # between reports, while a download is young
PROGRESS_SECONDS_MAX: Final = 0.5
PROGRESS_SHARE: Final = 0.1  # the time between reports grows to this share of the time since the start
# A `get` in the foreground gives up after so long without progress and without peers.
ALONE_SECONDS: Final = 60.0
REPLACED_SECONDS: Final = 5.0  # every `get` gives up after so long, if the file has a new version


async def wait_for_completion(
    download: Download, agent: TrackerAgent, on_progress: OnProgress, *, patience_seconds: float | None
) -> None:
    """Return when the download is complete. Raises TrimaranError if it stops early.

    Stops the download after `patience_seconds` without progress and without peers. None: waits for ever, unless the
    file has a new version.
    """
    loop = asyncio.get_running_loop()
    started_at = moved_at = loop.time()
    previous_bytes = None
    while not download.is_idle:
        pause_seconds = max(PROGRESS_SECONDS, PROGRESS_SHARE * (loop.time() - started_at))
        await download.wait(min(pause_seconds, PROGRESS_SECONDS_MAX))
        progress = progress_of(download)
        on_progress(progress)
        is_replaced = _has_new_version(download, agent)
        # The connected peers also download the old version, and miss the same pieces.
        waiting = download.driver.waiting if download.driver is not None else None
        is_stuck = is_replaced and waiting is WaitReason.PIECES_MISSING
        if (
            progress.done_bytes != previous_bytes
            or (progress.peers and not is_stuck)
            or agent.trackers_unreachable
        ):
            moved_at, previous_bytes = loop.time(), progress.done_bytes
            continue
        limit_seconds = patience_seconds
        if is_replaced:
            limit_seconds = ALONE_SECONDS if is_stuck else REPLACED_SECONDS
        if limit_seconds is not None and loop.time() - moved_at > limit_seconds:
            await download.stop(State.WAITING, progress.message or WaitReason.NO_PEERS.value)
    # The command that stopped the download may run in this process. Without this wait, the process could end before it.
    await download.wait_for_command()
    if download.error is not None:
        raise download.error
    if download.state is State.WAITING and _has_new_version(download, agent):
        raise errors.replaced(download.record)
    if download.state is not State.COMPLETE:
        raise errors.not_complete(download.record)


def _has_new_version(download: Download, agent: TrackerAgent) -> bool:
    current = agent.cache.file(download.record.group, download.record.name)
    return current is not None and current.manifest_id != download.record.manifest_id
