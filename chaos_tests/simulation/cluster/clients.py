"""The simulation's workload: clients that continuously read and write through random nodes, with retries.

`Clients` checks each response against the responses that came before it, to detect stale reads, reordered
writes, and missing or duplicate responses. `World` checks the invariants that span nodes.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Protocol

from chaos_tests.simulation.clock import Clock
from chaos_tests.simulation.cluster.process import CallerGoneError, Process
from chaos_tests.simulation.corrections import Corrections
from chaos_tests.simulation.result import Result
from chaos_tests.simulation.state_machine import encode_command
from cluster.consensus import Applied, ProposalOutcome, Rejected
from cluster.raft.core import RaftCore

DEADLINE_SECONDS = 3.0
CLIENT_COUNT = 7


@dataclass(slots=True)
class Call:
    """One client operation, across all of its attempts."""

    kind: str  # "read", "write", or "refuse" for a command that the state machine rejects.
    command: bytes
    request: str  # The request id that makes retries idempotent; "" if there is none.
    min_revision: int  # The highest revision that any client had seen when the call began.
    began: float
    deadline: float = 0.0
    process: Process | None = None
    core: RaftCore | None = None
    ended: bool = False
    attempts: int = 0
    on_finished: Callable[[], None] = lambda: None  # Starts the client's next operation.


class WorldView(Protocol):
    """The part of `World` that the clients use."""

    rng: random.Random
    clock: Clock
    fault_counts: Counter[str]
    corrections: Corrections
    result: Result
    processes: dict[str, Process]
    contents: dict[int, bytes]
    faults_over: bool

    def log(self, *what: object) -> None: ...
    def violation(self, kind: str, detail: str) -> None: ...


class Clients:
    def __init__(self, world: WorldView) -> None:
        self._world = world
        self._rng = world.rng
        self._clock = world.clock
        self._requests = 0
        self._gave_up_at = -1.0
        self.calls: list[Call] = []
        self.acknowledged: dict[bytes, int] = {}  # The revision of each acknowledged write, by command.
        self.min_revision = 0  # The highest revision that any client has seen.

    def begin(self) -> None:
        for number in range(CLIENT_COUNT):
            self._clock.later(0.5 + 0.01 * number, self._next_operation)

    def _next_operation(self) -> None:
        if self._world.faults_over:
            return
        roll = self._rng.random()
        if roll < 0.25:
            self._attempt(Call("read", b"", "", self.min_revision, self._clock.now), self._next_operation)
            return
        self._requests += 1
        request = f"r{self._requests}"
        key = f"k{self._rng.randrange(12)}"
        size = self._rng.choice([4, 40, 400])
        if roll < 0.85:
            command = encode_command(("put", request, key, request.ljust(size, ".")))
        elif roll < 0.98:
            request, command = "", encode_command(("bump", "", key, request))
        else:
            request, command = "", encode_command(("refuse", "", key, ""))
        kind = "refuse" if b"refuse" in command else "write"
        self._attempt(Call(kind, command, request, self.min_revision, self._clock.now), self._next_operation)

    def _attempt(self, call: Call, on_finished: Callable[[], None]) -> None:
        awake = [
            process for process in self._world.processes.values() if process.up and process.takes_requests
        ]
        if call.began < self._gave_up_at:
            on_finished()
            return
        if not awake:
            self._clock.later(0.2, lambda: self._attempt(call, on_finished))
            return
        process = self._rng.choice(awake)
        core, runtime = process.core, process.runtime
        assert core is not None and runtime is not None
        call.process, call.core, call.ended = process, core, False
        call.attempts += 1
        call.deadline = float("inf")
        self.calls.append(call)
        call.on_finished = on_finished

        timeout = self._rng.choice([0.8, 1.5, DEADLINE_SECONDS])

        def ask() -> None:
            call.deadline = self._clock.now + timeout
            deadline = runtime.now() + timeout
            if call.kind == "read":
                core.barrier(deadline, lambda confirmed: self._on_read(call, confirmed))
            else:
                core.submit(call.command, deadline, lambda outcome: self._on_written(call, outcome))

        process.deliver(ask)

    def _finish(self, call: Call, seconds: float) -> None:
        call.ended = True
        self.calls = [other for other in self.calls if other is not call]
        self._clock.later(seconds, call.on_finished)

    def _retry_later(self, call: Call) -> None:
        """Retry a request that was rejected or has an unknown outcome, if it has a request id."""
        if call.request and call.attempts < 12:
            call.ended = True
            self.calls = [other for other in self.calls if other is not call]
            on_finished = call.on_finished
            self._clock.later(self._rng.uniform(0.01, 0.3), lambda: self._attempt(call, on_finished))
        else:
            self._finish(call, self._rng.uniform(0.01, 0.3))

    def _on_read(self, call: Call, confirmed: bool) -> None:
        if call.ended:
            return
        process = call.process
        if (
            confirmed
            and process is not None
            and process.state_machine is not None
            and process.core is call.core
        ):
            revision = process.state_machine.state.revision
            self._world.result.reads += 1
            if revision < call.min_revision:
                self._world.violation(
                    "stale read",
                    f"{process.node_id} showed revision {revision}, {call.min_revision} was known",
                )
            self.min_revision = max(self.min_revision, revision)
            self._world.log("read", process.node_id, revision)
        else:
            self._world.fault_counts["read_refused"] += 1
        self._finish(call, self._rng.expovariate(1 / self._world.corrections.think_seconds))

    def _on_written(self, call: Call, outcome: ProposalOutcome) -> None:
        if call.ended:
            if call.core is not None and call.process is not None and call.core is call.process.core:
                self._world.violation("duplicate response", repr(outcome))
            return
        if isinstance(outcome, Applied):
            self._acknowledged(call, outcome)
            self._finish(call, self._rng.expovariate(1 / self._world.corrections.think_seconds))
        else:
            self._world.fault_counts["rejected" if isinstance(outcome, Rejected) else "unknown"] += 1
            self._retry_later(call)
        if self._rng.random() < 0.02:
            self._world.fault_counts["caller_gone"] += 1
            raise CallerGoneError

    def _acknowledged(self, call: Call, outcome: Applied) -> None:
        if call.kind == "refuse":
            return
        revision = outcome.result
        self._world.log("acknowledged", call.request, revision)
        self._world.result.acknowledged += 1
        if not isinstance(revision, int):
            self._world.violation("invalid result", f"{call.request}: {outcome}")
        if revision <= call.min_revision:
            self._world.violation(
                "writes out of order", f"revision {revision} given after {call.min_revision} was known"
            )
        if self._world.contents.get(revision) != call.command:
            self._world.violation("wrong result", f"revision {revision} is not what was asked for")
        self.acknowledged[call.command] = revision
        self.min_revision = max(self.min_revision, revision)

    def check(self) -> None:
        """Report a violation if a running node has not responded within a second after a call's deadline."""
        for call in self.calls:
            late = self._clock.now - call.deadline
            process = call.process
            if (
                late > 1.0
                and not call.ended
                and process is not None
                and process.awake
                and call.core is process.core
            ):
                self._world.violation(
                    "no response by the deadline", f"{call.kind} at {process.node_id}, {late:.1f} s late"
                )

    def forget(self, process: Process) -> None:
        """Fail the calls to a process that has died or sleeps, as if the clients saw their connections break."""
        for call in self.calls:
            if call.process is process and not call.ended:
                self.calls = [other for other in self.calls if other is not call]
                self._retry_later(replace(call))
                call.ended, call.core = True, None  # A process that wakes still responds to it.

    def give_up(self) -> None:
        """Retry none of the calls that have begun, because what they have seen is about to be rolled back."""
        self._gave_up_at = self._clock.now
