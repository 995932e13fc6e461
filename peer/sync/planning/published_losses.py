"""Derives the losses that a device has published before the guard asked, by comparing manifests."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping

from peer.home.records import PublishedLoss
from peer.manifest import Entry, FileEntry, FolderEntry, Manifest
from peer.sync.planning.deletions import entry_changes, fingerprints, pair_moved


def state_of(entry: Entry | None) -> bytes:
    """Return a value that is equal for entries with the same content, and empty if there is no entry."""
    if entry is None:
        return b""
    if isinstance(entry, FileEntry):
        return entry.file_hash
    return b"directory" if isinstance(entry, FolderEntry) else f"link to {entry.target}".encode()


def losses_between(
    parent: Manifest, manifest: Manifest, reverted_paths: Collection[str]
) -> Iterator[tuple[Entry, PublishedLoss]]:
    """Yield the entries that a version has deleted, emptied or reverted. A move is no loss."""
    deleted, written = entry_changes(parent, manifest).deleted, manifest.entries_not_in(parent)
    for path, old in parent.entries_not_in(manifest).items():
        new = written.get(path)
        is_emptied = isinstance(new, FileEntry) and not new.size_bytes and state_of(new) != state_of(old)
        if path in deleted or is_emptied or (new is not None and path in reverted_paths):
            yield old, PublishedLoss(state_of(old), state_of(new))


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


def moved_across_versions(deleted: Iterable[tuple[Entry, Manifest]], later: Manifest) -> set[str]:
    """Return the paths of the deleted entries that are at a new path in `later`. A move can take two versions.

    `deleted` has each entry with the last manifest that had it, oldest first. A path is new if the manifest lacks it
    from which that content was first deleted.
    """
    first_manifests: dict[bytes, Manifest] = {}
    by_manifest: dict[str, dict[str, Entry]] = {}
    for entry, manifest in deleted:
        first = first_manifests.setdefault(state_of(entry), manifest)
        by_manifest.setdefault(first.id, {})[entry.path] = entry
    manifests = {manifest.id: manifest for manifest in first_manifests.values()}
    return {
        path for key, entries in by_manifest.items() for path in _moved_since(entries, manifests[key], later)
    }


def _moved_since(deleted: Mapping[str, Entry], earlier: Manifest, later: Manifest) -> set[str]:
    added = {
        path: entry for path, entry in later.entries_not_in(earlier).items() if not earlier.has_path(path)
    }
    # A file that has moved within one version has used up its new path.
    others = {
        path: entry
        for path, entry in earlier.entries_not_in(later).items()
        if path not in deleted and not later.has_path(path)
    }
    for destination in pair_moved(fingerprints(others), fingerprints(added)).values():
        del added[destination]
    return set(pair_moved(fingerprints(deleted), fingerprints(added)))
