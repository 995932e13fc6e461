"""The parts of the running peer that sharing, downloads and replicas use."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from peer.home.home import Home
from peer.home.state_db import StateDatabase
from peer.settings import Timings
from peer.sharing.memory_budget import MemoryBudget
from peer.sharing.server import PieceServer
from peer.storage.store import Store
from peer.storage.threads import FileThreads
from peer.storage.trash import Trash
from peer.swarm.authorization import Authorizer
from peer.swarm.client import PeerClient
from peer.swarm.connections import SwarmConnections
from peer.swarm.response_budget import ResponseBudget
from peer.swarm.swarm import Swarms
from peer.tracker.agent import TrackerAgent
from peer.tracker.trackers import Trackers

if TYPE_CHECKING:
    from peer.sharing.cleanup import Cleaner
    from peer.sharing.offers import Offers

T = TypeVar("T")


class SharingContext(Protocol):
    """The dependencies of the code that serves and fetches content. `Engine` implements this protocol."""

    signed_in_as: str  # The user name that the trackers and other peers know.
    records_owner: str  # The `user` of saved records. It is the same for all access keys.
    peer_id: str
    cores: int
    timings: Timings
    home: Home
    database: StateDatabase
    store: Store
    trash: Trash
    offers: Offers
    cleaner: Cleaner
    client: Trackers
    agent: TrackerAgent
    authorizer: Authorizer
    peer_client: PeerClient
    response_budget: ResponseBudget
    memory_budget: MemoryBudget
    swarms: Swarms
    connections: SwarmConnections
    server: PieceServer
    file_threads: FileThreads
    scan_threads: FileThreads  # Scans find local edits, so they must not queue behind downloads.
    piece_threads: ThreadPoolExecutor

    def run_in_background(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]: ...

    def lock(self, key: object) -> asyncio.Lock:
        """Return the lock for a key. It exists only while a task holds it or waits for it."""
