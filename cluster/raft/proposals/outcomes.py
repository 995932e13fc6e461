"""The `Rejected` and `Unknown` outcomes that a proposal can have, with their messages for the client.

`Rejected` promises that the command never takes effect. Wherever it may already be in a log, use `Unknown`.
"""

from __future__ import annotations

from cluster.consensus import Rejected, RejectionReason, Unknown

NO_LEADER = Rejected(
    RejectionReason.NO_LEADER, "No leader accepted the request in time. Nothing was changed; try again."
)
OVERLOADED = Rejected(
    RejectionReason.OVERLOADED, "Too many requests are queued. Nothing was changed; try again later."
)
STOPPING = Rejected(RejectionReason.STOPPING, "This node is stopping. Nothing was changed; try another node.")
DISK_FULL = Rejected(
    RejectionReason.DISK_FULL, "The node's disk is full. Nothing was changed; free some space."
)
MAJORITY_FULL = Rejected(
    RejectionReason.DISK_FULL,
    "A majority of the nodes have full disks. Nothing was changed; free some space on them.",
)
DIVERGED = Rejected(
    RejectionReason.DIVERGED, "This node is reloading its state. Nothing was changed; try another node."
)
NOT_A_MEMBER = Rejected(
    RejectionReason.NOT_A_MEMBER,
    "This node was removed from the cluster. Nothing was changed; try another node.",
)

DEADLINE_PASSED = Unknown("The request timed out. It may still take effect.")
SNAPSHOT_INSTALLED = Unknown(
    "This node caught up from a snapshot, so the request may or may not have taken effect."
)
NODE_STOPPED = Unknown("This node stopped before the outcome was known. The request may still take effect.")
