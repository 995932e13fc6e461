"""A model of the trackers: one linear history with compare-and-set, which a restore can cut short."""

from __future__ import annotations

from typing import NamedTuple

from cluster.api import types as t
from peer.manifest import Manifest
from state_machine.recovery import REVISIONS_AHEAD

from .disk import TOP


class Request(NamedTuple):
    """A request to publish a version. Parent 0 creates the share."""

    author: str
    manifest: Manifest
    parent_id: int
    recovered: t.FileView | None = None
    is_automatic: bool = True
    skipped_after: int = 0


class Trackers:
    def __init__(self) -> None:
        self.era = 0
        self.revision = 0
        self.history: tuple[t.FileView, ...] = ()
        self.pruned: list[t.FileView] = []  # In this era.
        self.ever_pruned: list[t.FileView] = []  # A restore may list these again.
        self._number = 0  # Version numbers are never reused, so they give the true order of all versions.
        self._snapshot: tuple[int, tuple[t.FileView, ...]] = (0, ())

    @property
    def head(self) -> t.FileView | None:
        return self.history[-1] if self.history else None

    def publish(self, request: Request) -> t.FileView | None:
        """Return the new version, or the head if it has the same manifest. Return None if the head has moved."""
        head, manifest = self.head, request.manifest
        if head is not None and head.manifest_id == manifest.id:
            return head
        if not self.is_head(request.parent_id):
            return None
        self.revision += 1
        self._number += 1
        recovered = (request.recovered.era, request.recovered.version_id) if request.recovered else (0, 0)
        last_skip_id = 0
        if head is not None:
            recovered = recovered if request.recovered else (head.recovered_era, head.recovered_id)
            last_skip_id = self.revision if request.skipped_after else head.last_skip_id
        version = t.FileView(
            group="crew",
            name=TOP,
            kind=manifest.kind,
            size_bytes=manifest.size_bytes,
            pieces=manifest.pieces,
            piece_bytes=manifest.piece_bytes,
            manifest_id=manifest.id,
            seeders=0,
            leechers=0,
            shared_by=request.author,
            shared_at="",
            file_id=head.file_id if head else self.revision,
            version=self._number,
            version_id=self.revision,
            parent_id=head.version_id if head else 0,
            era=self.era,
            parent_era=head.era if head else 0,
            is_busy=bool(manifest.busy),
            is_automatic=request.is_automatic,
            skipped_after=request.skipped_after,
            last_skip_id=last_skip_id,
            recovered_era=recovered[0],
            recovered_id=recovered[1],
            modified_revision=self.revision,
        )
        self.history += (version,)
        return version

    def is_head(self, version_id: int) -> bool:
        return version_id == (self.head.version_id if self.head else 0)

    def prune(self, index: int) -> None:
        """Drop a version other than the head from the history, if a synced folder has published it."""
        if not self.history[index].is_automatic:
            return
        self.pruned.append(self.history[index])
        self.ever_pruned.append(self.history[index])
        self.history = self.history[:index] + self.history[index + 1 :]

    def save_snapshot(self) -> None:
        self._snapshot = (self.revision, self.history)

    def restore_snapshot(self) -> None:
        """Go back to the snapshot. Restoring one snapshot twice uses the ids of the lost shares and versions again."""
        self.revision, self.history = self._snapshot
        self.revision += REVISIONS_AHEAD
        self.era += 1
        self.pruned.clear()
