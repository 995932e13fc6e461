"""The parts of the running peer that the steps of the sync engine use."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from peer.download.context import DownloadContext
from peer.sync.copies import WorkingCopies
from peer.sync.exec_hooks.hooks import Hooks
from peer.sync.scanner import Scanner

if TYPE_CHECKING:
    from peer.sync.folders import Folders
    from peer.sync.reconciler import Reconciler
    from peer.sync.status.rollout import Rollout


class SyncContext(DownloadContext, Protocol):
    """`Engine` implements this protocol."""

    copies: WorkingCopies
    scanner: Scanner
    hooks: Hooks
    folders: Folders
    reconciler: Reconciler
    rollout: Rollout

    def is_in_replica(self, path: Path) -> bool: ...
