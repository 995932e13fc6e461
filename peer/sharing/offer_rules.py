"""The state that a version's fate gives its row in `Offers`, when a row expires, and which files that affects."""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from cluster.api import types as t
from peer.manifest import Page
from peer.sharing.offer_table import OfferedManifest, OfferState
from peer.storage.store import Store
from peer.tracker.group_view import GroupView
from peer.version_fates import Fate, fate_of_offer
from state_machine import limits

# Without a working copy, how long the row of a deleted share stays, and how long a row without pieces stays.
UNLISTED_RETENTION_SECONDS: Final = limits.REMOVED_RETENTION_MS / 1000
EMPTY_RETENTION_SECONDS: Final = 86_400.0


def hashes_only_in(store: Store, manifest_ids: Sequence[str], other_ids: Sequence[str]) -> set[bytes]:
    """Return the file hashes that are in these manifests, but in none of the others. Blocks."""
    if not manifest_ids:
        return set()
    others = {page.hash for page in _pages_of(store, other_ids)}
    pages = (page for page in _pages_of(store, manifest_ids) if page.hash not in others)
    return hashes_missing_from(
        store, {entry.file_hash for page in pages for entry in page.entries.files}, other_ids
    )


def hashes_missing_from(store: Store, file_hashes: set[bytes], manifest_ids: Sequence[str]) -> set[bytes]:
    """Return those of the file hashes that none of these manifests has, as far as they are saved. Blocks."""
    found = {hash(file_hash): file_hash for file_hash in file_hashes}
    pages = {page.hash: page.fingerprints for page in _pages_of(store, manifest_ids if found else ())}
    return {found[fingerprint] for fingerprint in set(found).difference(*pages.values())}


def _pages_of(store: Store, manifest_ids: Iterable[str]) -> Iterator[Page]:
    return (page for manifest in map(store.manifest, manifest_ids) if manifest for page in manifest.pages)


def next_state(
    offer: OfferedManifest, listed: Sequence[t.FileView], history: Sequence[t.FileView], view: GroupView
) -> OfferState | None:
    """Return the state of a row, or None if its versions were withdrawn or pruned.

    `history` is empty if the group has no such share. `listed` are the versions in it that have the row's
    manifest.
    """
    match fate_of_offer(
        offer.versions, listed, history, seen_era=offer.era, era=view.era, revision=view.revision
    ):
        case None:
            return offer.state
        case Fate.LISTED:
            return OfferState.LISTED
        case Fate.LOST:
            return OfferState.REMOVED if offer.state is OfferState.REMOVED else OfferState.ORPHANED
        case Fate.DELETED:
            return OfferState.REMOVED
        case Fate.PRUNED | Fate.PRUNED_OR_WITHDRAWN:
            return None


def version_labels(versions: Iterable[t.FileView]) -> list[tuple[int, str, int]]:
    """Return the fields of versions whose change requires a save. Peer counts change too often for that."""
    return [(version.version_id, version.name, version.version) for version in versions]


def has_expired(offer: OfferedManifest) -> bool:
    """Return whether a row has been unlisted, or has no pieces, and is past its retention period."""
    age_seconds = time.time() - offer.changed_at
    if offer.state is not OfferState.LISTED:
        return age_seconds > UNLISTED_RETENTION_SECONDS
    return not offer.is_whole and not any(offer.have) and age_seconds > EMPTY_RETENTION_SECONDS
