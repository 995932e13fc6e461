"""Samples of swarms: the few peers that a tracker names to a download. The handler of `GET swarm` asks for them.

A small swarm is named whole. Of a large one, the peers are listed once, and many samples are drawn from that list. So a
sample costs the same in a swarm of any size.

Invented seeders can fill nearly all samples. So a download that is stuck also gets the sharer's computer and keepers, which
nobody can invent. Other downloads get them only by chance, so that a fleet does not run to them.
"""

from __future__ import annotations

import random
from collections import OrderedDict, defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from cluster.api.types import SWARM_SAMPLE_PEERS
from state_machine import queries
from state_machine.state.rows import swarm_key
from state_machine.state.state import State
from state_machine.views import SwarmPeer

_LISTS_MAX: Final = 64
_LIST_SECONDS_MAX: Final = 2.0  # for so long a sample may name a peer that has left
_PEERS_PER_USE: Final = 8  # a list of 800 peers gives 100 samples, so it follows a swarm that grows fast
# So many seeders are drawn by user. A member with hundreds of invented seeders then hides no true one for long.
_BY_USER_SEEDERS: Final = 2
_KEEPERS_MAX: Final = 2  # for a download that is stuck

_random = random.Random()  # noqa: S311 - spreads the load


@dataclass(slots=True)
class _Listed:
    seeders: list[SwarmPeer]
    leechers: list[SwarmPeer]
    seeders_by_user: list[list[SwarmPeer]]
    sharers: list[SwarmPeer]
    keepers: list[SwarmPeer]
    news: int
    ends_at: float
    uses_left: int

    def draw(self, *, is_stuck: bool) -> list[SwarmPeer]:
        """Half are seeders. Where one kind has too few, the other fills up."""
        count = min(len(self.seeders), max(SWARM_SAMPLE_PEERS // 2, SWARM_SAMPLE_PEERS - len(self.leechers)))
        users = _random.choices(self.seeders_by_user, k=_BY_USER_SEEDERS) if count else []
        drawn = [*(_random.choice(peers) for peers in users), *_random.sample(self.seeders, count)]
        if is_stuck:
            drawn = [*_some(self.sharers, 1), *_some(self.keepers, _KEEPERS_MAX), *drawn]
        seeders = list({peer.peer_id: peer for peer in drawn}.values())[:count]
        return seeders + _random.sample(self.leechers, SWARM_SAMPLE_PEERS - count)


def _some(peers: list[SwarmPeer], count_max: int) -> list[SwarmPeer]:
    return _random.sample(peers, min(len(peers), count_max))


class SwarmSamples:
    """`news` returns a number that changes when members have been told of a new source of a file. Its list is then outdated."""

    def __init__(self, news: Callable[[str, str], int], monotonic: Callable[[], float]) -> None:
        self._news = news
        self._monotonic = monotonic
        self._lists: OrderedDict[str, _Listed] = OrderedDict()  # the oldest first

    def sample(
        self,
        state: State,
        group: str,
        name: str,
        manifest_id: str,
        pay: Callable[[int], None],
        *,
        is_stuck: bool = False,
    ) -> list[SwarmPeer]:
        """Return at most `SWARM_SAMPLE_PEERS` peers; fewer only if they are all. `pay` gets the rows that must be read."""
        swarm, now = swarm_key(group, name, manifest_id), self._monotonic()
        key = f"{queries.group_id(state, group)} {swarm}"  # a later group with this name must not see these peers
        listed, news = self._lists.get(key), self._news(group, name)
        if listed is not None and listed.uses_left and now < listed.ends_at and listed.news == news:
            listed.uses_left -= 1
            return listed.draw(is_stuck=is_stuck)
        pay(len(state.holdings.rows(swarm)))
        self._lists.pop(key, None)
        peers = queries.swarm_peers(state, group, name, manifest_id) or []
        if len(peers) <= SWARM_SAMPLE_PEERS:
            return peers
        peers = [peer for peer in peers if not peer.quarantined]
        if len(peers) <= SWARM_SAMPLE_PEERS:
            return peers
        by_user: defaultdict[str, list[SwarmPeer]] = defaultdict(list)
        seeders = [peer for peer in peers if peer.complete]
        for peer in seeders:
            by_user[peer.user].append(peer)
        leechers = [peer for peer in peers if not peer.complete]
        version, keepers = state.version_with(group, name, manifest_id), state.keepers.rows(group)
        sharers = [
            peer
            for peer in (by_user.get(version.shared_by, []) if version else [])
            if version and (row := state.peers.get(peer.peer_id)) and version.shared_on in ("", row.machine)
        ]
        listed = self._lists[key] = _Listed(
            seeders,
            leechers,
            list(by_user.values()),
            sharers,
            [peer for peer in seeders if peer.peer_id in keepers and keepers[peer.peer_id].is_accepted],
            news,
            now + _LIST_SECONDS_MAX,
            len(peers) // _PEERS_PER_USE,
        )
        if len(self._lists) > _LISTS_MAX:
            self._lists.popitem(last=False)
        return listed.draw(is_stuck=is_stuck)
