"""The wait of a `get` command until its download is complete. Meanwhile it reports the progress.

The manager calls `wait_for_completion`. It gives up when no peer that has the file can be reached for some time.
"""

from __future__ import annotations

import asyncio
from typing import Final

from peer.download import errors
from peer.download.download import Download, DownloadContext
from peer.download.status import progress_of
from peer.strategy.events import WaitReason
from peer.tracker.agent import TrackerAgent
from trimaran.reports import OnProgress, State

PROGRESS_SECONDS: Final = 0.2  # between reports, while a download is young
PROGRESS_SECONDS_MAX: Final = 0.5
PROGRESS_SHARE: Final = 0.1  # the time between reports grows to this share of the time since the start


class NewerVersionError(Exception):
    """No peer has the version that was asked for as the current one, and the group has a newer one."""


async def wait_for_completion(
    download: Download, context: DownloadContext, on_progress: OnProgress, patience_seconds: float | None
) -> None:
    """Return when the download is complete. Raises TrimaranError if it stops early.

    Stops the download after `patience_seconds` without progress and without peers. None: waits for ever. Raises
    NewerVersionError, and lets the download run.
    """
    loop, agent = asyncio.get_running_loop(), context.agent
    started_at = moved_at = loop.time()
    previous_bytes = None
    while not download.is_idle:
        pause_seconds = max(PROGRESS_SECONDS, PROGRESS_SHARE * (loop.time() - started_at))
        await download.wait(min(pause_seconds, PROGRESS_SECONDS_MAX))
        progress = progress_of(download)
        on_progress(progress)
        is_replaced = not download.update.is_pinned and _has_new_version(download, agent)
        # The connected peers also download the old version, and miss the same pieces.
        is_stuck = (
            is_replaced
            and download.driver is not None
            and download.driver.waiting is WaitReason.PIECES_MISSING
        )
        if (
            progress.done_bytes != previous_bytes
            or progress.state in (State.VERIFYING, State.QUEUED)
            or download.is_behind_other
            or (progress.peers and not is_stuck)
            or agent.trackers_unreachable
        ):
            moved_at, previous_bytes = loop.time(), progress.done_bytes
        elif is_replaced and loop.time() - moved_at > context.timings.superseded_seconds:
            raise NewerVersionError
        elif patience_seconds is not None and loop.time() - moved_at > patience_seconds:
            await download.stop(State.WAITING, progress.message or WaitReason.NO_PEERS.value)
    if download.error is not None:
        is_unlisted = download.error.code == "not-found" and not download.update.is_pinned
        raise NewerVersionError if is_unlisted and _has_new_version(download, agent) else download.error
    if download.state is not State.COMPLETE:
        raise errors.not_complete(download.copy, download.update)


def _has_new_version(download: Download, agent: TrackerAgent) -> bool:
    current = agent.cache.file(download.copy.group.name, download.copy.name)
    return current is not None and current.version > download.update.version.number
