"""The contents of log entries: batches of commands, and the configuration of the cluster.

`proposals/` and `membership/` encode the entries, and `core.py` decodes them to apply them.

An entry is one byte for its kind, followed by msgpack. The kinds have the numbers that PySyncObj gives them, so that
PySyncObj's own no-op entry needs no translation. PySyncObj never decodes an entry: it would use pickle, which can
execute code.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

import msgspec

from cluster.consensus import NodeInfo

COMMANDS = b"\x00"
CONFIGURATION = b"\x02"  # 1 is the no-op entry

Batch: TypeAlias = tuple[int, int, list[bytes]]
"""(origin, sequence, commands): commands that one node proposed together.

`origin` is a random number of the node's process, not of the node: after a restart the sequence begins again, and the
process must not take the results of an old batch for its own.
"""

_REMOVED_NODES_MAX = 64


class Configuration(msgspec.Struct, frozen=True, array_like=True):
    """The members of the cluster. Voters form majorities; learners only receive the log (Raft thesis, 4.2.1)."""

    voters: tuple[NodeInfo, ...]
    learners: tuple[NodeInfo, ...] = ()
    removed: tuple[NodeInfo, ...] = ()  # the latest ones, which are told of their removal when they connect

    @property
    def members(self) -> tuple[NodeInfo, ...]:
        return (*self.voters, *self.learners)

    def voter_ids(self) -> frozenset[str]:
        return frozenset(node.node_id for node in self.voters)

    def find(self, node_id: str) -> NodeInfo | None:
        """Return a voter or learner."""
        return next((node for node in self.members if node.node_id == node_id), None)

    def is_removed(self, node_id: str) -> bool:
        return any(node.node_id == node_id for node in self.removed)

    def with_learner(self, node: NodeInfo) -> Configuration:
        """Return the configuration with a new node. It may have the id of a removed one."""
        removed = tuple(other for other in self.removed if other.node_id != node.node_id)
        return Configuration(self.voters, (*self.learners, node), removed)

    def with_voter(self, learner: NodeInfo) -> Configuration:
        """Return the configuration in which this learner is a voter."""
        learners = tuple(other for other in self.learners if other != learner)
        return Configuration((*self.voters, learner), learners, self.removed)

    def with_address(self, moved: NodeInfo) -> Configuration:
        """Return the configuration in which this member has other addresses."""
        voters, learners = (
            tuple(moved if node.node_id == moved.node_id else node for node in nodes)
            for nodes in (self.voters, self.learners)
        )
        return Configuration(voters, learners, self.removed)

    def without(self, node: NodeInfo) -> Configuration:
        """Return the configuration from which this member was removed."""
        return Configuration(
            tuple(voter for voter in self.voters if voter != node),
            tuple(learner for learner in self.learners if learner != node),
            (*self.removed, node)[-_REMOVED_NODES_MAX:],
        )


_encoder = msgspec.msgpack.Encoder()
_batches_decoder = msgspec.msgpack.Decoder(list[Batch])
_configuration_decoder = msgspec.msgpack.Decoder(Configuration)


def encode_batches(batches: Sequence[Batch]) -> bytes:
    return COMMANDS + _encoder.encode(batches)


def decode_batches(entry: bytes) -> list[Batch]:
    """Raises `msgspec.DecodeError` if the entry holds anything but batches."""
    return _batches_decoder.decode(memoryview(entry)[1:])


def encode_configuration(configuration: Configuration) -> bytes:
    return CONFIGURATION + _encoder.encode(configuration)


def decode_configuration(entry: bytes) -> Configuration:
    return _configuration_decoder.decode(memoryview(entry)[1:])


def encode_snapshot_configuration(configuration: Configuration) -> bytes:
    """Encode the configuration that a snapshot carries. Unlike an entry, it has no byte for its kind."""
    return _encoder.encode(configuration)


def decode_snapshot_configuration(data: bytes) -> Configuration:
    return _configuration_decoder.decode(data)
