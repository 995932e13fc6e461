"""One simulated node: a persistent disk, and the process that runs the real `RaftCore` on it.

`Process` also checks that a restart loses no synced entry and no membership change. `World` and the faults
decide when a process starts, is killed or loses power.
"""

from __future__ import annotations

import random
import traceback
from collections import Counter
from collections.abc import Callable
from typing import Protocol

from chaos_tests.simulation.clock import Clock, Event, ProcessRuntime
from chaos_tests.simulation.corrections import Corrections
from chaos_tests.simulation.disk import ProcessCrash, SimulatedDisk, SimulatedSyncer
from chaos_tests.simulation.network import Network, SimulatedConnections
from chaos_tests.simulation.result import ViolationError
from chaos_tests.simulation.state_machine import SimulatedStateMachine
from cluster.consensus import ConsensusStartError, NodeInfo
from cluster.raft.core import RaftCore
from cluster.raft.entries import CONFIGURATION
from cluster.raft.messages import Message
from cluster.raft.settings import RaftSettings
from cluster.raft.transport.interface import ConnectionEvents


class CallerGoneError(Exception):
    """Raised from a client's callback, to simulate a cancelled future."""


class WorldView(Protocol):
    """The part of `World` that a process uses."""

    rng: random.Random
    clock: Clock
    network: Network
    fault_counts: Counter[str]
    corrections: Corrections

    def settings(self, process: Process) -> RaftSettings: ...
    def new_state_machine(self, process: Process) -> SimulatedStateMachine: ...
    def log(self, *what: object) -> None: ...
    def violation(self, kind: str, detail: str) -> None: ...
    def check(self, process: Process) -> None: ...
    def kill(self, process: Process) -> None: ...
    def restart(self, process: Process) -> None: ...
    def node_ended(self, process: Process, reason: str) -> None: ...


