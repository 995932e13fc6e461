"""Subscriptions to swarm changes, so that code waiting for a file's peers need not poll the trackers.

The trackers' events report only some new peers individually. For other changes, listeners are marked as outdated.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager

from cluster.api import types as t


class Listener:
    """The pending updates for one file version. The subscriber consumes and resets them."""

    def __init__(self, name: str, manifest_id: str) -> None:
        self.name = name
        self.manifest_id = manifest_id
        self.peers: dict[str, t.SwarmPeer] = {}  # Peers that have joined the swarm, by id.
        self.is_outdated = True  # True if the subscriber should query the trackers again.
        self.has_updates = asyncio.Event()


class SwarmListeners:
    """The registry of listeners. Use only from the event loop."""

    def __init__(self) -> None:
        self._listeners: dict[str, set[Listener]] = {}  # By group.

    @contextmanager
    def listen(self, group: str, name: str, manifest_id: str) -> Iterator[Listener]:
        """Subscribe to a file version. Do this before querying the trackers, so that no new peer is missed."""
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
                listener.has_updates.set()

    def mark_outdated(self, group: str, name: str | None = None) -> None:
        """Mark the listeners of a file as outdated, or those of the whole group if `name` is None."""
        for listener in self._listeners.get(group, ()):
            if name in (None, listener.name):
                listener.is_outdated = True
                listener.has_updates.set()
