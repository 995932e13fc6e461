"""What a replica does about one file: claim it, fetch a version, release it, or delete it.

`replica.py` applies these rules. They do no I/O, so that a simulation can run them for a year.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator
from enum import Enum, auto

from msgspec import Struct

from cluster.api import types as t
from peer.home.records import ReplicaVersion


class Held(Struct, frozen=True, kw_only=True):
    """What a replica has of a file."""

    exists: bool = False  # it has begun to fetch the file
    whole: Container[str] = ()  # ids of the manifests of which it has all files
    was_whole: Container[str] = ()  # and of those that it has had whole; some may be damaged now
    is_placed: bool = False  # the current version is there as plain files
    is_released: bool = False
    has_forgotten: bool = False  # versions that the trackers do not know


class Leave(Enum):
    RELEASE = auto()  # ask the trackers to end the claim
    DELETE = auto()  # they have: delete the file, after a wait


class Take(Struct, frozen=True):
    """Hold the versions from the number `first` on. `fetch` is the next one to get, if any can be got now."""

    first: int
    fetch: t.FileView | None


def decide(
    assignment: t.AssignmentView, held: Held, may_fetch: Callable[[t.FileView], bool]
) -> Take | Leave | None:
    """The current version is fetched first, and then the earlier ones, the newest first."""
    # The trackers know only what this replica has announced, and nothing of the sound parts of a damaged version.
    own = (
        each
        for each in assignment.versions
        if each.manifest_id in held.whole or each.manifest_id in held.was_whole
    )
    is_needed = held.has_forgotten or not {each.version for each in own} <= set(assignment.covered)
    if assignment.under_replicated is None and assignment.over_replicated and not is_needed:
        if assignment.first is not None:
            return Leave.RELEASE
        return Leave.DELETE if held.exists else None
    firsts = [number for number in (assignment.first, assignment.under_replicated) if number is not None]
    if assignment.first is None and not held.is_released:  # the trackers have forgotten its claim
        firsts += [each.version for each in assignment.versions if each.manifest_id in held.whole]
    if not firsts:
        return None
    return Take(min(firsts), next(filter(may_fetch, lacking(assignment, held, min(firsts))), None))


def lacking(assignment: t.AssignmentView, held: Held, first: int) -> Iterator[t.FileView]:
    """Return the versions that are still to be fetched, the newest first."""
    current = assignment.versions[-1]
    return (
        each
        for each in reversed(assignment.versions)
        if each.version >= first
        and (each.manifest_id not in held.whole or (each is current and not held.is_placed))
    )


def may_interrupt(file: t.FileView, running: t.FileView) -> bool:
    """Whether a version takes turns with the one that is being fetched. A member's own earlier ones wait."""
    is_other = file.manifest_id != running.manifest_id
    return is_other and (file.version > running.version or file.shared_by != running.shared_by)


def is_forgotten(version: ReplicaVersion, current: t.FileView, answer: t.AssignmentsResponse) -> bool:
    """Whether the trackers do not list a version because they have lost their memory of it. Else it was withdrawn."""
    return not version.is_purged and (
        version.is_forgotten
        or version.era != answer.era
        or version.revision > answer.revision
        or version.number > current.version
    )
