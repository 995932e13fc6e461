"""Fetches manifests for callers that cannot wait long, such as the web UI.

A fetch continues in the background after its caller has timed out, so that a later call succeeds.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Final

from cluster.api import types as t
from peer.download.downloads import Downloads
from peer.download.errors import share_label
from peer.manifest import Manifest
from peer.swarm.swarm import SwarmKey
from peer.tracker.credentials import Credentials
from trimaran.errors import UnfinishedError
from trimaran.tasks import TaskSet

PATIENCE_SECONDS: Final = 3.0  # The timeout while no peer sends the manifest.
SLOW_SECONDS_MAX: Final = 1800.0  # The timeout while a peer is sending it.
# The most fetches that continue in the background. The least recently requested one is cancelled first.
FETCHES_MAX: Final = 8
# How long a failed fetch is kept, so that the next call gets its error instead of starting over.
FAILURE_CACHE_SECONDS: Final = 20.0


@dataclass(eq=False)
class ManifestFetches:
    """The running manifest fetches. Use only from the event loop."""

    _credentials: Credentials
    _downloads: Downloads
    _tasks: TaskSet

    def __post_init__(self) -> None:
        # The fetches are in LRU order: the first entry is cancelled next.
        self._fetches: dict[SwarmKey, asyncio.Task[Manifest]] = {}

    async def manifest(self, file: t.FileView, seconds_max: float) -> Manifest:
        """Return the manifest of a version, waiting at most `seconds_max` for it.

        Concurrent calls share one fetch. Raises `TrimaranError`, with the code `still-fetching` on timeout.
        """
        key = self._credentials.require_group(file.group), file.manifest_id
        fetch = self._fetches.pop(key) if key in self._fetches else self._begin(key, file)
        self._fetches[key] = fetch
        await asyncio.wait([fetch], timeout=seconds_max)
        if fetch.done() and not fetch.cancelled():
            self._forget(key, fetch)
            return fetch.result()
        for oldest in list(self._fetches)[:-FETCHES_MAX]:
            self._fetches.pop(oldest).cancel()
        raise UnfinishedError(
            f"The file list of {share_label(file)} is still being fetched.",
            code="still-fetching",
            hint="Try again in a moment.",
        )

    def _begin(self, key: SwarmKey, file: t.FileView) -> asyncio.Task[Manifest]:
        def on_end(fetch: asyncio.Task[Manifest]) -> None:
            # A successful fetch need not be kept, because the next call finds the manifest in the store.
            if fetch.cancelled() or fetch.exception() is None:
                self._forget(key, fetch)
            else:
                fetch.get_loop().call_later(FAILURE_CACHE_SECONDS, self._forget, key, fetch)

        work = self._downloads.fetch_manifest(file, PATIENCE_SECONDS, slow_seconds_max=SLOW_SECONDS_MAX)
        fetch = self._tasks.start(work)
        fetch.add_done_callback(on_end)
        return fetch

    def _forget(self, key: SwarmKey, fetch: asyncio.Task[Manifest]) -> None:
        """Remove a fetch, unless a newer fetch has replaced it under the same key."""
        if self._fetches.get(key) is fetch:
            del self._fetches[key]
