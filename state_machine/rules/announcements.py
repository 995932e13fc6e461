"""Rules for announcements: a peer's addresses, and which pieces it has of which files.

`machine.py` calls `announce_peers` for the command `AnnouncePeers`. `plan_announcement` reads the state and returns the
answer and the changes; `announce_peers` carries them out. A node also calls `plan_announcement` alone, through
`queries.preview_announcement`: an announcement without changes needs no log entry.
"""

from __future__ import annotations

from collections.abc import Set
from typing import Any, Final

from msgspec import Struct, field
from msgspec.structs import replace

from state_machine import limits
from state_machine.commands import Announcement, AnnouncePeers, Fact
from state_machine.draft import Draft
from state_machine.levels import COPIES_LEVEL, HISTORY_LEVEL
from state_machine.outcomes import AnnounceValue, FactDropped
from state_machine.state.rows import Holding, Peer, swarm_key
from state_machine.state.state import State

from .swarms import emit_swarm_changed, end_lease, remove_from_swarm

_NO_SWARMS: Final[dict[str, None]] = {}


class Plan(Struct):
    """The changes that one announcement makes. False when there are none."""

    begins_lease: bool = False
    ends_lease: bool = False  # the peer leaves every swarm; nothing else changes
    addresses: tuple[str, ...] | None = None  # None: unchanged
    whole: bool | None = None  # None: unchanged
    machine: str | None = None  # None: unchanged
    holdings: dict[str, Holding] = field(default_factory=dict)  # new and changed ones, by swarm key
    left_swarms: list[str] = field(default_factory=list)  # swarm keys

    def __bool__(self) -> bool:
        return bool(
            self.begins_lease
            or self.ends_lease
            or self.addresses is not None
            or self.whole is not None
            or self.machine is not None
            or self.holdings
            or self.left_swarms
        )


def plan_announcement(state: State, announcement: Announcement) -> tuple[AnnounceValue, Plan]:
    """Return the answer to an announcement and the changes it makes. Changes nothing."""
    plan = Plan()
    peer = state.peers.get(announcement.peer_id)
    if peer is None or peer.user != announcement.user:
        return AnnounceValue(known=False, whole_wanted=True), plan
    has_lease = announcement.peer_id in state.leases
    if announcement.leaving:
        plan.ends_lease = has_lease
        return AnnounceValue(known=True, whole_wanted=False), plan

    plan.begins_lease = not has_lease
    dropped: list[FactDropped] = []
    _plan_addresses(plan, peer, announcement, dropped)
    whole = announcement.whole or (peer.whole and has_lease)
    if whole != peer.whole:
        plan.whole = whole
    if state.level >= COPIES_LEVEL and announcement.machine not in ("", peer.machine):
        plan.machine = announcement.machine
    _plan_holdings(state, plan, announcement, dropped)
    return AnnounceValue(True, not whole, tuple(dropped)), plan


def _plan_addresses(plan: Plan, peer: Peer, announcement: Announcement, dropped: list[FactDropped]) -> None:
    """Plan new addresses. An announcement without any leaves them as they are."""
    addresses = announcement.addresses
    if not addresses or addresses == peer.addresses:
        return
    if len(addresses) > limits.ADDRESSES_PER_PEER_MAX or any(
        not 0 < len(address) <= limits.ADDRESS_CHARS_MAX for address in addresses
    ):
        dropped.append(FactDropped("", "", "", "too many addresses, or one that is too long"))
    else:
        plan.addresses = addresses


def _plan_holdings(state: State, plan: Plan, announcement: Announcement, dropped: list[FactDropped]) -> None:
    """Compare the announced facts with the swarms that the peer is in."""
    peer_id = announcement.peer_id
    joined = state.swarms_by_peer.get(peer_id, _NO_SWARMS).keys()
    announced = _announced_holdings(state, announcement, joined, dropped)
    for key, holding in announced.items():
        if holding is None:
            if key in joined:
                plan.left_swarms.append(key)
        elif key not in joined or _differs(state.holdings.get(key, peer_id), holding):
            plan.holdings[key] = holding
    if announcement.whole:
        plan.left_swarms.extend(sorted(joined - announced.keys()))
        return
    # The peer is reachable again: show it also in the swarms that it did not mention.
    for key in sorted(state.hidden_swarms_by_peer.get(peer_id, _NO_SWARMS)):
        if key not in announced:
            hidden = state.holdings.get(key, peer_id)
            assert hidden is not None
            plan.holdings[key] = Holding(hidden.pieces, hidden.complete, kept=hidden.kept)


