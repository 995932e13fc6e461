"""A simulated disk with a page cache, and a simulated sync thread.

Synced data always survives a power loss, and the seed decides how much unsynced data does. The disk can also
fill up, fail an fsync, flip a bit, lose its whole folder, or crash the process at a chosen step of a disk
operation.
"""

from __future__ import annotations

import errno
import random
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from chaos_tests.simulation.clock import Clock
from cluster.raft.disk import DiskFullError


class ProcessCrash(BaseException):
    """Raised from a disk operation to crash the simulated process at that step."""


@dataclass(slots=True)
class CrashPoint:
    """Crash on the `remaining`-th occurrence of `step` on a file whose name has this prefix and suffix."""

    prefix: str
    step: str
    suffix: str = ""
    remaining: int = 1

    def reached(self, step: str, name: str) -> bool:
        if step == self.step and name.startswith(self.prefix) and name.endswith(self.suffix):
            self.remaining -= 1
        return self.remaining <= 0


@dataclass(slots=True)
class Content:
    """One file's contents, as the page cache shows them and as the drive stores them."""

    cached: bytearray = field(default_factory=bytearray)
    durable: bytes = b""

    @property
    def dirty(self) -> bool:
        return bytes(self.cached) != self.durable


class SimulatedDisk:
    """The `NodeDisk` of one simulated node. Faults are armed by setting its attributes."""

    def __init__(self, rng: random.Random, fault_counts: Counter[str]) -> None:
        self.rng = rng
        self.fault_counts = fault_counts
        self.names: dict[str, Content] = {}  # The directory as the process sees it.
        self._durable_names: dict[str, Content] = {}  # The directory as the drive stores it.
        self._pending: list[Callable[[dict[str, Content]], None]] = []  # Unsynced directory changes.
        self.capacity_bytes: int | None = None  # None means unlimited.
        self.fail_next_sync = False
        self.crash_at_step: int | None = None  # Crash when `steps` reaches this value.
        self.crash_point: CrashPoint | None = None
        # Crash this many steps after a snapshot is renamed into place.
        self.crash_after_snapshot: int | None = None
        self.steps = 0
        self.origin = "1"

    # -- Disk

    def list(self) -> list[str]:
        return sorted(self.names)

    def open_append(self, name: str) -> SimulatedFile:
        if name not in self.names:
            self._step("create", name)
            content = Content()
            self.names[name] = content
            self._pending.append(lambda names: names.__setitem__(name, content))
        return SimulatedFile(self, self.names[name], name)

    def open_read(self, name: str) -> SimulatedFile:
        if name not in self.names:
            raise FileNotFoundError(errno.ENOENT, "no such file", name)
        return SimulatedFile(self, self.names[name], name)

    def remove(self, name: str) -> None:
        self._step("remove", name)
        if name not in self.names:
            raise FileNotFoundError(errno.ENOENT, "no such file", name)
        del self.names[name]

        def removal(names: dict[str, Content]) -> None:
            names.pop(name, None)

        self._pending.append(removal)

    def rename(self, old: str, new: str) -> None:
        self._step("rename", new)
        content = self.names.pop(old)
        self.names[new] = content

        def rename(names: dict[str, Content]) -> None:
            names.pop(old, None)
            names[new] = content

        self._pending.append(rename)
        self._step("renamed", new)

    def sync_folder(self) -> None:
        self._step("sync_folder", "")
        for change in self._pending:
            change(self._durable_names)
        self._pending.clear()

    def was_rewritten(self, name: str) -> bool:
        return False

    def close(self) -> None: ...

    # -- faults

    def copy(self, *, keeps_origin: bool = False) -> SimulatedDisk:
        """Return a disk with the files that a program would read now. A copy below the file system `keeps_origin`."""
        other = SimulatedDisk(self.rng, self.fault_counts)
        other.origin = self.origin if keeps_origin else str(self.rng.getrandbits(62))
        other.names = {
            name: Content(bytearray(content.cached), bytes(content.cached))
            for name, content in self.names.items()
        }
        other._durable_names = dict(other.names)
        return other

    def _step(self, kind: str, name: str) -> None:
        """Count one step of a disk operation, and raise `ProcessCrash` if a crash is armed for this step."""
        self.steps += 1
        if self.crash_after_snapshot is not None and kind == "renamed" and name.startswith("snapshot-"):
            self.crash_at_step, self.crash_after_snapshot = self.steps + self.crash_after_snapshot, None
        counted = self.crash_at_step is not None and self.steps >= self.crash_at_step
        named = self.crash_point is not None and self.crash_point.reached(kind, name)
        if counted or named:
            self.disarm()
            self.fault_counts[f"ended_at_{kind}"] += 1
            raise ProcessCrash

    def disarm(self) -> None:
        """Cancel all armed crashes."""
        self.crash_at_step = None
        self.crash_point = None
        self.crash_after_snapshot = None

    def parts(self) -> Sequence[str]:
        """Return the names of partially received snapshots."""
        return [name for name in self.names if name.endswith(".part")]

    def used_bytes(self) -> int:
        return sum(len(content.cached) for content in self.names.values())

    def power_lost(self) -> None:
        """Simulate a power loss: keep a random prefix of the directory changes, and tear all unsynced writes."""
        count = self.rng.randint(0, len(self._pending))
        if self._pending:
            self.fault_counts["names_unsynced"] += 1
        for change in self._pending[:count]:
            change(self._durable_names)
        self._pending.clear()
        self.names = dict(self._durable_names)
        for name in sorted(self.names):
            self._tear(self.names[name])
        self.fail_next_sync = False

    def _tear(self, content: Content) -> None:
        if not content.dirty:
            return
        cached, durable = bytes(content.cached), content.durable
        self.fault_counts["bytes_torn"] += 1
        if not cached.startswith(durable):  # An unsynced truncation may or may not have reached the drive.
            result = bytearray(durable if self.rng.random() < 0.5 else cached)
        else:
            lost = cached[len(durable) :]
            cut = self.rng.randint(0, len(lost))
            style = self.rng.random()
            tail = bytearray(lost[:cut])
            if style < 0.25:
                tail += bytes(len(lost) - cut)  # The new length reached the drive, but the data did not.
            elif style < 0.5:
                tail = bytearray(lost)
                for at in range(0, len(lost), 512):
                    if self.rng.random() < 0.5:
                        tail[at : at + 512] = bytes(len(tail[at : at + 512]))
            result = bytearray(durable) + tail
        content.cached = result
        content.durable = bytes(result)

    def after_failed_sync(self) -> None:
        """Tear all unsynced writes, because pages that a failed fsync left in the cache may never reach the drive."""
        for name in sorted(self.names):
            self._tear(self.names[name])

    def flip_bit(self, prefix: str, suffix: str = "") -> bool:
        """Flip a bit in the first half of a matching file, half of the time within its first 32 bytes.

        Return False if no file matches.
        """
        names = [
            name
            for name in sorted(self.names)
            if name.startswith(prefix) and name.endswith(suffix) and len(self.names[name].durable) > 64
        ]
        if prefix == "journal-" and names and len(self.names[names[-1]].durable) < 1_000:
            # Until the journal is sealed, corruption in its last batch is indistinguishable from a torn
            # write.
            names.pop()
        if not names:
            return False
        content = self.names[self.rng.choice(names)]
        at = self.rng.randrange(self.rng.choice([64, len(content.durable)]) // 2)
        content.cached[at] ^= 1 << self.rng.randrange(8)
        content.durable = bytes(content.cached)
        self.fault_counts["rot"] += 1
        return True

    def delete_all(self) -> None:
        self.names.clear()
        self._durable_names.clear()
        self._pending.clear()
        self.fault_counts["folder_vanished"] += 1


class SimulatedFile:
    def __init__(self, disk: SimulatedDisk, content: Content, name: str) -> None:
        self._disk = disk
        self._content = content
        self._name = name

    def append(self, data: bytes | bytearray) -> None:
        disk = self._disk
        disk._step("append", self._name)
        if disk.capacity_bytes is not None and disk.used_bytes() + len(data) > disk.capacity_bytes:
            disk.fault_counts["disk_full"] += 1
            raise DiskFullError(errno.ENOSPC, "no space left on device", self._name)
        if disk.crash_at_step is not None and disk.steps + 1 >= disk.crash_at_step:
            self._content.cached += data[: disk.rng.randint(0, len(data))]
            disk._step("half_append", self._name)
        self._content.cached += data
        disk._step("appended", self._name)

    def size(self) -> int:
        return len(self._content.cached)

    def read_at(self, offset: int, length: int) -> bytes:
        return bytes(self._content.cached[offset : offset + length])

    def truncate(self, size: int) -> None:
        self._disk._step("truncate", self._name)
        del self._content.cached[size:]

    def sync(self) -> None:
        disk = self._disk
        disk._step("sync", self._name)
        if disk.fail_next_sync:
            disk.fail_next_sync = False
            disk.fault_counts["sync_failed"] += 1
            raise OSError(errno.EIO, "Input/output error")
        self._content.durable = bytes(self._content.cached)
        disk._step("synced", self._name)

    def close(self) -> None: ...


class SimulatedSyncer:
    """A simulated sync thread that runs one operation at a time, each with a random duration."""

    def __init__(self, clock: Clock, rng: random.Random, on_crash: Callable[[], None]) -> None:
        self._clock = clock
        self._rng = rng
        self._on_crash = on_crash
        self._queue: list[tuple[Callable[[], None], Callable[[OSError | None], None]]] = []
        self.current_operation: object | None = None
        self.alive = True
        self.slow_until = 0.0
        # The least duration of each operation. Lowering it also releases the operation in progress.
        self.delay_seconds = 0.0
        self.deliver: Callable[[Callable[[], None]], object] = lambda callback: callback()

    def submit(self, work: Callable[[], None], done: Callable[[OSError | None], None]) -> None:
        self._queue.append((work, done))
        self._next()

    def _next(self) -> None:
        if self.current_operation is not None or not self._queue or not self.alive:
            return
        self.current_operation = object()
        work, done = self._queue.pop(0)
        slow = self._clock.now < self.slow_until
        seconds = self._rng.uniform(0.05, 0.4) if slow else self._rng.expovariate(1 / 0.002)
        started_at = self._clock.now
        self._clock.later(seconds, lambda: self._work(work, done, started_at))

    def _work(
        self, work: Callable[[], None], done: Callable[[OSError | None], None], started_at: float
    ) -> None:
        if not self.alive:
            return
        if self._clock.now < started_at + self.delay_seconds:
            self._clock.later(self._rng.uniform(0.02, 0.1), lambda: self._work(work, done, started_at))
            return
        outcome: OSError | None = None
        try:
            work()
        except OSError as error:
            outcome = error
        except ProcessCrash:
            self._on_crash()
            return
        self.current_operation = None
        self.deliver(lambda: done(outcome))
        self._next()

    def close(self) -> None: ...
