"""One call over several trackers: the order of the attempts, the waits between them, and the end of the call.

`TrackerPool` (`tracker_pool.py`) passes each request of the client to `Failover.call`. A call proceeds in rounds. A
round asks each tracker once, in the order of `candidates.py`. When a tracker cannot be reached or cannot answer now (it
has no leader, say), the call asks the next one at once. When a tracker is silent for too long, the call asks the
next one as well, and takes the first answer (a hedged request). Between two rounds there is a pause, which grows.

A refusal that depends on the clock or the knowledge of one node, such as that of an expired session, is final only when
a second node refuses, too. Until then it counts as a failure of the first node.

All attempts of a write carry the same idempotency key, so the cluster carries the write out at most once. A node can
refuse a write before it reaches the log, for example for a wrong password. That says nothing about the other attempts,
so the call waits for their ends. They may even run at the same node, if it has two URLs.

`http_exchange.py` performs a single attempt.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from cluster.api.network.backoff import backoff_seconds
from cluster.api.tasks import cancel_and_wait
from cluster.api.types import Problem
from cluster.client.candidates import ROUND_SECONDS, ROUND_SECONDS_MAX, Candidates
from cluster.client.errors import ApiProblem, TrackerError, Unavailable, UnknownOutcome
from cluster.client.http_exchange import Answered, End, Exchange, Failed, Refused, Request, rests_on_one_node
from trimaran.hints import command_line

_log = logging.getLogger("trimaran.trackers")

ATTEMPT_SECONDS = 6.0
ANSWER_SECONDS = 0.2  # after the time for a connection and this time, the next tracker is asked as well


@dataclass(slots=True)
class _Call:
    request: Request
    ends_at: float
    rounds: int = 0
    is_indefinite: bool = False  # an attempt may have taken effect
    refusal: Problem | None = None  # of a write; it counts if no other attempt takes effect
    retry_after_seconds: float = 0.0  # the longest wait that a tracker asked for in this round
    failures: dict[str, Failed] = field(default_factory=dict)  # the latest of each tracker, by URL

    def add_failure(self, url: str, failure: Failed) -> None:
        self.failures[url] = failure
        self.is_indefinite |= failure.is_indefinite and not self.request.is_read
        if failure.retry_after_seconds is not None:
            self.retry_after_seconds = max(self.retry_after_seconds, failure.retry_after_seconds)

    @property
    def is_over(self) -> bool:
        """Whether no further attempt can or may be made."""
        if self.refusal is not None:
            return True
        return (
            self.is_indefinite and self.request.route.retry == "never"
        ) or self.has_only_permanent_failures

    @property
    def has_only_permanent_failures(self) -> bool:
        return bool(self.failures) and all(failure.is_permanent for failure in self.failures.values())


class Failover:
    def __init__(
        self,
        exchange: Exchange,
        candidates: Candidates,
        *,
        clock: Callable[[], float],
        jitter: random.Random,
    ) -> None:
        self._exchange = exchange
        self._candidates = candidates
        self._clock = clock
        self._jitter = jitter

    async def call(self, request: Request, deadline_seconds: float) -> object:
        """Return the decoded answer. Raises a `TrackerError`, at the deadline at the latest."""
        call = _Call(request, self._clock() + deadline_seconds)
        while True:
            call.rounds += 1
            answer = await self._ask_all(call)
            if answer is not None:
                return answer.value
            pause = max(
                backoff_seconds(call.rounds, ROUND_SECONDS, ROUND_SECONDS_MAX, self._jitter),
                call.retry_after_seconds,
            )
            call.retry_after_seconds = 0.0
            if call.is_over or self._clock() + pause >= call.ends_at:
                raise _error(call)
            await asyncio.sleep(pause)

    async def _ask_all(self, call: _Call) -> Answered | None:
        """Ask each tracker once, until one answers. Return None when none did. Raises a refusal that is final."""
        waiting = deque(self._candidates.ranked(self._clock()))
        running: dict[asyncio.Task[End], str] = {}
        try:
            while (waiting or running) and self._clock() < call.ends_at:
                if waiting:
                    url = waiting.popleft()
                    running[asyncio.create_task(self._attempt(call, url))] = url
                done, _ = await asyncio.wait(
                    running,
                    timeout=self._wait_seconds(call, has_next=bool(waiting)),
                    return_when=asyncio.FIRST_COMPLETED,
                )
                for task in done:
                    url = running.pop(task)
                    answer = self._handle_end(call, url, task.result())
                    if answer is not None:
                        for silent in running.values():
                            self._candidates.failed(silent, self._clock())
                        return answer
                if call.is_indefinite and call.request.route.retry == "never":
                    break
                if call.refusal is not None:
                    waiting.clear()
            # The attempts cancelled below may have reached a tracker.
            call.is_indefinite |= bool(running) and not call.request.is_read
            return None
        finally:
            await cancel_and_wait(*running)

    async def _attempt(self, call: _Call, url: str) -> End:
        started_at = self._clock()
        remaining = max(call.ends_at - started_at, 0.001)  # for aiohttp, 0 means no limit
        end = await self._exchange.perform(
            url,
            call.request,
            connect_seconds=self._candidates.patience_seconds(call.rounds),
            total_seconds=min(ATTEMPT_SECONDS, remaining)
            if call.request.route.retry != "never"
            else remaining,
        )
        self._candidates.attempt_took(self._clock() - started_at)
        return end

    def _wait_seconds(self, call: _Call, *, has_next: bool) -> float:
        """Return how long to wait for the running attempts before the next tracker is asked as well."""
        remaining = max(0.0, call.ends_at - self._clock())
        hedge_seconds = self._candidates.patience_seconds() + ANSWER_SECONDS
        return (
            min(remaining, hedge_seconds) if has_next and call.request.route.retry != "never" else remaining
        )

    def _handle_end(self, call: _Call, url: str, end: End) -> Answered | None:
        """Return the answer of an attempt, or None if it has none. Raises a refusal that holds for all attempts."""
        if isinstance(end, Refused) and not self._is_confirmed(call, end):
            detail = end.problem.detail or end.problem.title
            end = Failed(f"only this node refused it: {detail}", is_indefinite=False, problem=end.problem)
        if isinstance(end, Failed):
            call.add_failure(url, end)
            if self._candidates.failed(url, self._clock()):
                _log.info("tracker %s cannot answer, so other trackers are asked first: %s", url, end.message)
            return None
        self._candidates.answered(url)
        if isinstance(end, Answered):
            return end
        if call.request.is_read or end.is_replicated:
            raise ApiProblem(end.problem)
        call.refusal = end.problem
        return None

    def _is_confirmed(self, call: _Call, refused: Refused) -> bool:
        """Whether a refusal is the cluster's word, and not only that of the node that answered.

        While the number of nodes is not known, one refusal is enough: `TrackerPool.call` then asks for it.
        """
        problem = refused.problem
        if not rests_on_one_node(problem) or (self._candidates.node_count or 1) == 1:
            return True
        earlier = [failure.problem for failure in call.failures.values() if failure.problem is not None]
        return any(each.code == problem.code and each.node != problem.node for each in earlier)


def _error(call: _Call) -> TrackerError:
    """Return the error for a call that no tracker carried out."""
    if call.refusal is not None:
        refused = ApiProblem(call.refusal)
        return _unknown_outcome(call, refused.message) if call.is_indefinite else refused
    reasons = "; ".join(
        f"{url}: {failure.message.removesuffix('.')}" for url, failure in call.failures.items()
    )
    reasons = reasons or "no answer came in time"
    if call.is_indefinite:
        return _unknown_outcome(call, reasons)
    if call.has_only_permanent_failures:
        first = next(iter(call.failures.values()))
        if first.problem is not None:
            return ApiProblem(first.problem)
        return Unavailable(f"no tracker can be used: {reasons}", code=first.code, hint=first.hint)
    hint = next((failure.hint for failure in call.failures.values() if failure.hint), "")
    return Unavailable(
        f"no tracker could answer: {reasons}",
        hint=hint or f"nothing was changed; see `{command_line('cluster status')}`, and try again",
        is_busy=any(failure.code == "overloaded" for failure in call.failures.values()),
        reasons={url: failure.message for url, failure in call.failures.items()},
    )


def _unknown_outcome(call: _Call, reason: str) -> UnknownOutcome:
    reason = reason.replace("; nothing was done", "")  # a node says that only of the attempt that it refused
    if call.request.idempotency_key:
        hint = "repeating it with the same idempotency key cannot do it twice"
    else:
        hint = "see whether it was done before you try again"
    return UnknownOutcome(
        f"the trackers could not say whether it was done: {reason}",
        idempotency_key=call.request.idempotency_key,
        hint=hint,
    )
