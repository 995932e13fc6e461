"""Proposes commands to the consensus, and turns its outcomes into results and problems."""

from __future__ import annotations

import secrets
from collections.abc import Callable

from cluster.api import problems as kinds
from cluster.consensus import Applied, Consensus, Rejected, RejectionReason
from cluster.service import problems
from cluster.service.metrics import NodeMetrics
from cluster.service.problems import ProblemError
from state_machine import codec, outcomes
from state_machine.commands import BeginTimeline


class Proposer:
    """The path of all of a node's commands to the log. Use it only on the event loop.

    The node may have started from an earlier copy of its data, so its first command begins a timeline.
    """

    def __init__(
        self,
        consensus: Consensus,
        *,
        metrics: NodeMetrics,
        deadline_seconds: float,
        wall_ms: Callable[[], int],
    ) -> None:
        self._consensus = consensus
        self._metrics = metrics
        self._deadline_seconds = deadline_seconds
        self._wall_ms = wall_ms
        self._start_id = 1 + secrets.randbits(62)
        self._has_timeline = False

    async def propose(self, data: bytes) -> outcomes.Applied:
        """Return the result of an encoded command. Raises `ProblemError` unless the command was applied."""
        if not self._has_timeline:
            await self._begin_timeline()
        return await self._propose(data)

    async def _begin_timeline(self) -> None:
        # Concurrent callers each propose the command, and only the first proposal has an effect.
        try:
            await self._propose(codec.encode(BeginTimeline(self._start_id, self._wall_ms())))
        except ProblemError as problem:
            if problem.kind.outcome == "definite":
                raise
            detail = "This node has just started, and cannot write to the log yet; nothing was done."
            raise ProblemError(kinds.UNAVAILABLE, detail, retry_after_seconds=0.2) from None
        self._has_timeline = True

    async def _propose(self, data: bytes) -> outcomes.Applied:
        result = await self._consensus.propose(data, deadline_seconds=self._deadline_seconds)
        if isinstance(result, Applied):
            outcome = result.result
            if isinstance(outcome, outcomes.Applied):
                self._metrics.record_proposal("applied")
                return outcome
            assert isinstance(outcome, outcomes.RuleRejection), "the state machine returns an outcome"
            self._metrics.record_proposal("rule_error")
            raise problems.command_rejected(outcome)
        if isinstance(result, Rejected):
            self._metrics.record_proposal("rejected")
            if result.rejection is RejectionReason.NO_LEADER:
                problems.require_reachable_majority(self._consensus.status())
            raise problems.proposal_rejected(result)
        self._metrics.record_proposal("unknown")
        raise problems.outcome_unknown()
