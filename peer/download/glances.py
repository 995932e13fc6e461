"""Manifests for a caller that cannot wait long: the page. The fetch outlasts the call, so that a later call succeeds."""

from __future__ import annotations

import asyncio
from typing import Final

from cluster.api import types as t
from peer.download.manager import DownloadManager
from peer.manifest import Manifest
from peer.sharing.catalog import SharingContext
from trimaran.errors import UnfinishedError

PATIENCE_SECONDS: Final = 3.0  # while no peer sends it
SLOW_SECONDS_MAX: Final = 1800.0  # while one does
FETCHES_MAX: Final = 8  # that go on after their calls; the one that was not asked for longest ends
FAILURE_KEPT_SECONDS: Final = 20.0  # so that the next call hears of it, and does not just begin again

_Key = tuple[int, str]  # the ids of the group and of the manifest


class Glances:
    def __init__(self, context: SharingContext, downloads: DownloadManager) -> None:
        self._context = context
        self._downloads = downloads
        self._fetches: dict[_Key, asyncio.Task[Manifest]] = {}  # the one that was asked for last is last

    async def manifest(self, file: t.FileView, seconds_max: float) -> Manifest:
        """Raises TrimaranError; with the code `still-fetching` when the time is over."""
        key = self._context.agent.credentials.require_group_id(file.group), file.manifest_id
        fetch = self._fetches.pop(key) if key in self._fetches else self._begin(key, file)
        self._fetches[key] = fetch
        await asyncio.wait([fetch], timeout=seconds_max)
        if fetch.done() and not fetch.cancelled():
            self._forget(key, fetch)
            return fetch.result()
        for oldest in list(self._fetches)[:-FETCHES_MAX]:
            self._fetches.pop(oldest).cancel()
        raise UnfinishedError(
            f"The manifest of {file.group}/{file.name} is still being fetched.",
            code="still-fetching",
            hint="Try again in a moment.",
        )

    def _begin(self, key: _Key, file: t.FileView) -> asyncio.Task[Manifest]:
        def on_end(fetch: asyncio.Task[Manifest]) -> None:
            if fetch.cancelled() or fetch.exception() is None:  # the store has the manifest
                self._forget(key, fetch)
            else:
                fetch.get_loop().call_later(FAILURE_KEPT_SECONDS, self._forget, key, fetch)

        work = self._downloads.fetch_manifest(file, PATIENCE_SECONDS, slow_seconds_max=SLOW_SECONDS_MAX)
        fetch = self._context.run_in_background(work)
        fetch.add_done_callback(on_end)
        return fetch

    def _forget(self, key: _Key, fetch: asyncio.Task[Manifest]) -> None:
        if self._fetches.get(key) is fetch:
            del self._fetches[key]
