"""Lifecycle and quotas of the peers that log in with an access key, such as the servers of a fleet.

The login certificate of such a peer proves that it had the key. The certificate stays valid after the peer was
deleted, so the peer is simply bound again on its next request. All methods run on the event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from itertools import batched
from typing import Final

from cluster.api import problems as kinds
from cluster.api.logins import LoginClaims
from cluster.service.cleanup import Write
from cluster.service.peers.leases import EXPIRED_PER_COMMAND_MAX
from cluster.service.rate_limits import CHANGES_BURST_SECONDS, KeyRateLimit, RateLimit
from cluster.service.settings import ServiceSettings
from state_machine.commands import AnyCommand, ExpirePeers, PutKeyPeer, RemoveKeyPeers
from state_machine.machine import StateMachine
from state_machine.rules.devices.access_keys import eviction_candidates, is_due_for_deletion

PEER_DELETION_SECONDS: Final = 30.0  # The interval between rounds that delete offline peers.
_DELETIONS_PER_COMMAND_MAX: Final = 256
# How long a rejected announcement proves that a peer is alive. Peers retry sooner.
_THROTTLED_MS: Final = 300_000
# Per creator. A key at its peer limit scans all its peers for each eviction.
_EVICTIONS_PER_SECOND: Final = 5


@dataclass(eq=False)
class KeyPeers:
    _machine: StateMachine
    _settings: ServiceSettings
    # Both callbacks propose a command, and raise `ProblemError` unless it was applied.
    _write: Write  # For the node's own cleanup.
    _write_for: Callable[[str, AnyCommand], Awaitable[object]]  # Queues and charges it as the given key.
    _wall_ms: Callable[[], int]
    _monotonic: Callable[[], float]

    def __post_init__(self) -> None:
        rate = self._settings.key_changes_per_second
        # Each write counts against the key's own limit, and against the combined limit of its creator's keys.
        self._changes = KeyRateLimit(
            "changes", CHANGES_BURST_SECONDS * rate, rate, self._creator_of, self._monotonic
        )
        self._evictions = RateLimit(
            "new devices with this access key",
            _EVICTIONS_PER_SECOND,  # The burst size.
            _EVICTIONS_PER_SECOND,
            self._monotonic,
        )
        # The time of the last rejected announcement, by peer id. This is not replicated, so other nodes do not
        # know it, and a restart forgets it.
        self._throttled_at_ms: dict[str, int] = {}

    def _creator_of(self, user: str) -> str:
        return self._machine.state.key_creator(user)

    def charge_write(self, user: str) -> None:
        """Count one write by an access key. Raises `ProblemError` (`overloaded`, which clients retry)."""
        self._changes.take(user, 1, kinds.OVERLOADED)

    def record_throttled(self, peer_id: str) -> None:
        """Record that this node rejected a peer's announcement because a quota was exhausted.

        Anyone who has the key can exhaust its quotas, which makes the key's other peers lose their leases.
        Those peers must not be treated as gone, or a rollout would report success without them.
        """
        if peer_id in self._machine.state.key_peers:
            self._throttled_at_ms[peer_id] = self._wall_ms()

    def is_throttled(self, peer_id: str) -> bool:
        """Return whether this node recently rejected an announcement from the peer because of a quota."""
        return self._wall_ms() < self._throttled_at_ms.get(peer_id, 0) + _THROTTLED_MS

    def prune_throttled(self) -> None:
        self._throttled_at_ms = {
            peer_id: at_ms for peer_id, at_ms in self._throttled_at_ms.items() if self.is_throttled(peer_id)
        }

    async def bind(self, login: LoginClaims) -> None:
        """Bind a peer to the access key that it has logged in with, unless it is bound. Raises `ProblemError`."""
        peer_id, user = login.peer_id, login.user
        peer = self._machine.state.peers.get(peer_id)
        if peer is None or peer.user != user:
            self.charge_write(user)
            # The result is None while the key is below its peer limit. Otherwise `PutKeyPeer` has to evict one.
            must_evict_a_peer = eviction_candidates(self._machine.state, user, peer_id) is not None
            if must_evict_a_peer:
                self._evictions.take(self._creator_of(user), kind=kinds.OVERLOADED)
            await self._write_for(user, PutKeyPeer(peer_id, user, login.name, self._wall_ms()))

    async def expire_leases(self) -> None:
        """Expire the leases of all peers whose key was revoked or has expired. Raises `ProblemError`."""
        state, now_ms = self._machine.state, self._wall_ms()
        # The user names of the revoked keys, then of the expired ones. A key is stored as a kind of invite.
        inactive_keys = [user for _, users in state.revoked_keys.items() for user in users]
        inactive_keys += [key.key_user for key in state.all_invites("key") if key.has_expired(now_ms)]
        # `ExpirePeers` names each lease with its renewal counter, and spares a lease that was renewed meanwhile.
        leases = [
            (peer_id, state.leases[peer_id])
            for user in inactive_keys
            for peer_id in state.peers_by_user.get(user, ())
            if peer_id in state.leases
        ]
        for batch in batched(leases, EXPIRED_PER_COMMAND_MAX):
            await self._write(ExpirePeers(batch, now_ms))

    async def delete_offline_peers(self) -> None:
        """Delete the offline peers that have been gone for too long, or whose key was revoked.

        Spares the peers that this node has throttled. After a `ProblemError`, the next round continues.
        """
        due: list[str] = []
        state, now_ms = self._machine.state, self._wall_ms()
        for shard in state.key_peers.items_by_shard():
            due += [
                peer_id
                for peer_id, _ in shard
                if is_due_for_deletion(state, peer_id, now_ms) and not self.is_throttled(peer_id)
            ]
            # Let requests run between shards. The state may change meanwhile, which is safe because
            # `RemoveKeyPeers` checks again that each peer is due.
            await asyncio.sleep(0)
        for batch in batched(due, _DELETIONS_PER_COMMAND_MAX):
            await self._write(RemoveKeyPeers(batch, now_ms))