def _differs(current: Holding | None, announced: Holding) -> bool:
    """Whether the announcement changes the holding. It makes a hidden peer visible, but keeps the witnesses."""
    return (
        current is None
        or current.hidden
        or (current.pieces, current.complete, current.kept)
        != (announced.pieces, announced.complete, announced.kept)
    )


def _announced_holdings(
    state: State, announcement: Announcement, joined: Set[str], dropped: list[FactDropped]
) -> dict[str, Holding | None]:
    """Return the announced holdings by swarm key; None where the peer no longer has the version.

    Facts that cannot be true or would pass a limit are added to `dropped` instead.
    """
    announced: dict[str, Holding | None] = {}
    swarm_count = len(joined)
    for number, fact in enumerate(announcement.facts):
        key = swarm_key(fact.group, fact.name, fact.manifest_id)
        piece_count = state.piece_count(fact.group, fact.name, fact.manifest_id)
        is_new = not fact.gone and key not in joined and announced.get(key) is None
        fault = _fact_fault(state, announcement.user, fact, number, piece_count)
        if fault is None and is_new:
            fault = _join_fault(state, key, swarm_count)
        if fault is not None:
            dropped.append(FactDropped(fact.group, fact.name, fact.manifest_id, fault))
            continue
        assert piece_count is not None
        swarm_count += is_new
        pieces = piece_count if fact.complete else fact.pieces
        is_kept = fact.kept and fact.complete and state.level >= COPIES_LEVEL
        announced[key] = None if fact.gone else Holding(pieces, fact.complete, kept=is_kept)
    return announced


def _fact_fault(state: State, user: str, fact: Fact, number: int, piece_count: int | None) -> str | None:
    """Return why a fact is not accepted, or None. `number` is its place in the announcement."""
    if number >= limits.FACTS_PER_ANNOUNCE_MAX:
        return "too many facts in one announcement"
    if state.members.get(fact.group, user) is None:
        return "not a member of the group"
    if piece_count is None and state.level >= HISTORY_LEVEL:
        return "the group no longer lists this version under this name"
    if piece_count is None:
        return "the group shares no such version"
    if not 0 <= fact.pieces <= piece_count:
        return f"the version has {piece_count} pieces"
    return None


def _join_fault(state: State, key: str, swarm_count: int) -> str | None:
    """Return why a peer that is in `swarm_count` swarms cannot join another one, or None."""
    if len(state.holdings.rows(key)) >= limits.SEEDERS_PER_SWARM_MAX:
        return "the swarm is full"
    if swarm_count >= limits.FACTS_PER_ANNOUNCE_MAX:
        return "the peer is in too many swarms"
    return None


def announce_peers(state: State, command: AnnouncePeers, draft: Draft) -> Any:
    """Return one `AnnounceValue` for each announcement."""
    values = []
    for announcement in command.announcements:
        value, plan = plan_announcement(state, announcement)
        if plan:
            _carry_out(state, draft, announcement.peer_id, plan, command.at_ms)
        values.append(value)
    return tuple(values)


def _carry_out(state: State, draft: Draft, peer_id: str, plan: Plan, at_ms: int) -> None:
    if plan.ends_lease:
        end_lease(state, draft, peer_id, "left", at_ms)
        return
    peer = state.peers.get(peer_id)
    assert peer is not None
    if plan.addresses is not None or plan.whole is not None or plan.machine is not None:
        peer = replace(
            peer,
            addresses=peer.addresses if plan.addresses is None else plan.addresses,
            whole=peer.whole if plan.whole is None else plan.whole,
            machine=plan.machine or peer.machine,
        )
        state.put_peer(peer_id, peer)
    draft.touch()
    state.leases.put(peer_id, draft.revision)
    for key in plan.left_swarms:
        remove_from_swarm(state, draft, key, peer_id, "withdrawn")
    for key, planned in plan.holdings.items():
        before = state.holdings.get(key, peer_id)
        holding = planned
        if before is not None and before.ignored:
            holding = replace(planned, ignored=before.ignored, ignored_until_ms=before.ignored_until_ms)
        state.put_holding(key, peer_id, holding)
        if draft.has_subscriber:
            emit_swarm_changed(state, draft, key, peer_id, peer, holding)
    if plan.addresses is not None and draft.has_subscriber:
        # Tell the watchers of the other swarms the new addresses.
        for key in sorted(state.swarms_by_peer.get(peer_id, _NO_SWARMS).keys() - plan.holdings.keys()):
            unchanged = state.holdings.get(key, peer_id)
            assert unchanged is not None
            emit_swarm_changed(state, draft, key, peer_id, peer, unchanged)
