"""Outcomes of proposals that were not applied, or perhaps not. `proposals.py` reports them to the callers."""

from __future__ import annotations

from cluster.consensus import Refusal, Rejected, Unknown

NO_LEADER = Rejected(
    Refusal.NO_LEADER, "No leader took the request before its deadline. Nothing happened; try again."
)
OVERLOADED = Rejected(Refusal.OVERLOADED, "Too many requests are waiting. Nothing happened; try again later.")
STOPPING = Rejected(Refusal.STOPPING, "This node is stopping. Nothing happened; ask another node.")
DISK_FULL = Rejected(
    Refusal.DISK_FULL, "No room left on the disk. Nothing happened; make room, or ask another node."
)
MAJORITY_FULL = Rejected(
    Refusal.DISK_FULL, "No room left on the disks of a majority. Nothing happened; make room there."
)
DIVERGED = Rejected(Refusal.DIVERGED, "This node is reloading its state. Nothing happened; ask another node.")
NOT_A_MEMBER = Rejected(
    Refusal.NOT_A_MEMBER, "This node was removed from the cluster. Nothing happened; ask another."
)

DEADLINE_PASSED = Unknown("The deadline passed before the outcome was known. It may still take effect.")
SNAPSHOT_INSTALLED = Unknown(
    "This node was brought up to date by a snapshot, which may hold the request's effect."
)
NODE_STOPPED = Unknown("This node stopped before the outcome was known. It may still take effect.")
