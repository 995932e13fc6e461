"""News of swarms: the few events that tell waiting downloads of a new source.

`announcements.py` calls it. Every member gets these events, so their number must not grow with the swarm.
Only its first peers and its first seeders are told, and nobody's progress or leaving. A download finds the others in the
trackers' sample (`cluster/service/peers/samples.py`), and by peer exchange.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from typing import Any, Final

from state_machine import limits
from state_machine.draft import Draft
from state_machine.state.rows import split_swarm_key
from state_machine.state.state import State

FEW_PEERS_MAX: Final = 8  # in a swarm with more seeders, one more is no news
NAMED_SWARMS_MAX: Final = 16  # of one group; a peer that offers more at once causes one event for all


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
    for group, offered in sorted(by_group.items()):
        if not _may_serve(state, group, peer_id):
            continue
        who = _who(state, peer_id)
        news = ((key, count) for key in offered if (count := _count_if_few(state, key, peer_id)))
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
                "pieces": holding.pieces,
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


def _count_if_few(state: State, key: str, peer_id: str) -> int:
    """Count the seeders of a seeder's swarm, or all peers of a leecher's. Return 0 as soon as they are many."""
    own = state.holdings.get(key, peer_id)
    if own is None or own.hidden:
        return 0
    count = count_few(state, key, only_seeders=own.complete)
    return 0 if count > FEW_PEERS_MAX else count


def count_few(state: State, key: str, *, only_seeders: bool) -> int:
    """Count the peers of a swarm that can be asked for pieces, up to one more than `FEW_PEERS_MAX`."""
    count, quarantined = 0, state.quarantines.rows(key.partition("/")[0])
    for peer_id, holding in state.holders(key):
        if (
            holding.complete >= only_seeders
            and state.is_shown(peer_id, holding)
            and peer_id not in quarantined
        ):
            count += 1
            if count > FEW_PEERS_MAX:
                break
    return count
