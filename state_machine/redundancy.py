"""Reports on the redundancy of a group: its replicas, the files at risk, and the removed files that replicas hold."""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass, field
from operator import itemgetter
from typing import Final, NamedTuple

from . import limits
from .copies import Census
from .rules.removed_files import may_see
from .state.rows import File, RemovedFile, keeper_key
from .state.state import State
from .timestamps import rfc3339
from .views import ComputerView, KeeperView, RemovedView, WeakVersion

NAMES_SHOWN_MAX: Final = 5


def replica_views(state: State, census: Census, group: str) -> list[KeeperView]:
    return [
        KeeperView(
            **census.device_fields(peer_id),
            accepted=replica.is_accepted,
            counts=peer_id in census.keepers,
            full=replica.is_full,
            files=len(state.claims.rows(keeper_key(group, peer_id))),
        )
        for peer_id, replica in state.keepers.rows(group).items()
    ]


def removed_view(
    state: State, census: Census, group: str, key: str, row: RemovedFile, now_ms: int
) -> RemovedView:
    kept_until_ms = row.removed_ms + limits.REMOVED_KEPT_MS
    return RemovedView(
        name=row.name,
        file_id=row.file_id,
        size_bytes=row.versions[-1].size_bytes,
        versions=len(row.versions),
        version=row.versions[-1].number,
        removed_by=row.removed_by,
        removed_at=rfc3339(row.removed_ms),
        kept_until=rfc3339(kept_until_ms),
        expired=kept_until_ms < now_ms,
        purged=row.is_purged,
        removal=int(key),
        keepers=[
            ComputerView(**census.device_fields(peer_id)) for peer_id in state.keepers_of_removed(group, row)
        ],
    )


def count_removed_only_on(state: State, census: Census, group: str, user: str, peer_ids: set[str]) -> int:
    """Count the removed files that the user may see, and that only these peers hold."""
    return sum(
        census.are_last(peer_ids, set(state.keepers_of_removed(group, row)))
        for key, row in state.removed_files.rows(group).items()
        if not row.is_purged and may_see(state, group, user, key, row)
    )


class _Severity(NamedTuple):
    """Orders weak versions: the greatest is the worst."""

    is_gone: bool = False
    is_off: bool = False
    is_current: bool = False


@dataclass
class RiskAssessment:
    """Adds up the risks of a group file by file, so that the caller can pause in between. See `RiskAnswer`."""

    kept_since_ms: int  # when the group's first replica was accepted; 0 if none was
    files: int = 0
    names_at_risk: list[str] = field(default_factory=list)
    lost: int = 0
    weak: int = 0
    weakest: WeakVersion | None = None
    _worst: _Severity = field(default_factory=_Severity)

    def add(self, census: Census, name: str, history: list[File]) -> None:
        *earlier, current = history
        self.files += 1
        if census.is_at_risk(name, current):
            self.names_at_risk.append(name)
        held = [version for version in history if any(census.holders(name, version))]
        gone = set(earlier).difference(held)
        self.lost += sum(version.shared_ms >= (self.kept_since_ms or math.inf) for version in gone)
        if found := max(_weak_versions(census, name, current, held), key=itemgetter(0), default=None):
            self.weak += 1
            severity, version = found
            if (
                self.weakest is None or severity > self._worst
            ):  # Building the view reads all copies, so it is rare.
                self.weakest, self._worst = _weak_view(census, name, version, severity, held), severity


def _weak_versions(
    census: Census, name: str, current: File, held: list[File]
) -> Iterator[tuple[_Severity, File]]:
    """`held` are the versions of the file that some peer has."""
    # Without a running peer there is nothing to go back to. Then an earlier version is named first.
    if current not in held[-1:] and (not held or any(census.is_online(name, each) for each in held)):
        yield _Severity(is_gone=True, is_current=True), current
    for each in reversed(held):
        if len(census.kept_now_on(name, each)) < 2:
            yield _Severity(is_off=not census.is_online(name, each), is_current=each is current), each


def _weak_view(
    census: Census, name: str, version: File, severity: _Severity, held: list[File]
) -> WeakVersion:
    last_held = max((each.number for each in held if census.is_online(name, each)), default=0)
    if severity.is_gone:
        return WeakVersion(
            name=name,
            version=version.number,
            is_current=True,
            holder=None,
            last_held=last_held,
            is_claimed=census.is_offered(name, version),
        )
    holders = sorted(census.holders(name, version), key=census.off_ms)
    off = sorted(filter(census.off_ms, holders), key=lambda each: each not in census.keepers)
    return WeakVersion(
        name=name,
        version=version.number,
        is_current=severity.is_current,
        holder=census.holder_view(holders[0], name, version),
        last_held=last_held,
        off=[census.holder_view(each, name, version) for each in off[:NAMES_SHOWN_MAX]],
    )
