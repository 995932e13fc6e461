"""Levels of the log: which commands a build understands, and from when a cluster may use them.

The tracker service checks the level of each command before it proposes it, and `codec.py` that of each command in the
log.

Every node must understand every committed command, or the nodes' states would differ for good. So a build has a level, a
number that rises with each release that adds a command. A cluster has a level, too, in the replicated state. The leader
raises it (`RaiseLevel`) when all nodes run a build of a higher level. Nodes refuse to propose a command above the cluster's
level. A node that finds such a command in the log stops, and its operator installs a newer version.

To add a command, raise `LEVEL` once in each release, and give the command that `min_level`. A command never changes what it
does: a new meaning needs a new command, or a rule that looks at `State.level`.
"""

from __future__ import annotations

from typing import Final

FIRST_LEVEL: Final = 1  # of the first release
LEVEL: Final = 1  # of this build


class NewerLogError(ValueError):
    """The log, or a snapshot, was written by a newer version. This node must stop until it is upgraded."""

    def __init__(self, level: int) -> None:
        super().__init__(
            f"The cluster uses level {level} of its log, and this version of Trimaran understands level {LEVEL}. "
            "Install the version that the other nodes run, then start this node again. Its data folder stays as it is."
        )
