"""The words with which a node tells its clients why it cannot serve."""

from __future__ import annotations

from enum import StrEnum

NO_QUORUM = "no_quorum"  # The `reason` of a problem from a node that cannot reach a majority.

OTHER_CLUSTER = "belongs to another cluster now"  # Why a client cannot use a node after `tracker restore`.


class Unready(StrEnum):
    """Reasons why a node is not ready, in its status and in `/readyz`. Clients compare them, so they never change."""

    DISK_FULL = "disk full"
    DISK_STALLED = "its disk is stalled: writes hang, or take much longer than on the other nodes"
    CLONED = "another process runs with this node's data, or with a copy of it: stop one of the two"
    FORMER_CA = "its certificate is from a former CA, so users reject it"
    NO_QUORUM = "no quorum"
    CATCHING_UP = "catching up"
    RESTORED = "its data was restored, copied or moved, so it does not vote until it has caught up"
