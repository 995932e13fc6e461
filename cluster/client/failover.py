"""Retries, failover and request hedging for a single call to the tracker cluster.

A call proceeds in rounds, with exponential backoff between them. Each round tries every tracker once, in the
order given by `Candidates`. If a tracker is unreachable or cannot serve the request (for example, it has no
leader), the next tracker is tried immediately. If a tracker is slow, the next is tried in parallel and the
first response wins (a hedged request). Routes with `retry == "never"` are not hedged, and are not retried
after an unknown outcome.

A rejection that depends on one node's clock or local state, such as an expired access key, is final only when a
second node confirms it. Until then it counts as a failure of the first node.

All attempts of a write carry the same idempotency key, so the cluster executes the write at most once. A node
can reject a write before it reaches the Raft log, for example because of a wrong password. Such a rejection
says nothing about the attempts still in flight, so the call waits for them. They may even be running on the
same node, if it has two URLs.

A failure is indefinite if the request may still have taken effect. Once that has happened to a write, the
call must not report that nothing was done, unless the state machine itself rejected the write
(`is_replicated`).
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field

from cluster.api.problems import ROLLED_BACK
from cluster.api.tracker_health import NO_QUORUM
from cluster.api.types import Problem
from cluster.client.candidates import Candidates
from cluster.client.errors import ApiProblem, TrackerError, Unavailable, UnknownOutcome
from cluster.client.http_exchange import (
    AttemptResult,
    EncodedRequest,
    Exchange,
    Failed,
    RejectedAttempt,
    Succeeded,
    is_node_local_rejection,
)
from trimaran.hints import command_line
from trimaran.tasks import cancel_and_wait

_log = logging.getLogger("trimaran.trackers")

ATTEMPT_SECONDS = 6.0  # The timeout of one attempt at a retryable request.
HEDGE_EXTRA_SECONDS = 0.2  # The hedging delay is the connect timeout plus this time.


@dataclass(slots=True)
class _Call:
    """The state of one call across all of its attempts.

    An attempt that does not succeed has one of three effects:

    * A failure, or a rejection that no second node has confirmed, goes into `failures`. The call continues.
    * A rejection of a write before it reached the log goes into `rejection`. No new attempt starts.
    * Any other rejection ends the call immediately, and is not recorded here.
    """

    request: EncodedRequest
    ends_at: float  # The deadline, on the monotonic clock.
    rounds: int = 0
    is_indefinite: bool = False  # True once an attempt may have taken effect.
    rejection: Problem | None = None  # A node's rejection of a write. Final unless another attempt succeeds.
    retry_after_seconds: float = 0.0  # The longest Retry-After of the current round.
    failures: dict[str, Failed] = field(default_factory=dict)  # The latest failure for each tracker URL.
    no_quorum: str = ""  # The detail of the latest problem from any node, if that problem is a lost quorum.

    def add_failure(self, url: str, failure: Failed) -> None:
        # A local node is known both by the address that the user gave and by the one that it advertises.
        self.failures[url.replace("//localhost:", "//127.0.0.1:")] = failure
        if failure.problem is not None:
            self.no_quorum = failure.message if failure.problem.reason == NO_QUORUM else ""
        self.is_indefinite |= failure.is_indefinite and not self.request.is_read
        if failure.retry_after_seconds is not None:
            self.retry_after_seconds = max(self.retry_after_seconds, failure.retry_after_seconds)

    @property
    def is_over(self) -> bool:
        """Whether the call must stop retrying."""
        if self.rejection is not None:
            return True
        if self.is_indefinite and self.request.route.retry == "never":
            return True
        return self.has_only_permanent_failures

    @property
    def has_only_permanent_failures(self) -> bool:
        return bool(self.failures) and all(failure.is_permanent for failure in self.failures.values())


@dataclass(eq=False)
class Failover:
    """Sends requests to the cluster, retrying and hedging across trackers until a deadline."""

    _exchange: Exchange
    _candidates: Candidates
    _clock: Callable[[], float]

    async def call(self, request: EncodedRequest, deadline_seconds: float) -> object:
        """Return the decoded response, or raise `TrackerError` no later than the deadline."""
        call = _Call(request, self._clock() + deadline_seconds)
        while True:
            call.rounds += 1
            response = await self._run_round(call)
            if response is not None:
                return response.value
            pause = max(
                self._candidates.round_pause_seconds(call.rounds),
                call.retry_after_seconds,
            )
            call.retry_after_seconds = 0.0
            if call.is_over or self._clock() + pause >= call.ends_at:
                raise _error(call)
            await asyncio.sleep(pause)

    async def _run_round(self, call: _Call) -> Succeeded | None:
        """Try each tracker once. Return the first success or None. Raises `ApiProblem` for a final rejection."""
        waiting = deque(self._candidates.ranked(self._clock()))
        running: dict[asyncio.Task[AttemptResult], str] = {}
        try:
            while (waiting or running) and self._clock() < call.ends_at:
                # Each iteration starts one more attempt: the first one, or the next one after an attempt has
                # failed or the hedging delay has passed. Once all have started, it only waits.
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
                    response = self._handle_result(call, url, task.result())
                    if response is not None:
                        # The trackers that lost the race count as failed, so that the next call tries them
                        # last.
                        for slow_url in running.values():
                            self._candidates.record_failure(slow_url, self._clock())
                        return response
                if call.is_indefinite and call.request.route.retry == "never":
                    break
                if call.rejection is not None:
                    waiting.clear()  # Start no more attempts, but wait for those that may still succeed.
            # The attempts cancelled below may have reached a tracker.
            call.is_indefinite |= bool(running) and not call.request.is_read
            return None
        finally:
            await cancel_and_wait(*running)

    async def _attempt(self, call: _Call, url: str) -> AttemptResult:
        started_at = self._clock()
        remaining = max(call.ends_at - started_at, 0.001)  # aiohttp treats 0 as no timeout.
        is_retryable = call.request.route.retry != "never"
        result = await self._exchange.send(
            url,
            call.request,
            connect_seconds=self._candidates.connect_timeout_seconds(call.rounds),
            total_seconds=min(ATTEMPT_SECONDS, remaining) if is_retryable else remaining,
        )
        self._candidates.record_latency(self._clock() - started_at)
        return result

    def _wait_seconds(self, call: _Call, *, has_next: bool) -> float:
        """Return how long to wait for the running attempts before hedging with the next tracker."""
        remaining = max(0.0, call.ends_at - self._clock())
        hedge_seconds = self._candidates.connect_timeout_seconds() + HEDGE_EXTRA_SECONDS
        if has_next and call.request.route.retry != "never":
            return min(remaining, hedge_seconds)
        return remaining

    def _handle_result(self, call: _Call, url: str, result: AttemptResult) -> Succeeded | None:
        """Record an attempt's result, and return it if it is a success.

        Raises `ApiProblem` for a final rejection.
        """
        if isinstance(result, RejectedAttempt) and not self._is_confirmed(call, result):
            detail = result.problem.detail or result.problem.title
            result = Failed(
                f"only this node rejected the request: {detail}", is_indefinite=False, problem=result.problem
            )
        if isinstance(result, Failed):
            call.add_failure(url, result)
            if self._candidates.record_failure(url, self._clock()):
                _log.info("tracker %s failed, trying other trackers first: %s", url, result.message)
            return None
        self._candidates.record_success(url)
        if isinstance(result, Succeeded):
            return result
        # No other attempt can change this outcome: a read has no effect, and the state machine gives every
        # attempt of a write the same result.
        if call.request.is_read or result.is_replicated:
            raise ApiProblem(result.problem)
        call.rejection = result.problem
        return None

    def _is_confirmed(self, call: _Call, rejected: RejectedAttempt) -> bool:
        """Return whether a rejection holds for the whole cluster, not just for the node that sent it.

        While the cluster size is unknown, one rejection is enough. `TrackerPool.call` then fetches the size
        and retries if there are more nodes.
        """
        problem = rejected.problem
        if not is_node_local_rejection(problem):
            return True
        has_other_nodes = (self._candidates.node_count or 1) > 1  # None means that the size is unknown.
        if not has_other_nodes:
            return True
        # Compare node ids rather than URLs, because one node can have several URLs.
        earlier = [failure.problem for failure in call.failures.values() if failure.problem is not None]
        return any(other.code == problem.code and other.node != problem.node for other in earlier)


def _error(call: _Call) -> TrackerError:
    if call.is_indefinite:
        return _unknown_outcome(call)
    if call.rejection is not None:
        return ApiProblem(call.rejection)
    for failure in call.failures.values():
        if (
            failure.code == ROLLED_BACK.code
        ):  # A quorum has confirmed this, so the other failures do not matter.
            return Unavailable(failure.message, code=failure.code, hint=failure.hint)
    messages = {url: failure.message for url, failure in call.failures.items()}
    reasons = _join_reasons(messages)
    if call.has_only_permanent_failures:
        first = next(iter(call.failures.values()))
        if first.problem is not None:
            return ApiProblem(first.problem)
        return Unavailable(f"no tracker can be used: {reasons}", code=first.code, hint=first.hint)
    message = f"no tracker is available: {reasons}"
    hint = next((failure.hint for failure in call.failures.values() if failure.hint), "")
    if call.no_quorum:
        message, hint = call.no_quorum, ""  # The node's hint, to try another node, would not help.
    return Unavailable(
        message,
        hint=hint or f"nothing was changed; see `{command_line('cluster status')}`, and try again",
        is_busy=any(failure.code == "overloaded" for failure in call.failures.values()),
        reasons=messages,
    )


def _join_reasons(messages: dict[str, str]) -> str:
    """Join the failure messages of a call, which are keyed by tracker URL."""
    return "; ".join(f"{url}: {text.removesuffix('.')}" for url, text in messages.items()) or "timed out"


def _unknown_outcome(call: _Call) -> UnknownOutcome:
    # The detail of a definite problem may say that nothing was done. That is true of one attempt, but not of
    # the whole call, so only its title is shown.
    messages = {
        url: failure.problem.title if failure.problem and not failure.is_indefinite else failure.message
        for url, failure in call.failures.items()
    }
    reason = call.rejection.title if call.rejection is not None else _join_reasons(messages)
    explanation = f". {call.no_quorum}" if call.no_quorum else f": {reason}"
    if call.request.idempotency_key:
        hint = "it is safe to retry with the same idempotency key"
    else:
        hint = "check whether it took effect before you retry"
    return UnknownOutcome(
        f"the trackers did not confirm the request{explanation}",
        idempotency_key=call.request.idempotency_key,
        hint=hint,
    )
