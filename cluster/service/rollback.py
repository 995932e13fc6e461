"""Detects that the cluster has gone back in time, from the positions that devices send with their requests.

A position that the history lacks shows that the data directory was replaced by an earlier copy. The check precedes
every request of a device, so the device never acts on the rewritten history before a new era has begun.

The lost changes may include the removal of a member. Devices therefore keep signed proofs of the latest removals, and
present them in the new era before they publish.
"""

from __future__ import annotations

import hmac
import logging
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass

from msgspec.structs import replace

from cluster.api import problems as kinds
from cluster.api.positions import Position
from cluster.api.types import RemovalProof
from cluster.service.authority import Authority
from cluster.service.problems import ProblemError
from state_machine.commands import AnyCommand, RecoverFromRollback, RepeatRemoval
from state_machine.former_members import departures, must_remove_again
from state_machine.limits import REMOVAL_PROOFS_MAX, TOKEN_LIFETIME_SECONDS_MAX
from state_machine.machine import StateMachine
from state_machine.queries import group_id
from state_machine.state.state import State

log = logging.getLogger("cluster.service")


@dataclass(eq=False, kw_only=True)
class RollbackDetector:
    """Issues this node's positions, and checks those of devices. Use it only on the event loop."""

    machine: StateMachine
    authority: Authority
    barrier: Callable[[], Awaitable[None]]
    write: Callable[[AnyCommand], Awaitable[object]]
    is_only_tracker_of_home: Callable[[], bool]
    wall_ms: Callable[[], int]
    token_expiry_ms: Callable[[], int]

    def __post_init__(self) -> None:
        self._cached_revision = -1
        self._cached_position = ""

    def position(self) -> str:
        """Return the text of this node's current position."""
        state = self.machine.state
        if state.revision != self._cached_revision:
            unsigned = Position(state.revision, state.timelines.current, state.timelines.era_revision)
            self._cached_position = str(unsigned._replace(signature=self._signature(unsigned)))
            self._cached_revision = state.revision
        return self._cached_position

    async def check(self, text: str) -> None:
        """Return if the history has a device's position, or an era has begun since. Raises `ProblemError` otherwise.

        A home's only tracker begins that era here, if it has signed the position.
        """
        position = Position.parse(text)
        if position is None or not (self._is_lost(position) or self._proves_new_loss(position)):
            return
        await self.barrier()  # This node may merely lag behind the one that the device has heard from.
        # A server has an operator, who must repeat the lost removals first. Other nodes may have the lost changes.
        begins_era = self._is_lost(position) and self._is_signed(position) and self.is_only_tracker_of_home()
        if begins_era or self._proves_new_loss(position):
            await self._record_loss(position, begins_era=begins_era)
        if self._is_lost(position):
            detail = "The trackers have gone back in time, and lack changes that this device has seen."
            raise ProblemError(kinds.ROLLED_BACK, detail)

    def removal_proofs(self, group: str) -> list[RemovalProof]:
        """Return the proofs of a group's latest former members. Those who left cannot displace the removed ones."""
        state = self.machine.state
        former = [item for item in departures(state, group).items() if not state.members.get(group, item[0])]
        former.sort(key=lambda item: item[1].action == "kick")
        unsigned = (
            RemovalProof(user=user, revision=entry.revision, at_ms=entry.at_ms, signature="")
            for user, entry in former[-REMOVAL_PROOFS_MAX:]
        )
        return [replace(proof, signature=self._removal_signature(group, proof)) for proof in unsigned]

    async def repeat_removals(self, group: str, proofs: Iterable[RemovalProof]) -> None:
        """Repeat those of the removals that this node has signed and a rollback has undone. Raises `ProblemError`."""
        for proof in proofs:
            if not hmac.compare_digest(
                proof.signature.encode(), self._removal_signature(group, proof).encode()
            ):
                continue
            if must_remove_again(self.machine.state, group, proof.user, proof.revision, proof.at_ms):
                log.warning("a device has proved that %r had been removed from %r", proof.user, group)
                await self.write(
                    RepeatRemoval(
                        group, proof.user, proof.revision, proof.at_ms, self.wall_ms(), self.token_expiry_ms()
                    )
                )

    def _removal_signature(self, group: str, proof: RemovalProof) -> str:
        statement = "removal", group_id(self.machine.state, group), proof.user, proof.revision, proof.at_ms
        return self._sign(repr(statement).encode())

    def _is_lost(self, position: Position) -> bool:
        return _is_position_lost(self.machine.state, position)

    def _is_signed(self, position: Position) -> bool:
        return hmac.compare_digest(position.signature, self._signature(position))

    def _proves_new_loss(self, position: Position) -> bool:
        """Whether this node has signed a position, of any era, whose loss the lineages do not allow for yet."""
        state = self.machine.state
        return bool(state.timelines.unrecorded_losses(position.revision, state.revision)) and self._is_signed(
            position
        )

    async def _record_loss(self, position: Position, *, begins_era: bool) -> None:
        log.warning("this tracker has gone back in time, and has lost revision %d", position.revision)
        # A group may have raised its token lifetime in the lost changes.
        tokens_end_ms = self.token_expiry_ms() + TOKEN_LIFETIME_SECONDS_MAX * 1000
        try:
            await self.write(
                RecoverFromRollback(position.revision, self.wall_ms(), tokens_end_ms, begins_era)
            )
        except ProblemError as problem:
            # Whatever became of the command, the device's own request has not been executed.
            detail = f"The tracker has gone back in time, and could not record that. {problem.kind.title}."
            raise ProblemError(kinds.UNAVAILABLE, detail, retry_after_seconds=0.2) from None

    def _signature(self, position: Position) -> str:
        return self._sign(str(position._replace(signature="")).encode())

    def _sign(self, message: bytes) -> str:
        return hmac.digest(self.authority.position_key, message, "sha256")[:16].hex()


def _is_position_lost(state: State, position: Position) -> bool:
    return state.timelines.is_lost(position.revision, state.revision)
