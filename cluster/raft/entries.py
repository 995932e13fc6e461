"""The encoding of log entry payloads: command batches and cluster configurations.

A payload is one type byte followed by msgpack. The type bytes match PySyncObj's, so its no-op entry needs no
translation. PySyncObj must never decode an entry, because it would use pickle, which can execute code.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from cluster.consensus import NodeInfo

COMMANDS = b"\x00"
CONFIGURATION = b"\x02"  # Type 1 is the no-op entry.

type Batch = tuple[int, int, list[bytes]]
"""(origin, sequence, commands): commands that one node proposed together.

`origin` is a random number that identifies the proposing process, not the node. Sequence numbers start over
after a restart, and the new process must not mistake an old batch for its own.
"""

_REMOVED_NODES_MAX = 64


class Configuration(msgspec.Struct, frozen=True, array_like=True):
    """The members of the cluster. Voters form majorities; learners only receive the log (Raft thesis, 4.2.1)."""

    voters: tuple[NodeInfo, ...]
    learners: tuple[NodeInfo, ...] = ()
    # Recently removed nodes, which are notified of their removal when they connect.
    removed: tuple[NodeInfo, ...] = ()
    # The latest generation of each member whose data was ever restored or copied, by key. See `CatchUp`.
    generations: dict[str, int] = {}

    @property
    def members(self) -> tuple[NodeInfo, ...]:
        return (*self.voters, *self.learners)

    def voter_ids(self) -> frozenset[str]:
        return frozenset(node.node_id for node in self.voters)

    def find(self, node_id: str) -> NodeInfo | None:
        """Return the voter or learner with this id, or None."""
        return next((node for node in self.members if node.node_id == node_id), None)

    def is_removed(self, node_id: str) -> bool:
        return any(node.node_id == node_id for node in self.removed)

    def generation_of(self, node: NodeInfo) -> int:
        return self.generations.get(node.key_fingerprint, 0)

    def with_generation(self, node: NodeInfo, generation: int) -> Configuration:
        return replace(self, generations=self.generations | {node.key_fingerprint: generation})

    def with_learner(self, node: NodeInfo) -> Configuration:
        """Return a copy with `node` added as a learner. The node may reuse the id of a removed node."""
        removed = tuple(other for other in self.removed if other.node_id != node.node_id)
        return replace(self, learners=(*self.learners, node), removed=removed)

    def with_voter(self, learner: NodeInfo) -> Configuration:
        """Return a copy in which `learner` is promoted to voter."""
        learners = tuple(other for other in self.learners if other != learner)
        return replace(self, voters=(*self.voters, learner), learners=learners)

    def with_address(self, moved: NodeInfo) -> Configuration:
        """Return a copy in which `moved` replaces the member with the same id."""
        voters, learners = (
            tuple(moved if node.node_id == moved.node_id else node for node in nodes)
            for nodes in (self.voters, self.learners)
        )
        return replace(self, voters=voters, learners=learners)

    def without(self, node: NodeInfo) -> Configuration:
        """Return a copy in which `node` is moved from the members to `removed`."""
        return Configuration(
            tuple(voter for voter in self.voters if voter != node),
            tuple(learner for learner in self.learners if learner != node),
            (*self.removed, node)[-_REMOVED_NODES_MAX:],
            {key: number for key, number in self.generations.items() if key != node.key_fingerprint},
        )


_encoder = msgspec.msgpack.Encoder()
_batches_decoder = msgspec.msgpack.Decoder(list[Batch])
_configuration_decoder = msgspec.msgpack.Decoder(Configuration)


def encode_batches(batches: Sequence[Batch]) -> bytes:
    return COMMANDS + _encoder.encode(batches)


def decode_batches(entry: bytes) -> list[Batch]:
    """Decode a `COMMANDS` entry. Raises `msgspec.DecodeError` if it is malformed."""
    return _batches_decoder.decode(memoryview(entry)[1:])


def encode_configuration(configuration: Configuration) -> bytes:
    return CONFIGURATION + _encoder.encode(configuration)


def decode_configuration(entry: bytes) -> Configuration:
    return _configuration_decoder.decode(memoryview(entry)[1:])


def encode_snapshot_configuration(configuration: Configuration) -> bytes:
    """Encode the configuration stored in a snapshot. Unlike an entry, it has no type byte."""
    return _encoder.encode(configuration)


def decode_snapshot_configuration(data: bytes) -> Configuration:
    return _configuration_decoder.decode(data)
