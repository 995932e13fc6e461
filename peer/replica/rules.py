"""The rules by which a replica claims, downloads, releases and deletes a share.

They do no I/O, so that a test can run them through a simulated year.
"""

from __future__ import annotations

from collections.abc import Container
from enum import Enum, auto

from msgspec import Struct

from cluster.api import types as t
from trimaran.structs import FrozenStruct


class StoredVersion(Struct, kw_only=True):
    """A version that a replica stores, or has begun to download."""

    version_id: int
    number: int
    manifest_id: str
    shared_by: str = ""
    shared_at: str = ""  # RFC 3339.
    message: str = ""
    # The trackers listed the version in this era, at this revision of their state.
    era: int
    revision: int
    is_whole: bool = False  # All its objects are present and intact.
    was_whole: bool = False  # It has been whole at some time, even if it is damaged now.
    is_orphaned: bool = False  # The trackers have lost it, as after a restore from a snapshot.
    is_purged: bool = False  # It was orphaned, and the user has purged it.
    # The version was short-lived, so it may leave the trash early. None until it has a successor.
    is_intermediate: bool | None = None

    def is_same(self, listed: t.FileView) -> bool:
        """Whether `listed` is this version. The id alone may have been reused by another cluster."""
        return (self.version_id, self.manifest_id) == (listed.version_id, listed.manifest_id)


class LocalShareState(FrozenStruct):
    exists: bool = False  # The replica has a record of the share.
    whole: Container[str] = ()  # The ids of the manifests of which it has every file.
    was_whole: Container[str] = ()  # The same, including versions that have been damaged since.
    is_released: bool = False
    has_orphans: bool = False


class EvictionStep(Enum):
    """The two steps by which a replica gives up an over-replicated share."""

    RELEASE = auto()  # Ask the trackers to end the claim.
    DELETE = auto()  # The claim has ended. Delete the share after a grace period.


class StoreVersions(Struct, frozen=True):
    """Store the versions from the number `first` on. `missing` are those still to download, in that order."""

    first: int
    missing: list[t.FileView]


def next_replica_action(
    assignment: t.AssignmentView, local: LocalShareState
) -> StoreVersions | EvictionStep | None:
    """Return what a replica should do about a share, or None if there is nothing to do."""
    # Decide from the local state whether this copy is needed. The trackers know only what this replica has
    # announced, and nothing about the intact parts of a damaged version.
    own_numbers = {
        version.version
        for version in assignment.versions
        if version.manifest_id in local.whole or version.manifest_id in local.was_whole
    }
    is_needed = local.has_orphans or not own_numbers <= set(assignment.covered)
    if assignment.under_replicated is None and assignment.over_replicated and not is_needed:
        if assignment.first is not None:
            return EvictionStep.RELEASE
        return EvictionStep.DELETE if local.exists else None
    # Store the history from the oldest version that is either claimed already or under-replicated.
    candidates = [number for number in (assignment.first, assignment.under_replicated) if number is not None]
    if assignment.first is None and not local.is_released:
        # The trackers have lost the claim, because they were restored or the share was deleted for a while.
        candidates += [
            version.version for version in assignment.versions if version.manifest_id in local.whole
        ]
    if not candidates:
        return None
    first = min(candidates)
    missing = [
        version
        for version in reversed(assignment.versions)
        if version.version >= first and version.manifest_id not in local.whole
    ]
    # If the space runs out, the versions that are left out must be untagged ones.
    head = assignment.versions[-1]
    missing.sort(key=lambda version: version is not head and version.version not in head.tags.values())
    return StoreVersions(first, missing)
