"""An in-memory fake of the consensus interface, without network, disk or automatic elections.

`MemoryCluster` holds the single log, and each `MemoryConsensus` applies the log to its own state machine. Tests set
attributes to make a node lag, partition it, fill the disk or drop results, and call `elect` to move the leadership.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

from cluster.consensus import (
    Applied,
    BarrierError,
    ConsensusStatus,
    MembershipError,
    NodeInfo,
    ProposalOutcome,
    RaftNodeStatus,
    Rejected,
    RejectionReason,
    ReplicatedStateMachine,
    Role,
    Unknown,
)


class MemoryCluster:
    """The shared log and leadership of all nodes. Each log entry is a batch of commands."""

    def __init__(self) -> None:
        self.log: list[list[bytes]] = []
        self.term = 1
        self.nodes: dict[str, MemoryConsensus] = {}
        self.leader: str | None = None
        self.disk_full = False
        self.overloaded = False
        self._waiting: list[tuple[bytes, MemoryConsensus, asyncio.Future[ProposalOutcome]]] = []
        self._scheduled = False

    def add(self, node_id: str, replica: ReplicatedStateMachine) -> MemoryConsensus:
        node = MemoryConsensus(self, node_id, replica)
        self.nodes[node_id] = node
        if self.leader is None:
            self.leader = node_id
        node.catch_up()
        return node

    def elect(self, node_id: str | None) -> None:
        """Start a new term with this leader, or with no leader."""
        previous = self.leader
        self.term += 1
        self.leader = node_id
        if previous is not None and previous != node_id:
            self.nodes[previous].notify_leadership(False)
        if node_id is not None:
            self.nodes[node_id].catch_up()
            self.nodes[node_id].notify_leadership(True)

    def gather(self, command: bytes, node: MemoryConsensus, future: asyncio.Future[ProposalOutcome]) -> None:
        """Queue a proposal. All proposals from one event loop iteration are committed as one entry."""
        self._waiting.append((command, node, future))
        if not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._commit)

    def _commit(self) -> None:
        self._scheduled = False
        batch, self._waiting = self._waiting, []
        self.log.append([command for command, _, _ in batch])
        index = len(self.log)
        for node in self.nodes.values():
            node.catch_up()
        for position, (_, node, future) in enumerate(batch):
            node.when_applied(index, position, future, self.term)


class MemoryConsensus:
    """One node of a `MemoryCluster`."""

    def __init__(self, cluster: MemoryCluster, node_id: str, replica: ReplicatedStateMachine) -> None:
        self._cluster = cluster
        self._node_id = node_id
        self._replica = replica
        # Tests lower this to simulate a node that has not been upgraded.
        self.cluster_version = replica.cluster_version_max
        self.applied = 0
        self.ahead_ms = 0  # Tests set this to simulate clock skew.
        self.cut_off = False  # Partitioned: rejects proposals and applies nothing.
        self.lagging = False  # Accepts proposals, but applies nothing.
        self.drop_results = False  # Proposals commit, but their callers time out.
        self.stopped = False
        self.membership_error: MembershipError | None = None
        self.changes: list[tuple[str, Any]] = []  # Records requested membership and leadership changes.
        self._results: dict[int, list[Any]] = {}
        self._waiters: list[tuple[int, int, asyncio.Future[ProposalOutcome], int]] = []
        self._barriers: list[tuple[int, asyncio.Future[None]]] = []
        self._leadership: list[Callable[[bool], None]] = []
        self._fatal: list[Callable[[str], None]] = []

    @property
    def node_id(self) -> str:
        return self._node_id

    async def start(self) -> None:
        self.catch_up()
        if self.is_leader():
            self.notify_leadership(True)

    async def stop(self) -> None:
        self.stopped = True

    def catch_up(self) -> None:
        """Apply all committed entries, and wake the proposals and read barriers that wait for them."""
        if self.lagging or self.cut_off:
            return
        while self.applied < len(self._cluster.log):
            results = self._replica.apply(self._cluster.log[self.applied])
            self.applied += 1
            # Only the results of the latest entry can still be awaited.
            self._results = {self.applied: results}
            for index, position, future, term in self._waiters:
                if index == self.applied and not future.done():
                    future.set_result(Applied(index, term, results[position]))
        self._waiters = [waiter for waiter in self._waiters if waiter[0] > self.applied]
        for index, barrier in self._barriers:
            if index <= self.applied and not barrier.done():
                barrier.set_result(None)
        self._barriers = [waiter for waiter in self._barriers if waiter[0] > self.applied]

    def when_applied(
        self, index: int, position: int, future: asyncio.Future[ProposalOutcome], term: int
    ) -> None:
        if self.drop_results or future.done():
            return
        if index in self._results:
            future.set_result(Applied(index, term, self._results[index][position]))
        else:
            self._waiters.append((index, position, future, term))

    async def propose(self, command: bytes, *, deadline_seconds: float) -> ProposalOutcome:
        cluster = self._cluster
        if self.stopped:
            return Rejected(RejectionReason.STOPPING)
        if self.cut_off or cluster.leader is None:
            return Rejected(RejectionReason.NO_LEADER)
        if cluster.disk_full:
            return Rejected(RejectionReason.DISK_FULL)
        if cluster.overloaded:
            return Rejected(RejectionReason.OVERLOADED)
        future: asyncio.Future[ProposalOutcome] = asyncio.get_running_loop().create_future()
        cluster.gather(command, self, future)
        handle = asyncio.get_running_loop().call_later(deadline_seconds, _time_out, future)
        try:
            return await future
        finally:
            handle.cancel()

    async def read_barrier(self, *, deadline_seconds: float) -> None:
        if self.cut_off or self.stopped or self._cluster.leader is None:
            raise BarrierError("no quorum")
        index = len(self._cluster.log)
        if self.applied >= index:
            return
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._barriers.append((index, future))
        try:
            async with asyncio.timeout(deadline_seconds):
                await future
        except TimeoutError:
            raise BarrierError("timed out") from None

    def status(self) -> ConsensusStatus:
        cluster = self._cluster
        return ConsensusStatus(
            node_id=self._node_id,
            role=self._role(self._node_id),
            term=cluster.term,
            leader=None if self.cut_off else cluster.leader,
            quorum=not self.cut_off and cluster.leader is not None,
            committed=len(cluster.log),
            applied=self.applied,
            disk_full=cluster.disk_full,
            nodes=[
                RaftNodeStatus(
                    NodeInfo(node_id, f"{node_id}:7100", f"https://{node_id}:7000", ""),
                    self._role(node_id),
                    not node.cut_off,
                    node.applied,
                    len(cluster.log),
                    cluster_version=node.cluster_version,
                )
                for node_id, node in cluster.nodes.items()
            ],
        )

    def _role(self, node_id: str) -> Role:
        return Role.LEADER if self._cluster.leader == node_id else Role.FOLLOWER

    def quorum_age_seconds(self) -> float:
        return float("inf") if self.cut_off or self._cluster.leader is None else 0.0

    def clock_ahead_ms(self) -> int:
        return self.ahead_ms

    def leader_and_term(self) -> tuple[str | None, int]:
        status = self.status()
        return status.leader, status.term

    def is_leader(self) -> bool:
        return self._cluster.leader == self._node_id and not self.cut_off

    def on_leadership(self, callback: Callable[[bool], None]) -> None:
        self._leadership.append(callback)

    def notify_leadership(self, leads: bool) -> None:
        for callback in self._leadership:
            callback(leads)

    def on_fatal(self, callback: Callable[[str], None]) -> None:
        self._fatal.append(callback)

    def on_diverged(self, callback: Callable[[], None]) -> None:
        pass

    def on_log_written(self, callback: Callable[[float], None]) -> None:
        """Do nothing, because this log is never written to a disk."""

    async def add_node(self, node: NodeInfo, *, deadline_seconds: float) -> None:
        self._change("add", node)

    async def remove_node(self, node_id: str, *, deadline_seconds: float) -> None:
        self._change("remove", node_id)

    async def transfer_leadership(self, node_id: str | None, *, deadline_seconds: float) -> str:
        self._change("transfer", node_id)
        return node_id or self._node_id

    def _change(self, kind: str, what: Any) -> None:
        if self.membership_error is not None:
            raise self.membership_error
        self.changes.append((kind, what))


def _time_out(future: asyncio.Future[ProposalOutcome]) -> None:
    if not future.done():
        future.set_result(Unknown("the deadline passed"))
