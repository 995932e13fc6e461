"""Cluster versions, which make rolling upgrades safe, as in etcd.

Every node must understand every committed command, or the nodes' states would diverge permanently. Each
release therefore declares the highest cluster version that it supports, and the replicated state records the
version in use. The leader proposes `RaiseClusterVersion` once all nodes support a higher version. A node does
not propose a command that needs more than the version in use. A node that finds an unsupported command in the
log stops until it is upgraded.

To add a command, increment `CLUSTER_VERSION_MAX` (once per release), and set the command's
`min_cluster_version` to it. The meaning of an existing command must never change: add a new command, or make
the rule depend on the cluster version in the state.
"""

from __future__ import annotations

from typing import Final

FIRST_CLUSTER_VERSION: Final = 1
CLUSTER_VERSION_1_1: Final = 2  # Release 1.1 records each peer's release, and repeats lost removals.
# Release 1.2 has timers for trackers in homes, the discovery secret, and separate history limits for access keys.
CLUSTER_VERSION_1_2: Final = 3
CLUSTER_VERSION_1_3: Final = 4  # Release 1.3 records withdrawn content, and ends a lease with its login.
CLUSTER_VERSION_MAX: Final = CLUSTER_VERSION_1_3  # The highest cluster version that this release supports.


class UnsupportedClusterVersionError(ValueError):
    """A newer release wrote the log or a snapshot. This node must stop until it is upgraded."""

    def __init__(self, cluster_version: int) -> None:
        super().__init__(
            f"The cluster version is {cluster_version}, but this release of Trimaran supports only up to {CLUSTER_VERSION_MAX}. "
            "Upgrade Trimaran to the release that has last run in this cluster, then restart this node. Its data directory is unchanged."
        )
