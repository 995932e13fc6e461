"""The peers of access keys at one node: their sessions, their quotas, and forgetting those that are off.

`cluster/http/` admits their requests here, and `service.py` runs `end_leases` and `forget_round` on the leader. A session of
a key names its peer and that peer's computer. It lasts as long as the key, also after the peer was forgotten.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Final

from cluster.api import problems as kinds
from cluster.api.tokens import SessionClaims
from cluster.service.budget import CHANGES_SAVED_SECONDS, Budget, KeyRate, RateLimit, for_maker
from cluster.service.peers.leases import EXPIRED_PER_COMMAND_MAX
from cluster.service.problems import ProblemError
from cluster.service.settings import ServiceSettings
from state_machine.commands import AnyCommand, ExpirePeers, ForgetKeyPeers, PutKeyPeer
from state_machine.machine import StateMachine
from state_machine.rules.access_keys import is_due, rivals_of

FORGET_SECONDS: Final = 30.0  # between two rounds
_FORGOTTEN_PER_COMMAND_MAX: Final = 256
_PEER_WATCHES_MAX: Final = 8
_PEER_REQUESTS_MAX: Final = 32
_ROOMS_PER_SECOND: Final = 5  # so often the full keys of one maker may look at all of their peers


def session_id_of(peer_id: str, computer: str) -> str:
    return f"{peer_id}.{computer}"


class KeyPeers:
    """One peer gets only a part of its key's quotas, and one key a part of its maker's.

    All keys together leave a quarter of the node to people.
    """

    def __init__(
        self,
        machine: StateMachine,
        settings: ServiceSettings,
        write: Callable[[AnyCommand], Awaitable[object]],
        wall_ms: Callable[[], int],
        monotonic: Callable[[], float],
    ) -> None:
        self._machine = machine
        self._write = write
        self._wall_ms = wall_ms
        rate = settings.key_changes_per_second
        self._changes = KeyRate("changes", CHANGES_SAVED_SECONDS * rate, rate, self._maker_of, monotonic)
        self._rooms = RateLimit(
            "new computers with this access key", _ROOMS_PER_SECOND, _ROOMS_PER_SECOND, monotonic
        )
        requests_max, watches_max = settings.requests_max * 3 // 4, settings.watchers_max * 3 // 4
        self._requests = (
            Budget(requests_max, _PEER_REQUESTS_MAX),
            Budget(requests_max, settings.key_requests_max),
            Budget(requests_max, for_maker(settings.key_requests_max)),
        )
        self._watches = (
            Budget(watches_max, _PEER_WATCHES_MAX),
            Budget(watches_max, settings.key_watchers_max),
            Budget(watches_max, for_maker(settings.key_watchers_max)),
        )

    def _maker_of(self, user: str) -> str:
        return self._machine.state.maker_of(user)

    def count_change(self, user: str) -> None:
        """Raises `ProblemError`, after which clients wait and try again."""
        self._changes.take(user, 1, kinds.OVERLOADED)

    @contextmanager
    def running(self, session: SessionClaims, *, is_stream: bool) -> Iterator[None]:
        """Count a request while it runs. Raises `ProblemError`."""
        callers = session.session_id.partition(".")[0], session.user, self._maker_of(session.user)
        with ExitStack() as taken:
            for budget, caller in zip(self._watches if is_stream else self._requests, callers, strict=True):
                if not budget.take(caller, 1):
                    raise ProblemError(
                        kinds.OVERLOADED,
                        "This access key has too many requests at this node; nothing was done.",
                        retry_after_seconds=5.0 if is_stream else 0.5,
                    )
                taken.callback(budget.give_back, caller, 1)
            yield

    async def bind(self, user: str, session_id: str) -> None:
        """Bind the peer of a session to its key, unless it is. Raises `ProblemError`."""
        peer_id, _, computer = session_id.partition(".")
        peer = self._machine.state.peers.get(peer_id)
        if peer is None or peer.user != user:
            self.count_change(user)
            if rivals_of(self._machine.state, user, peer_id) is not None:
                self._rooms.take(self._maker_of(user), kind=kinds.OVERLOADED)
            await self._write(PutKeyPeer(peer_id, user, computer, self._wall_ms()))

    async def end_leases(self) -> None:
        """End the leases of the peers whose key has ended, because they serve nobody. Raises `ProblemError`."""
        state, now_ms = self._machine.state, self._wall_ms()
        ended = [user for _, users in state.ended_keys.items() for user in users]
        ended += [
            user
            for _, keys in state.access_keys.items()
            for user, key in keys.items()
            if key.has_expired(now_ms)
        ]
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
            due += [peer_id for peer_id, _ in shard if is_due(state, peer_id, now_ms)]
            await asyncio.sleep(0)
        for start in range(0, len(due), _FORGOTTEN_PER_COMMAND_MAX):
            await self._write(ForgetKeyPeers(tuple(due[start : start + _FORGOTTEN_PER_COMMAND_MAX]), now_ms))
