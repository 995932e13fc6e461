"""The processes that run as the other nodes: whether one was restarted, and whether two run with the same name.

Each process of a node sends a random number, its mark, when it introduces itself (`Introduction`). A new mark means that the
node was restarted. When an earlier mark comes back again and again, two processes run on the same data, such as a cloned
machine and its original. They take each other's connections, and both would vote. So neither gets a vote or counts as ready
until one of them is stopped, and both are told why.

The tracker of a home is often copied, so it does not wait for that to show. After its start it answers nothing until one of
its connections has lasted `copy_check_seconds`, and nobody says that it runs twice. Until then it gives no vote, wins none
and confirms no entry. The others repeat what it has not answered.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Final

from cluster.raft.runtime import Runtime

log = logging.getLogger("cluster.raft")

TWICE_SECONDS: Final = 30.0  # a name counts as running twice for this time after the last sign of it
_RETURNS_MIN: Final = 2  # one may be a message that was late
_MARKS_MAX: Final = 16


class RunningProcesses:
    def __init__(self, runtime: Runtime, copy_check_seconds: float) -> None:
        self.may_be_copy = copy_check_seconds > 0
        self._copy_check_seconds = copy_check_seconds
        self.own_mark = runtime.random.getrandbits(62)
        self._runtime = runtime
        self._marks: dict[str, list[int]] = {}  # of each other node; the latest is the last
        self._returned_at: dict[str, list[float]] = {}  # when an earlier mark came back
        self._told_at = float("-inf")  # when another node last said that this node's name runs twice

    def heard(self, node_id: str, mark: int, *, runs_twice: bool) -> bool:
        """Note an introduction. `runs_twice` is what the other node says about this one's name.

        Return whether the other node's process is a new one.
        """
        now = self._runtime.now()
        if runs_twice:
            if not self.own_name_runs_twice():
                log.error(
                    "another process runs with this node's data, or with a copy of it: stop one of the two"
                )
            self._told_at = now
        marks = self._marks.setdefault(node_id, [])
        if marks[-1:] == [mark]:
            return False
        is_new = mark not in marks
        if not is_new:
            marks.remove(mark)
            was_known = self.runs_twice(node_id)
            returned_at = self._returned_at.setdefault(node_id, [])
            returned_at[:] = [*(at for at in returned_at if now - at < TWICE_SECONDS), now]
            if not was_known and self.runs_twice(node_id):
                log.error(
                    "the node %s runs twice, perhaps on a copied computer: stop one of the two", node_id
                )
        marks.append(mark)
        del marks[:-_MARKS_MAX]
        return is_new

    def check_for_copy(self, connected_at: Iterable[float], *, is_alone: bool) -> None:
        """End `may_be_copy` when it is time. `connected_at` says when each present connection began."""
        now = self._runtime.now()
        has_lasted = any(now - at >= self._copy_check_seconds for at in connected_at)
        if is_alone or (has_lasted and not self.own_name_runs_twice()):
            self.may_be_copy = False

    def runs_twice(self, node_id: str) -> bool:
        now = self._runtime.now()
        recent = [at for at in self._returned_at.get(node_id, ()) if now - at < TWICE_SECONDS]
        return len(recent) >= _RETURNS_MIN

    def own_name_runs_twice(self) -> bool:
        return self._runtime.now() - self._told_at < TWICE_SECONDS
