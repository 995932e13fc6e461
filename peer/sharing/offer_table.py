"""The table of offers, named `held`: the manifests that came from a group or were published here, and their local pieces.

Any member can publish any manifest id, so a manifest in the home proves nothing about who may have it. Only a
row in this table lets the peer serve a version to a group. `Offers` is the only writer. All functions block.
"""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum

import msgspec
from msgspec import Struct

from cluster.api import types as t
from peer.home.records import GroupKey
from peer.home.state_db import StateDatabase
from peer.swarm.swarm import SwarmKey


class OfferState(StrEnum):
    """What the trackers last said about an offered manifest. A withdrawn or pruned manifest has no row at all."""

    LISTED = "listed"
    REMOVED = "removed"  # Its share was deleted, and may be restored.
    ORPHANED = "orphaned"  # The trackers lost it when they were restored from a snapshot.


class OfferedManifest(Struct, kw_only=True, eq=False):
    """An offer, which is a row of the table: one manifest of one share. Rows are mutable, and compare by identity."""

    group: GroupKey
    # The versions with this manifest that were last seen in the share's history, oldest first. Never empty.
    # If none of them is listed any more, the content was withdrawn, even if a member has published the
    # manifest again.
    versions: list[t.FileView]
    era: int  # The group's era when those versions were last seen.
    # These two come from the manifest, because the trackers cannot verify what a publisher claims.
    pieces: int
    file_count: int
    changed_at: float  # The Unix time at which the manifest was received, or `state` last changed.
    have: bytes  # The bitfield of the pieces of which this device has any data.
    state: OfferState = OfferState.LISTED
    is_whole: bool = False  # This device has every file, unmodified.
    is_pinned: bool = False  # This device keeps the content for a tag, even without a working copy.

    @property
    def newest(self) -> t.FileView:
        return self.versions[-1]

    @property
    def share_id(self) -> int:
        return self.newest.share_id

    @property
    def manifest_id(self) -> str:
        return self.newest.manifest_id

    @property
    def swarm_key(self) -> SwarmKey:
        return self.group, self.manifest_id


_offer_decoder = msgspec.msgpack.Decoder(OfferedManifest)


def load_offered(database: StateDatabase, user: str) -> list[OfferedManifest]:
    rows = database.read("SELECT body FROM held WHERE user=?", (user,))
    return [_offer_decoder.decode(body) for (body,) in rows]


def save_offered(
    database: StateDatabase,
    user: str,
    saved: Iterable[OfferedManifest],
    deleted: Iterable[OfferedManifest] = (),
) -> None:
    """Delete and save rows in one transaction. Raises OSError if the disk is full."""

    def key(offer: OfferedManifest) -> tuple[str, str, int, str]:
        return user, str(offer.group), offer.share_id, offer.manifest_id

    with database.transaction() as sql:
        sql.executemany(
            "DELETE FROM held WHERE user=? AND group_key=? AND share_id=? AND manifest_id=?",
            map(key, deleted),
        )
        sql.executemany(
            "INSERT OR REPLACE INTO held VALUES (?, ?, ?, ?, ?)",
            ((*key(offer), msgspec.msgpack.encode(offer)) for offer in saved),
        )


def offered_manifest_ids(database: StateDatabase) -> set[str]:
    """Return the ids of the manifests that any user of the home offers."""
    return {manifest_id for (manifest_id,) in database.read("SELECT manifest_id FROM held", ())}
