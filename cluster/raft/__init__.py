"""The Raft consensus layer of a tracker.

The service creates a node with `open_node` and `RaftSettings`, and then uses it through the `Consensus`
interface. `RaftCore` is the best place to start reading. No other package imports PySyncObj.

Comments cite "In Search of an Understandable Consensus Algorithm" as the Raft paper, and Ongaro's
dissertation "Consensus: Bridging Theory and Practice" as the Raft thesis.
"""

from cluster.raft.node import RaftNode, open_node
from cluster.raft.settings import RaftSettings

__all__ = ["RaftNode", "RaftSettings", "open_node"]
