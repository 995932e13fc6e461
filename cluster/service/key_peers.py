"""The peers of access keys at one node: their sessions, their quotas, and forgetting those that are off.

`cluster/http/` admits their requests here, and `service.py` runs `end_leases` and `forget_round` on the leader. A session of
a key names its peer and that peer's computer. It lasts as long as the key, also after the peer was forgotten.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from cluster.api import problems as kinds
from cluster.service.budget import CHANGES_SAVED_SECONDS, KeyRate, RateLimit
from cluster.service.peers.leases import EXPIRED_PER_COMMAND_MAX
from cluster.service.settings import ServiceSettings
from state_machine.commands import AnyCommand, ExpirePeers, ForgetKeyPeers, PutKeyPeer
from state_machine.machine import StateMachine
from state_machine.rules.access_keys import is_due, rivals_of

FORGET_SECONDS: Final = 30.0  # between two rounds
_FORGOTTEN_PER_COMMAND_MAX: Final = 256
_REJECTED_MS: Final = 300_000  # for which a rejected announcement shows that a peer runs; it retries sooner
_ROOMS_PER_SECOND: Final = 5  # so often the full keys of one maker may look at all of their peers


def session_id_of(peer_id: str, computer: str) -> str:
    return f"{peer_id}.{computer}"


class KeyPeers:
    """Binds the peers of access keys, limits their changes, and forgets those that stay offline."""

    def __init__(
        self,
        machine: StateMachine,
        settings: ServiceSettings,
        write: Callable[[AnyCommand], Awaitable[object]],
        write_for: Callable[[str, AnyCommand], Awaitable[object]],
        wall_ms: Callable[[], int],
        monotonic: Callable[[], float],
    ) -> None:
        self._machine = machine
        self._write = write
        self._write_for = write_for
        self._wall_ms = wall_ms
        rate = settings.key_changes_per_second
        self._changes = KeyRate("changes", CHANGES_SAVED_SECONDS * rate, rate, self._maker_of, monotonic)
        self._rooms = RateLimit(
            "new computers with this access key", _ROOMS_PER_SECOND, _ROOMS_PER_SECOND, monotonic
        )
        self._rejected_ms: dict[str, int] = {}  # by peer id: when this node last rejected its announcement

    def _maker_of(self, user: str) -> str:
        return self._machine.state.maker_of(user)

    def count_change(self, user: str) -> None:
        """Raises `ProblemError`, after which clients wait and try again."""
        self._changes.take(user, 1, kinds.OVERLOADED)

    def note_rejected(self, peer_id: str) -> None:
        """Record that this node has rejected a peer's announcement for a quota.

        Anyone who holds the key can use up its quotas, and the key's other peers then lose their leases. They must not
        be taken for gone, or a rollout would succeed without them.
        """
        if peer_id in self._machine.state.key_peers:
            self._rejected_ms[peer_id] = self._wall_ms()

    def is_locked_out(self, peer_id: str) -> bool:
        """Whether the peer keeps trying to announce itself, and is rejected."""
        return self._wall_ms() < self._rejected_ms.get(peer_id, 0) + _REJECTED_MS

    def prune_rejected(self) -> None:
        self._rejected_ms = {
            peer_id: at_ms for peer_id, at_ms in self._rejected_ms.items() if self.is_locked_out(peer_id)
        }

    async def bind(self, user: str, session_id: str) -> None:
        """Bind the peer of a session to its key, unless it is. Raises `ProblemError`."""
        peer_id, _, computer = session_id.partition(".")
        peer = self._machine.state.peers.get(peer_id)
        if peer is None or peer.user != user:
            self.count_change(user)
            if rivals_of(self._machine.state, user, peer_id) is not None:
                self._rooms.take(self._maker_of(user), kind=kinds.OVERLOADED)
            await self._write_for(user, PutKeyPeer(peer_id, user, computer, self._wall_ms()))

    async def end_leases(self) -> None:
        """End the leases of the peers whose key has ended, because they serve nobody. Raises `ProblemError`."""
        state, now_ms = self._machine.state, self._wall_ms()
        ended = [user for _, users in state.ended_keys.items() for user in users]
        ended += [key.key_user for key in state.all_invites("key") if key.has_expired(now_ms)]
        leases = [
            (peer_id, counter)
            for user in ended
            for peer_id in state.peers_by_user.get(user, ())
            if (counter := state.leases.get(peer_id)) is not None
        ]
        for start in range(0, len(leases), EXPIRED_PER_COMMAND_MAX):
            await self._write(ExpirePeers(tuple(leases[start : start + EXPIRED_PER_COMMAND_MAX]), now_ms))

    async def forget_round(self) -> None:
        """Forget the peers that are due. Raises `ProblemError`; the next round then does the rest."""
        due: list[str] = []
        state, now_ms = self._machine.state, self._wall_ms()
        for shard in state.key_peers.items_by_shard():
            due += [
                peer_id
                for peer_id, _ in shard
                if is_due(state, peer_id, now_ms) and not self.is_locked_out(peer_id)
            ]
            await asyncio.sleep(0)
        for start in range(0, len(due), _FORGOTTEN_PER_COMMAND_MAX):
            await self._write(ForgetKeyPeers(tuple(due[start : start + _FORGOTTEN_PER_COMMAND_MAX]), now_ms))
