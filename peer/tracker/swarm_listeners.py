"""What the group watch has heard of the files for whose peers something waits. The fetcher listens, and so asks rarely."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from cluster.api import types as t


class Listener:
    """The news of one version. Its owner takes them."""

    def __init__(self, name: str, manifest_id: str) -> None:
        self.name = name
        self.manifest_id = manifest_id
        self.peers: dict[str, t.SwarmPeer] = {}  # by id: those that have come
        self.is_outdated = True  # the trackers may say something else than in their last answer
        self.has_news = asyncio.Event()

    async def wait(self, seconds: float) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self.has_news.wait()


class SwarmListeners:
    """For the event loop only."""

    def __init__(self) -> None:
        self._listeners: dict[str, set[Listener]] = {}  # by group

    @contextmanager
    def listen(self, group: str, name: str, manifest_id: str) -> Iterator[Listener]:
        """Listen before asking the trackers. Then no peer can come between their answer and the wait."""
        listener = Listener(name, manifest_id)
        self._listeners.setdefault(group, set()).add(listener)
        try:
            yield listener
        finally:
            self._listeners[group].remove(listener)
            if not self._listeners[group]:
                del self._listeners[group]

    def peer_joined(self, group: str, manifest_id: str, peer: t.SwarmPeer) -> None:
        for listener in self._listeners.get(group, ()):
            if listener.manifest_id == manifest_id and len(listener.peers) < t.SWARM_SAMPLE_PEERS:
                listener.peers[peer.peer_id] = peer
                listener.has_news.set()

    def outdate(self, group: str, name: str | None = None) -> None:
        """A file has changed, or its swarm has. Without `name`, that may be any file of the group."""
        for listener in self._listeners.get(group, ()):
            if name in (None, listener.name):
                listener.is_outdated = True
                listener.has_news.set()
