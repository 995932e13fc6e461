"""The parts of the running peer that the steps of the sync engine use."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from cluster.api.tasks import KeyedLocks
from peer.download.downloads import Downloads
from peer.download.space import DiskSpace
from peer.home.home import Home
from peer.home.state_db import StateDatabase
from peer.settings import Timings
from peer.sharing.fetcher import Fetcher
from peer.sharing.offers import Offers
from peer.storage.store import Store
from peer.storage.threads import FileThreads
from peer.storage.trash import Trash
from peer.swarm.swarm import Swarms
from peer.tracker.agent import TrackerAgent
from peer.tracker.trackers import Trackers

if TYPE_CHECKING:
    from peer.sync.copies import WorkingCopies
    from peer.sync.exec_hooks.hooks import Hooks
    from peer.sync.folders import Folders
    from peer.sync.reconciler import Reconciler
    from peer.sync.scanner import Scanner
    from peer.sync.status.rollout import Rollout

T = TypeVar("T")


class SyncContext(Protocol):
    """`Engine` implements this protocol."""

    signed_in_as: str
    records_owner: str
    peer_id: str
    cores: int
    timings: Timings
    home: Home
    database: StateDatabase
    store: Store
    trash: Trash
    space: DiskSpace
    offers: Offers
    fetcher: Fetcher
    downloads: Downloads
    client: Trackers
    agent: TrackerAgent
    swarms: Swarms
    file_threads: FileThreads
    scan_threads: FileThreads
    lock: KeyedLocks
    copies: WorkingCopies
    scanner: Scanner
    hooks: Hooks
    folders: Folders
    reconciler: Reconciler
    rollout: Rollout

    def run_in_background(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]: ...

    def is_in_replica(self, path: Path) -> bool: ...
