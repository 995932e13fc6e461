"""The asyncio front end of a Raft node, which the tracker service uses.

`_core` is None until `start`, and stays set after `stop`. `_environment` is set only while the node runs.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import msgspec

from cluster.consensus import (
    BarrierError,
    ConsensusStatus,
    MembershipError,
    MembershipUnknownError,
    NodeInfo,
    ProposalOutcome,
    ReplicatedStateMachine,
)
from cluster.raft.core import RaftCore
from cluster.raft.disk import FolderDisk, ThreadSyncer
from cluster.raft.proposals.outcomes import STOPPING
from cluster.raft.runtime import AsyncioRuntime, Runtime
from cluster.raft.settings import RaftSettings
from cluster.raft.storage.stamp import NodeDisk
from cluster.raft.transport.interface import ConnectionEvents, Connections
from cluster.raft.transport.transport import LinkHooks, Transport

_STOP_SECONDS_MAX = 3.0


class _LeaderBusyError(MembershipError):
    """The leader rejected a change for a transient reason, for example because it was just elected."""


class Environment(Protocol):
    """A node's disk, clock and transport. Created when the node starts, and closed after it stops."""

    disk: NodeDisk
    runtime: Runtime

    def make_connections(self, events: ConnectionEvents) -> Connections: ...

    async def open_connections(self) -> None: ...

    async def close_connections(self) -> None: ...

    def close(self) -> None:
        """Finish pending disk operations and unlock the data folder. Blocks."""


class RaftNode:
    """The Raft implementation of `Consensus`, which documents the methods."""

    def __init__(
        self,
        settings: RaftSettings,
        state_machine: ReplicatedStateMachine,
        open_environment: Callable[[], Environment],
    ) -> None:
        self._settings = settings
        self._state_machine = state_machine
        self._open_environment = open_environment
        self._environment: Environment | None = None
        self._core: RaftCore | None = None
        self._on_fatal: list[Callable[[str], None]] = []
        self._on_leadership: list[Callable[[bool], None]] = []
        self._on_diverged: Callable[[], None] | None = None
        self._on_log_written: Callable[[float], None] | None = None

    @property
    def node_id(self) -> str:
        return self._settings.node.node_id

    @property
    def core(self) -> RaftCore:
        if self._core is None:
            raise RuntimeError("the node has not been started")
        return self._core

    async def start(self) -> None:
        environment = self._open_environment()
        try:
            core = RaftCore(
                self._settings,
                environment.disk,
                environment.runtime,
                environment.make_connections,
                self._state_machine,
            )
        except BaseException:
            environment.close()
            raise
        core.on_fatal(self._notify_fatal)
        core.on_leadership(self._notify_leadership)
        core.divergence.on_diverged = self._on_diverged
        core.state.journal.writer.on_written = self._on_log_written
        self._environment, self._core = environment, core
        try:
            await environment.open_connections()
        except BaseException:
            core.halt()
            core.close()
            environment.close()
            self._environment = None
            raise
        core.begin()

    def use_home_timers(self, enabled: bool) -> None:
        """Switch to `RaftSettings.with_home_timers`, or back. All nodes of a cluster must make the same choice."""
        self.core.use_home_timers(enabled)

    async def stop(self) -> None:
        core, environment = self._core, self._environment
        if core is None or environment is None:
            return
        self._environment = None
        loop = asyncio.get_running_loop()
        until = loop.time() + _STOP_SECONDS_MAX
        state = core.state
        if not state.stopped:
            core.reject_proposals()
            if state.is_leader and state.other_voters:
                # If the transfer fails, the other nodes hold a normal election after this node has stopped.
                with suppress(MembershipError):
                    await self.transfer_leadership(None, deadline_seconds=self._settings.transfer_seconds_max)
            while not core.proposals.is_idle and not state.stopped and loop.time() < until:  # noqa: ASYNC110
                await asyncio.sleep(self._settings.tick_seconds)
            core.halt()
        core.close()
        await environment.close_connections()
        await loop.run_in_executor(None, environment.close)

    async def propose(self, command: bytes, *, deadline_seconds: float) -> ProposalOutcome:
        core = self._core
        if core is None or self._environment is None:
            return STOPPING
        loop = asyncio.get_running_loop()
        future: asyncio.Future[ProposalOutcome] = loop.create_future()
        core.submit(command, loop.time() + deadline_seconds, partial(_resolve, future))
        return await future

    async def read_barrier(self, *, deadline_seconds: float) -> None:
        loop = asyncio.get_running_loop()
        future: asyncio.Future[bool] = loop.create_future()
        self.core.barrier(loop.time() + deadline_seconds, partial(_resolve, future))
        if not await future:
            raise BarrierError(
                "No majority of the nodes confirmed in time that this node's data is current. "
                "Nothing was changed; try again."
            )

    def status(self) -> ConsensusStatus:
        return self.core.status()

    def quorum_age_seconds(self) -> float:
        return self.core.raft.quorum_age_seconds()

    def clock_ahead_ms(self) -> int:
        return self.core.wall_clocks.ahead_ms()

    def leader_and_term(self) -> tuple[str | None, int]:
        state = self.core.state
        return state.leader_id, state.term

    def is_leader(self) -> bool:
        return self._core is not None and not self._core.state.stopped and self._core.state.is_acting_leader

    def on_leadership(self, callback: Callable[[bool], None]) -> None:
        self._on_leadership.append(callback)

    def on_fatal(self, callback: Callable[[str], None]) -> None:
        self._on_fatal.append(callback)

    def on_diverged(self, callback: Callable[[], None]) -> None:
        self._on_diverged = callback

    def on_log_written(self, callback: Callable[[float], None]) -> None:
        self._on_log_written = callback

    def _notify_leadership(self, acting: bool) -> None:
        for callback in self._on_leadership:
            callback(acting)

    def _notify_fatal(self, reason: str) -> None:
        for callback in self._on_fatal:
            callback(reason)

    async def add_node(self, node: NodeInfo, *, deadline_seconds: float) -> None:
        await self._control("add", msgspec.msgpack.encode(node), deadline_seconds)

    async def remove_node(self, node_id: str, *, deadline_seconds: float) -> None:
        until = asyncio.get_running_loop().time() + deadline_seconds
        if self.core.state.leader_id == node_id:
            # A leader cannot remove itself, so transfer leadership first.
            await self.transfer_leadership(None, deadline_seconds=deadline_seconds)
            while self._without_other_leader(node_id) and asyncio.get_running_loop().time() < until:  # noqa: ASYNC110
                await asyncio.sleep(self._settings.tick_seconds)
        while True:
            try:
                await self._control("remove", node_id.encode(), until - asyncio.get_running_loop().time())
                return
            except _LeaderBusyError:
                if asyncio.get_running_loop().time() >= until:
                    raise
                await asyncio.sleep(self._settings.heartbeat_seconds)

    def _without_other_leader(self, node_id: str) -> bool:
        return self.core.state.leader_id in (None, node_id)

    async def transfer_leadership(self, node_id: str | None, *, deadline_seconds: float) -> str:
        return await self._control("transfer", (node_id or "").encode(), deadline_seconds)

    async def _control(self, action: str, argument: bytes, deadline_seconds: float) -> str:
        loop = asyncio.get_running_loop()
        future: asyncio.Future[tuple[str, str]] = loop.create_future()
        self.core.control(
            action, argument, loop.time() + deadline_seconds, lambda *end: _resolve(future, end)
        )
        outcome, message = await future
        if outcome == "busy":
            raise _LeaderBusyError(message)
        if outcome == "refused":
            raise MembershipError(message)
        if outcome == "unknown":
            raise MembershipUnknownError(message)
        return message