class Process:
    """A node across all of its restarts. `core`, `runtime`, `syncer` and `connections` are None while it is down."""

    def __init__(self, world: WorldView, node_id: str, founders: tuple[NodeInfo, ...]) -> None:
        self.world = world
        self.node_id = node_id
        self.founders = founders
        self.disk = SimulatedDisk(random.Random(world.rng.getrandbits(64)), world.fault_counts)
        self.runtime: ProcessRuntime | None = None
        self.syncer: SimulatedSyncer | None = None
        self.core: RaftCore | None = None
        self.state_machine: SimulatedStateMachine | None = None
        self.connections: SimulatedConnections | None = None
        self.started_once = False
        self.damaged = False  # Whether a fault has corrupted or deleted this node's data.
        self.backups: list[SimulatedDisk] = []
        self.has_forgotten = False  # Whether it lacks entries that it has acknowledged.
        self.has_lost_history = False  # Whether it has entries that the others have lost in a rollback.
        self.has_server_timers_until = 0.0
        self.takes_requests = True  # False while it sleeps.
        self.safe_index = 0  # The durable index when the process last stopped.
        self.start_error: str | None = None  # Why the node could not start.
        self.ended: str | None = None  # Why the node stopped itself.
        self.checked_commit = 0  # The commit index up to which `World.check` has compared entries.
        self.orphaned_seconds = 0  # How long the node has known none of the current members.
        # (term, index) of the latest checked change that this node made as leader.
        self.checked_change = (0, 0)

    @property
    def up(self) -> bool:
        return self.core is not None

    @property
    def durable_index(self) -> int:
        """The highest index up to which everything is on disk, in the log or in a snapshot."""
        if self.core is None:
            return self.safe_index
        meta = self.core.store.latest()
        return max(self.core.state.journal.synced_index, meta.index if meta is not None else 0)

    @property
    def awake(self) -> bool:
        """Whether the process is running and not paused."""
        return self.core is not None and self.runtime is not None and not self.runtime.paused

    def start(self) -> None:
        world = self.world
        syncer = SimulatedSyncer(
            world.clock, random.Random(world.rng.getrandbits(64)), lambda: world.kill(self)
        )
        runtime = ProcessRuntime(world.clock, world.rng, syncer)
        syncer.deliver = runtime.call_soon
        runtime.wrapper = self._run_callback
        state_machine = world.new_state_machine(self)
        self.runtime, self.syncer, self.state_machine = runtime, syncer, state_machine
        settings = world.settings(self)
        self.checked_commit = 0
        self.ended, self.takes_requests = None, not self.has_lost_history
        try:
            self.core = RaftCore(
                settings,
                self.disk,
                runtime,
                self._make_connections,
                state_machine,
                world.corrections.open_journal,
            )
            self.started_once = True
            self.core.on_fatal(self._fatal)
            self.core.begin()
        except ConsensusStartError as error:
            self._tear_down()
            if isinstance(error.__cause__, OSError):
                # The disk failed or was full during startup. The data may be intact, so try again.
                world.fault_counts["start_failed_by_disk"] += 1
                world.clock.later(1.0, lambda: world.restart(self))
            else:
                world.fault_counts["refused_to_start"] += 1
                self.start_error = str(error)
                if not self.damaged:
                    world.violation("failed to start with an intact disk", f"{self.node_id}: {error}")
            world.log("refused", self.node_id)
            return
        except ProcessCrash:
            self._tear_down()
            world.log("ended at start", self.node_id)
            return
        world.network.start(self)
        world.log("start", self.node_id)
        if self.core.state.last_index < self.safe_index and not self.damaged:
            world.violation(
                "synced entries are gone after a restart",
                f"{self.node_id} had {self.safe_index}, has {self.core.state.last_index}",
            )
        changes = [index for command, index, _ in self.core.state.journal[:] if command[:1] == CONFIGURATION]
        if changes and changes[-1] > max(1, self.core.membership.current_index):
            world.violation(
                "a change in the log is forgotten by a restart", f"{self.node_id} at index {changes[-1]}"
            )

    def _make_connections(self, events: ConnectionEvents) -> SimulatedConnections:
        self.connections = SimulatedConnections(self.world.network, self.node_id)
        return self.connections

    def _tear_down(self) -> None:
        if self.runtime is not None:
            self.runtime.alive = False
        if self.syncer is not None:
            self.syncer.alive = False
        self.core = self.runtime = self.syncer = self.connections = None

    def stop(self) -> None:
        """Stop the process like `kill -9`. Unsynced writes survive in the page cache."""
        if self.core is not None:
            self.safe_index = self.durable_index
        self._tear_down()
        self.disk.disarm()
        self.world.network.stop(self.node_id)

    def _fatal(self, reason: str) -> None:
        self.ended = reason
        self.world.node_ended(self, reason)

    def _run_callback(self, callback: Callable[[], None]) -> None:
        """Run one callback of the process, handle a crash in it, and then check the invariants."""
        world = self.world
        try:
            callback()
        except CallerGoneError:
            pass  # A real event loop would log the exception and continue.
        except ViolationError:
            raise
        except ProcessCrash:
            world.kill(self)
            return
        except Exception:
            world.violation("exception", f"{self.node_id}: {traceback.format_exc()}")
        if self.core is not None:
            world.check(self)

    # -- Endpoint

    def wants(self, node_id: str) -> bool:
        return self.connections is not None and node_id in self.connections.wanted

    def knows(self, node_id: str) -> bool:
        return self.core is not None and self.core.membership.may_connect(node_id)

    def deliver(self, call: Callable[[], None]) -> None:
        if self.runtime is not None:
            self.runtime.run(Event(call))

    def connected(self, node_id: str) -> None:
        if self.core is not None:
            self.core.on_connected(node_id)

    def disconnected(self, node_id: str) -> None:
        if self.core is not None:
            self.core.on_disconnected(node_id)

    def message(self, node_id: str, message: Message) -> None:
        if self.core is not None:
            self.core.on_message(node_id, message)
