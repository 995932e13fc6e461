"""A FIFO queue, with deadlines, of submitted commands that have not been batched yet."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import NamedTuple

from cluster.consensus import ProposalOutcome

type OnOutcome = Callable[[ProposalOutcome], None]


class QueuedCommand(NamedTuple):
    command: bytes
    deadline: float
    """The time on `Runtime.now` by which the caller must receive an outcome."""
    on_outcome: OnOutcome


class CommandQueue:
    def __init__(self) -> None:
        self._commands: deque[QueuedCommand] = deque()
        self._next_deadline = float("inf")  # A lower bound on the deadlines in the queue.
        self.size_bytes = 0

    def __len__(self) -> int:
        return len(self._commands)

    def append(self, item: QueuedCommand) -> None:
        self._commands.append(item)
        self._count(item)

    def put_back(self, items: Sequence[QueuedCommand]) -> None:
        """Return previously taken commands to the head of the queue, in order."""
        self._commands.extendleft(reversed(items))
        for item in items:
            self._count(item)

    def _count(self, item: QueuedCommand) -> None:
        self.size_bytes += len(item.command)
        self._next_deadline = min(self._next_deadline, item.deadline)

    def take(self, count_max: int, bytes_max: int) -> list[QueuedCommand]:
        """Take commands from the head, up to both limits. The first command is taken regardless of its size."""
        taken: list[QueuedCommand] = []
        taken_bytes = 0
        while self._commands and len(taken) < count_max:
            size_bytes = len(self._commands[0].command)
            if taken and taken_bytes + size_bytes > bytes_max:
                break
            taken_bytes += size_bytes
            taken.append(self._commands.popleft())
        self.size_bytes -= taken_bytes
        if not self._commands:
            self._next_deadline = float("inf")
        return taken

    def take_expired(self, now: float) -> list[QueuedCommand]:
        if now < self._next_deadline:
            return []
        items = self.take_all()
        for item in items:
            if item.deadline > now:
                self.append(item)
        return [item for item in items if item.deadline <= now]

    def take_all(self) -> list[QueuedCommand]:
        items = list(self._commands)
        self._commands.clear()
        self._next_deadline, self.size_bytes = float("inf"), 0
        return items