def _resolve(future: asyncio.Future[Any], result: object) -> None:
    if not future.done():  # The caller may have been cancelled.
        future.set_result(result)


class _RealEnvironment:
    def __init__(
        self,
        settings: RaftSettings,
        data_dir: Path,
        listen: tuple[str, int],
        server_tls: ssl.SSLContext,
        client_tls: ssl.SSLContext,
        hooks: LinkHooks | None,
    ) -> None:
        self._hooks = hooks
        self._folder = FolderDisk(data_dir)
        loop = asyncio.get_running_loop()
        self._syncer = ThreadSyncer(loop.call_soon_threadsafe)
        self.disk: NodeDisk = self._folder
        self.runtime: Runtime = AsyncioRuntime(self._syncer, loop)
        self._settings = settings
        self._host, self._port = listen
        self._server_tls, self._client_tls = server_tls, client_tls
        self._transport: Transport | None = None

    def make_connections(self, events: ConnectionEvents) -> Connections:
        self._transport = Transport(
            events,
            node_id=self._settings.node.node_id,
            cluster_id=self._settings.cluster_id,
            listen_host=self._host,
            listen_port=self._port,
            server_tls=self._server_tls,
            client_tls=self._client_tls,
            hooks=self._hooks,
        )
        return self._transport

    async def open_connections(self) -> None:
        assert self._transport is not None
        await self._transport.open()

    async def close_connections(self) -> None:
        if self._transport is not None:
            await self._transport.close()

    def close(self) -> None:
        self._syncer.close()
        self._folder.close()


def open_node(
    settings: RaftSettings,
    state_machine: ReplicatedStateMachine,
    *,
    data_dir: Path,
    listen: tuple[str, int] | None = None,
    server_tls: ssl.SSLContext,
    client_tls: ssl.SSLContext,
    hooks: LinkHooks | None = None,
) -> RaftNode:
    """Create a node with a real data folder and TCP transport. Nothing is opened until `start`.

    `data_dir` is reserved for Raft, and `start` creates it if necessary. `listen` is the (host, port) for
    connections from other nodes, and defaults to the node's address in `settings`.
    """
    if listen is None:
        host, _, port = settings.node.raft.rpartition(":")
        listen = (host.strip("[]"), int(port))
    address = listen
    return RaftNode(
        settings,
        state_machine,
        lambda: _RealEnvironment(settings, data_dir, address, server_tls, client_tls, hooks),
    )
