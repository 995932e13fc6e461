"""Derives the losses that a device has published before the guard asked, by comparing manifests."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping

from peer.home.records import PublishedLoss
from peer.manifest import Entry, FileEntry, FolderEntry, Manifest


def state_of(entry: Entry | None) -> bytes:
    """Return a value that is equal for entries with the same content, and empty if there is no entry."""
    if entry is None:
        return b""
    if isinstance(entry, FileEntry):
        return entry.file_hash
    return b"directory" if isinstance(entry, FolderEntry) else f"link to {entry.target}".encode()


def losses_between(
    parent: Manifest, manifest: Manifest, reverted_paths: Collection[str]
) -> Iterator[tuple[str, PublishedLoss]]:
    """Yield the paths that a version has deleted, emptied or reverted. A move is no loss."""
    added = manifest.entries_not_in(parent)
    arrived = {state_of(entry) for entry in added.values()}
    for path, old in parent.entries_not_in(manifest).items():
        new = added.get(path)
        if new is None:
            is_lost = not manifest.has_path(path) and state_of(old) not in arrived
        else:
            is_emptied = isinstance(new, FileEntry) and not new.size_bytes and state_of(new) != state_of(old)
            is_lost = is_emptied or path in reverted_paths
        if is_lost:
            yield path, PublishedLoss(state_of(old), state_of(new))


def with_later_loss(earlier: PublishedLoss | None, later: PublishedLoss) -> PublishedLoss:
    """Combine two losses of a path, such as a truncation and a deletion, unless something came between them."""
    return PublishedLoss(earlier.before, later.after) if earlier and earlier.after == later.before else later


def unchanged_in(manifest: Manifest, losses: Mapping[str, PublishedLoss]) -> dict[str, PublishedLoss]:
    """Return the losses whose paths are in a version as this device has left them."""
    return {
        path: loss
        for path, loss in losses.items()
        if state_of(manifest.entry_at(path)[0]) == loss.after and (loss.after or not manifest.has_path(path))
    }


def without_moves(
    losses: Mapping[str, PublishedLoss], earlier: Manifest, later: Manifest
) -> dict[str, PublishedLoss]:
    """Drop the deleted files that have arrived at a new path, because the halves of a move can be in two versions."""
    added = later.entries_not_in(earlier).items()
    arrived = {
        entry.file_hash
        for path, entry in added
        if isinstance(entry, FileEntry) and entry.size_bytes and not earlier.has_path(path)
    }
    return {path: loss for path, loss in losses.items() if loss.after or loss.before not in arrived}
