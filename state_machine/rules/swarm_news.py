"""News of swarms: the few events that tell waiting downloads of a new source.

`announcements.py` calls it. Every member gets these events, so their number must not grow with the swarm.
Only its first peers and its first seeders are told, and nobody's progress or leaving. A download finds the others in the
trackers' sample (`cluster/service/peers/samples.py`), and by peer exchange.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from itertools import islice, takewhile
from typing import Any, Final

from state_machine import limits
from state_machine.draft import Draft, WorkBudget
from state_machine.state.rows import Holding, split_swarm_key
from state_machine.state.state import State

FEW_PEERS_MAX: Final = 8  # in a swarm with more seeders, one more is no news
NAMED_SWARMS_MAX: Final = 16  # of one group; a peer that offers more at once causes one event for all
# The holdings that one announcement reads to decide on its events. A swarm that was not read to its end counts as
# having few peers. That can cause a needless event on some nodes, which is harmless, but never suppresses one.
_SCANNED_HOLDINGS_MAX: Final = 2_000


def tell_of_return(state: State, draft: Draft, peer_id: str) -> None:
    """The peer has begun a lease, or has new addresses. So all its swarms have a new source."""
    if len(keys := state.swarms_of(peer_id)) <= limits.HOLDINGS_PER_COMMAND_MAX:
        tell_of_offers(state, draft, peer_id, keys, has_returned=True)
        return
    for group in sorted(state.groups_by_holder[peer_id]):
        if _may_serve(state, group, peer_id):
            draft.emit("swarms.changed", f"/groups/{group}/swarms", _who(state, peer_id))


def tell_of_offers(
    state: State, draft: Draft, peer_id: str, keys: Iterable[str], *, has_returned: bool = False
) -> None:
    """The peer has just entered these swarms, or has become their seeder."""
    if not draft.has_subscriber:
        return
    by_group: defaultdict[str, list[str]] = defaultdict(list)
    for key in keys:
        by_group[key.partition("/")[0]].append(key)
    budget = WorkBudget(_SCANNED_HOLDINGS_MAX)
    for group, offered in sorted(by_group.items()):
        if not _may_serve(state, group, peer_id):
            continue
        who = _who(state, peer_id)
        news = ((key, count) for key in offered if (count := _count_if_few(state, key, peer_id, budget)))
        if len(offered) > NAMED_SWARMS_MAX:
            if any(news):  # a long list comes in many commands, so their events are short
                value = who if has_returned else {"user": who["user"]}
                draft.emit("swarms.changed", f"/groups/{group}/swarms", value)
            continue
        for key, count in sorted(news):
            _, name, manifest_id = split_swarm_key(key)
            holding = state.holdings.get(key, peer_id)
            assert holding is not None
            value = who | {
                "manifest_id": manifest_id,
                "complete": holding.complete,
                "first": count == 1,
            }
            draft.emit("swarm.changed", f"/groups/{group}/files/{name}/swarm/{peer_id}", value)


def _may_serve(state: State, group: str, peer_id: str) -> bool:
    return state.quarantines.get(group, peer_id) is None and not state.is_void(group, peer_id)


def _who(state: State, peer_id: str) -> dict[str, Any]:
    peer = state.peers.get(peer_id)
    assert peer is not None
    return {"peer_id": peer_id, "user": peer.user, "addresses": list(peer.addresses)}


def _count_if_few(state: State, key: str, peer_id: str, budget: WorkBudget) -> int:
    """Count the seeders of a seeder's swarm, or all peers of a leecher's. Return 0 as soon as they are many."""
    own = state.holdings.get(key, peer_id)
    if own is None or own.hidden:
        return 0
    holdings = takewhile(lambda _: budget.take(1), state.holdings.rows(key).newest_first())
    others = (row for row in holdings if row[0] != peer_id)
    count = 1 + count_few(state, key, others, only_seeders=own.complete)
    return 0 if count > FEW_PEERS_MAX else count


def count_few(state: State, key: str, holdings: Iterable[tuple[str, Holding]], *, only_seeders: bool) -> int:
    """Count the given peers of a swarm that can be asked for pieces, up to `FEW_PEERS_MAX`."""
    group = key.partition("/")[0]
    sources = (
        peer_id
        for peer_id, holding in holdings
        if holding.complete >= only_seeders
        and state.is_shown(peer_id, holding)
        and _may_serve(state, group, peer_id)
    )
    return len(list(islice(sources, FEW_PEERS_MAX)))
