"""The line of a followed group's downloads: which wait, which run, and which have failed. `follower.py` starts them."""

from __future__ import annotations

import asyncio
from collections import Counter, OrderedDict
from collections.abc import Iterable
from itertools import count
from typing import Final

from msgspec import Struct

from cluster.api import types as t
from peer.download.activity import Activity
from peer.follow.rules import HoldReason, Kind

DOWNLOADS_MAX: Final = 4  # at once for each group, without those that are stalled
PER_MEMBER_MAX: Final = 32  # downloads of the files that one member shared, with those that are stalled


class Obstacle(Struct, frozen=True):
    """Why the download of a version failed, and when it is tried again."""

    manifest_id: str
    held: HoldReason
    until: float


class Attempt(Struct, frozen=True):
    """A download that the follower waits for."""

    file: t.FileView
    task: asyncio.Task[None]
    activity: Activity


class Line:
    def __init__(self) -> None:
        # The files that may arrive and have not begun, with their places in line; by their sharer, then by name.
        self._queues: dict[str, OrderedDict[str, tuple[int, t.FileView]]] = {}
        self._places = count()
        self.attempts: dict[str, Attempt] = {}  # by name
        self.obstacles: dict[str, Obstacle] = {}  # by name

    def queue(self, files: Iterable[t.FileView]) -> None:
        """What has failed before comes last."""
        for file in sorted(files, key=lambda file: file.name in self.obstacles):
            if file.name not in self.attempts:
                self._queues.setdefault(file.shared_by, OrderedDict())[file.name] = next(self._places), file

    def unqueue(self, file: t.FileView | None) -> None:
        if file is not None and file.shared_by in self._queues:
            self._queues[file.shared_by].pop(file.name, None)

    def unqueue_all(self) -> None:
        self._queues.clear()

    def take_next(self) -> t.FileView | None:
        """Return the first file in line that may begin now. Each member has one download, however slow the others are."""
        moving = sum(not each.activity.is_stalled for each in self.attempts.values())
        by_member = Counter(each.file.shared_by for each in self.attempts.values())
        self._queues = {member: queue for member, queue in self._queues.items() if queue}
        count_max = PER_MEMBER_MAX if moving < DOWNLOADS_MAX else 1
        firsts = (
            next(iter(each.values()))
            for member, each in self._queues.items()
            if by_member[member] < count_max
        )
        _, file = min(firsts, key=lambda first: first[0], default=(0, None))
        self.unqueue(file)
        return file

    def obstacle(self, file: t.FileView) -> Obstacle | None:
        obstacle = self.obstacles.get(file.name)
        return obstacle if obstacle is not None and obstacle.manifest_id == file.manifest_id else None

    def setback(self, file: t.FileView) -> HoldReason | None:
        """Return why the last download of a version failed, until the next one gets pieces."""
        attempt, obstacle = self.attempts.get(file.name), self.obstacle(file)
        return obstacle.held if obstacle and not (attempt and attempt.activity.done_bytes) else None

    def why_stalled(self, file: t.FileView) -> HoldReason | None:
        attempt = self.attempts.get(file.name)
        if attempt is not None and attempt.activity.is_stalled and attempt.activity.reason:
            return HoldReason(Kind.WAITING, attempt.activity.reason_code, attempt.activity.reason)
        return self.setback(file)
