"""Leases of peers: renewing those of active peers, and ending those of silent peers.

`service.py` calls `Renewals.renew` and `Expiry.round` every few seconds.

In the replicated state, a lease is a counter that rises with each renewal (`state_machine/rules/peers.py`). Every
node collects the peers that it has heard from, and renews their leases together (`Renewals`). The leader measures by
its monotonic clock how long each counter has been the same (`LeaseTimer`). When that is longer than the lease, it
proposes to end the lease (`Expiry`). The proposal names the counter, so it has no effect on a lease that was renewed
in the meantime.

A new leader measures from its election, so a failover ends no lease early. Changes of a wall clock have no effect.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import Final

from msgspec import Struct

from state_machine.commands import ExpirePeers, RenewPeers

PEERS_PER_COMMAND_MAX: Final = 8_192
EXPIRED_PER_COMMAND_MAX: Final = 512  # fewer, because the end of a lease changes the peer's row, too
SLICE_SECONDS: Final = 0.002  # the longest time that a round works before other tasks may run
ROUNDS_PER_LEASE: Final = 10


class Renewals:
    """The peers that this node has heard from since it last renewed their leases."""

    def __init__(self, propose: Callable[[RenewPeers], Awaitable[bool]]) -> None:
        self._propose = propose
        self._heard: dict[str, None] = {}

    def __len__(self) -> int:
        return len(self._heard)

    def add(self, peer_id: str) -> None:
        self._heard[peer_id] = None

    async def renew(self) -> None:
        """Propose to renew the leases of these peers. After a failure, the next round tries the rest again."""
        heard = list(self._heard)
        self._heard.clear()
        for start in range(0, len(heard), PEERS_PER_COMMAND_MAX):
            batch = heard[start : start + PEERS_PER_COMMAND_MAX]
            if not await self._propose(RenewPeers(tuple(batch))):
                self._heard.update(dict.fromkeys(heard[start:]))
                return


class _Seen(Struct, frozen=True, gc=False):
    counter: int
    since: float


class LeaseTimer:
    """Measures how long each peer's counter has been the same. The caller gives the time.

    The counters come in parts, so that a million of them need not be read at once. A peer is always in the same part.
    """

    def __init__(self, lease_seconds: float) -> None:
        self._lease_seconds = lease_seconds
        self.elections = 0
        # By part: the number of elections when it was last observed, and its counters by peer.
        self._seen: dict[int, tuple[int, dict[str, _Seen]]] = {}

    def __len__(self) -> int:
        return sum(len(seen) for election, seen in self._seen.values() if election == self.elections)

    def restart(self) -> None:
        """Measure all counters from now. Called when this node becomes the leader."""
        self.elections += 1

    def observe(
        self, counters: Iterable[tuple[str, int]], now: float, part: int = 0
    ) -> list[tuple[str, int]]:
        """Record the counters of all leases in a part. Return those that have been the same for longer than a lease."""
        election, before = self._seen.get(part, (0, {}))
        if election != self.elections:
            before = {}
        after: dict[str, _Seen] = {}
        silent: list[tuple[str, int]] = []
        latest = now - self._lease_seconds
        for peer_id, counter in counters:
            known = before.get(peer_id)
            if known is None or known.counter != counter:
                after[peer_id] = _Seen(counter, now)
            else:
                after[peer_id] = known
                if known.since <= latest:
                    silent.append((peer_id, counter))
        self._seen[part] = (self.elections, after)
        return silent


class Expiry:
    """Ends the leases of silent peers. The leader runs a round `ROUNDS_PER_LEASE` times in each lease."""

    def __init__(self, timer: LeaseTimer, propose: Callable[[ExpirePeers], Awaitable[bool]]) -> None:
        self.timer = timer
        self._propose = propose

    async def round(self, parts: Iterable[Iterable[tuple[str, int]]], now: float) -> int:
        """Return how many leases should end. If a proposal fails, the next round proposes them again."""
        loop = asyncio.get_running_loop()
        election = self.timer.elections
        silent: list[tuple[str, int]] = []
        until = loop.time() + SLICE_SECONDS
        for number, counters in enumerate(parts):
            silent += self.timer.observe(counters, now, number)
            if loop.time() >= until:
                await asyncio.sleep(0)
                until = loop.time() + SLICE_SECONDS
                if self.timer.elections != election:
                    return 0  # an election took place, so all leases are measured again
        for start in range(0, len(silent), EXPIRED_PER_COMMAND_MAX):
            if not await self._propose(ExpirePeers(tuple(silent[start : start + EXPIRED_PER_COMMAND_MAX]))):
                break
        return len(silent)
