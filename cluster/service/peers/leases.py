"""Peer leases, which track which peers are online. The design is similar to etcd's leases.

In the replicated state, a lease is a counter that increases with every renewal. Each node collects the peers
that it has heard from, and renews their leases in batches (`Renewals`). The leader uses its monotonic clock
to measure how long each counter has been unchanged (`LeaseTimer`), and proposes to expire the leases that
have timed out (`Expiry`). The proposal includes the counter, so it has no effect on a lease that was renewed
in the meantime.

A new leader restarts all timers, so a failover never expires a lease early. Wall clocks are not used.

`propose` writes a command to the Raft log, and returns False if it was not confirmed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from itertools import batched
from typing import Final

from msgspec import Struct

from state_machine.commands import ExpirePeers, RenewPeers

PEERS_PER_COMMAND_MAX: Final = 8_192
# Smaller than a renewal batch, because an expiry also updates the peer's row.
EXPIRED_PER_COMMAND_MAX: Final = 512
SLICE_SECONDS: Final = 0.002  # The longest time that a round runs without yielding to the event loop.
ROUNDS_PER_LEASE: Final = 10  # The number of expiry checks per lease duration.


class Renewals:
    def __init__(self, propose: Callable[[RenewPeers], Awaitable[bool]]) -> None:
        self._propose = propose
        self._pending: dict[str, None] = {}  # An insertion-ordered set of peer ids.
        self._renewed: set[str] = (
            set()
        )  # The peers of the last round that proposed anything, if it succeeded.
        self._renewed_at = 0.0

    def __len__(self) -> int:
        return len(self._pending)

    def add(self, peer_id: str) -> None:
        self._pending[peer_id] = None

    async def renew(self, now: float = 0.0, repeat_seconds: float = 0.0) -> None:
        """Propose renewals for all pending peers, unless this node has renewed them all within `repeat_seconds`.

        A peer that has come from a failed node therefore does not wait that long. After a failure, the rest stay
        pending for the next round.
        """
        is_recent = now < self._renewed_at + repeat_seconds
        if not self._pending or (is_recent and self._pending.keys() <= self._renewed):
            return
        peer_ids = list(self._pending)
        self._pending.clear()
        self._renewed.clear()
        for start in range(0, len(peer_ids), PEERS_PER_COMMAND_MAX):
            batch = peer_ids[start : start + PEERS_PER_COMMAND_MAX]
            if not await self._propose(RenewPeers(tuple(batch))):
                self._pending.update(dict.fromkeys(peer_ids[start:]))
                return
        self._renewed, self._renewed_at = set(peer_ids), now


class _Observation(Struct, frozen=True, gc=False):
    counter: int
    since: float  # When the counter was first seen with this value, in monotonic seconds.


class LeaseTimer:
    """Measures how long each lease counter has been unchanged. The caller supplies the time.

    Counters are observed one shard (`part`) at a time, so that a million leases need not be scanned at once.
    A peer must always be in the same shard.
    """

    def __init__(self, lease_seconds: float) -> None:
        self._lease_seconds = lease_seconds
        self.elections = 0  # How often this node has become the leader.
        self._seen: dict[int, dict[str, _Observation]] = {}  # By shard and peer id.

    def __len__(self) -> int:
        return sum(map(len, self._seen.values()))

    def restart(self) -> None:
        """Restart all timers. Called when this node becomes the leader."""
        self.elections += 1
        self._seen.clear()

    def observe(
        self, counters: Iterable[tuple[str, int]], now: float, part: int = 0
    ) -> list[tuple[str, int]]:
        """Record all (peer id, counter) pairs of a shard, and return the pairs whose lease has timed out."""
        previous = self._seen.get(part, {})
        current: dict[str, _Observation] = {}
        expired: list[tuple[str, int]] = []
        cutoff = now - self._lease_seconds
        for peer_id, counter in counters:
            known = previous.get(peer_id)
            if known is None or known.counter != counter:
                current[peer_id] = _Observation(counter, now)
            else:
                current[peer_id] = known
                if known.since <= cutoff:
                    expired.append((peer_id, counter))
        self._seen[part] = current
        return expired


class Expiry:
    """Expires the leases that have timed out.

    Runs on the leader, `ROUNDS_PER_LEASE` times per lease duration.
    """

    def __init__(self, timer: LeaseTimer, propose: Callable[[ExpirePeers], Awaitable[bool]]) -> None:
        self.timer = timer
        self._propose = propose

    async def expire_due(self, parts: Iterable[Iterable[tuple[str, int]]], now: float) -> int:
        """Scan all shards, propose the expiries, and return how many leases have timed out.

        If a proposal fails, the next round finds the same leases again.
        """
        loop = asyncio.get_running_loop()
        election = self.timer.elections
        expired: list[tuple[str, int]] = []
        yield_at = loop.time() + SLICE_SECONDS
        for number, counters in enumerate(parts):
            expired += self.timer.observe(counters, now, number)
            if loop.time() >= yield_at:
                await asyncio.sleep(0)
                yield_at = loop.time() + SLICE_SECONDS
                if self.timer.elections != election:
                    return 0  # This node was re-elected during the scan, so all timers have restarted.
        for batch in batched(expired, EXPIRED_PER_COMMAND_MAX):
            if not await self._propose(ExpirePeers(batch)):
                break
        return len(expired)
