"""The campaign for downloads: random faults of the disk, until a copy has the last of several versions.

A seed decides what the versions contain, when the next one comes, what the user writes into the copy, and when the peer
is killed and the disk loses unsynced writes, fails a sync, or is full. Each run checks:

- No name in the copy ever has a wrong byte, also after one more loss of unsynced writes.
- Nothing of the user's is deleted.
- Chunks that were synced are not fetched again for the same version.

    python -m chaos_tests.downloads.campaign --runs 1000
"""

from __future__ import annotations

import argparse
import errno
import os
import random
import tempfile
import time
from contextlib import closing
from pathlib import Path
from typing import Final

from chaos_tests.downloads.unreliable_disk import UnreliableDisk
from peer.bitfield import indices_of
from peer.home.records import Mode
from peer.storage.plan import Plan, beside
from peer.storage.staging import Staging
from testkit.peers.manifests import Content, Shared
from testkit.peers.receiver import Killed, Receiver, before_each_call

FAULTS_MAX: Final = 12
VERSIONS_MAX: Final = 3
PIECES_PER_STEP_MAX: Final = 3
STEPS_MAX: Final = 200  # of one run
_CALLS_MAX: Final = 40  # before a kill or a failed call
_SIZES: Final = (0, 1, 5_000, 65_536, 300_000, 1 << 20)
_PATHS: Final = ("0", "1", "a/2", "a/3", "b/c/4")


class Violation(AssertionError):
    """A promise about downloads that a run broke."""


class Run:
    def __init__(self, seed: int, receiver: Receiver) -> None:
        chance = self._chance = random.Random(seed)
        self._ben = receiver
        self._disk = UnreliableDisk(receiver.copy.folder, chance)
        self._mode = chance.choice((Mode.FOLLOW, Mode.REPLACE))
        self._paths = chance.choice((("",), _PATHS, _PATHS))
        self._versions_left = chance.randrange(VERSIONS_MAX)
        self._faults_left = chance.randrange(FAULTS_MAX)
        self._allowed: set[tuple[str, object]] = set()  # paths, with contents that they may have
        self._mine: dict[str, bytes] = {}  # what the user wrote, by path
        self._plan: Plan | None = None
        self._failure: tuple[int, BaseException] | None = None  # raised after so many calls
        self._publish({})

    # --- the group and the user ---------------------------------------------------------------------

    def _publish(self, before: Content) -> None:
        """Make the next version: files stay, are edited, are copies of others, are new, or are left out."""
        chance, content = self._chance, {}
        for path in chance.sample(self._paths, chance.randint(1, len(self._paths))):
            source = before.get(chance.choice((path, path, *self._paths)))
            if not isinstance(source, bytes):
                source = chance.choice((chance.randbytes, chance.randbytes, bytes))(chance.choice(_SIZES))
            at = chance.randint(0, len(source))
            content[path] = source[:at] + chance.randbytes(chance.choice((0, 9))) + source[at:]
        self._shared = Shared(content)
        self._allowed |= {(name, data) for path, data in content.items() for name in (path, beside(path))}
        self._synced: set[tuple[bytes, int]] = set()  # chunks: the hash of their file, and their number
        self._plan = None

    def _write_as_user(self) -> None:
        path = self._chance.choice(self._paths)
        if path not in self._mine:
            data = self._mine[path] = self._chance.randbytes(1000)
            (self._ben.target / path).parent.mkdir(parents=True, exist_ok=True)
            (self._ben.target / path).write_bytes(data)
            self._disk.store(self._ben.target / path)
            self._allowed.add((path, data))
            self._synced = set()  # a file that has arrived may be overwritten now

    # --- the download -------------------------------------------------------------------------------

    def run(self) -> None:
        """Raises Violation."""
        with self._disk.in_use():
            for _ in range(STEPS_MAX):
                is_complete = self._try_step()
                self._check_files()
                if is_complete and not self._versions_left:
                    break
                if self._versions_left and (is_complete or self._chance.random() < 0.1):
                    self._versions_left -= 1
                    self._publish(self._shared.content)
                if self._faults_left:
                    self._faults_left -= 1
                    self._make_fault()
            else:
                raise Violation("the download does not end")
            self._disk.lose_writes()
        self._check_files()
        self._check_version()

    def _try_step(self) -> bool:
        try:
            with before_each_call(self._count_call):
                return self._step()
        except (Killed, OSError) as error:
            self._kill()
            if isinstance(error, Killed) and self._chance.random() < 0.5:
                self._disk.lose_writes()
            return False

    def _step(self) -> bool:
        """Write some missing pieces, and put the files in place when none is missing. Return whether all are there."""
        ben, chance = self._ben, self._chance
        if self._plan is None:
            self._plan = ben.plan(self._shared, self._mode)
            ben.prepare(self._shared, self._plan)
        assert ben.staging is not None
        if self._synced & _missing_chunks(ben.staging):
            raise Violation("synced chunks are fetched again")
        missing = indices_of(ben.staging.missing_pieces()[0])
        chance.shuffle(missing)
        before = _missing_chunks(ben.staging)
        ben.fetch(self._shared, missing[: chance.randint(1, PIECES_PER_STEP_MAX)])
        if chance.random() < 0.4:
            ben.staging.sync()
            self._synced |= before - _missing_chunks(ben.staging)
        is_complete = not ben.staging.missing_bytes
        if not is_complete and (self._mode is not Mode.FOLLOW or chance.random() < 0.8):
            return False
        plan, self._plan = self._plan, None  # a follower that is stuck places the files that it has
        return not ben.apply(plan).is_outdated and is_complete

    def _kill(self) -> None:
        self._ben.kill()
        self._plan = None

    # --- faults -------------------------------------------------------------------------------------

    def _make_fault(self) -> None:
        match self._chance.choice(("kill", "kill at a call", "power failure", "sync", "full", "user")):
            case "kill":
                self._kill()
            case "kill at a call":
                self._failure = self._chance.randrange(_CALLS_MAX), Killed()
            case "power failure":
                self._kill()
                self._disk.lose_writes()
            case "sync":
                self._disk.fails_next_sync = True
            case "full":
                self._failure = (
                    self._chance.randrange(_CALLS_MAX),
                    OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)),
                )
            case "user":
                self._write_as_user()

    def _count_call(self, _: int) -> None:
        if self._failure is not None:
            calls, error = self._failure
            self._failure = (calls - 1, error) if calls else None
            if not calls:
                raise error

    # --- checks -------------------------------------------------------------------------------------

    def _check_files(self) -> None:
        found = self._ben.content()
        for path, data in found.items():
            if data is not None and (path, data) not in self._allowed:
                raise Violation(f"{path!r} has wrong bytes")
        for path, data in self._mine.items():
            if found.get(path) != data and data not in self._ben.trashed():
                raise Violation(f"the user's {path!r} was deleted")

    def _check_version(self) -> None:
        found = self._ben.content()
        for path in set(self._paths) - self._mine.keys():
            if found.get(path) != self._shared.content.get(path):
                raise Violation(f"{path!r} is not as in the last version")


def _missing_chunks(staging: Staging) -> set[tuple[bytes, int]]:
    pieces = range(staging.manifest.pieces)
    return {(each.entry.file_hash, each.number) for index in pieces for each in staging.missing_in(index)}


def run_seeds(seeds: range) -> None:
    """Raises Violation; its message names the seed."""
    for seed in seeds:
        with (
            tempfile.TemporaryDirectory(prefix="downloads-") as folder,
            closing(Receiver(Path(folder))) as receiver,
        ):
            try:
                Run(seed, receiver).run()
            except Violation as violation:
                raise Violation(f"seed {seed}: {violation}") from violation


def main() -> None:
    parser = argparse.ArgumentParser(description="Downloads on disks that lose writes, fail and fill up.")
    parser.add_argument("--runs", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    options = parser.parse_args()
    started_at = time.monotonic()
    run_seeds(range(options.seed, options.seed + options.runs))
    print(f"{options.runs} runs in {time.monotonic() - started_at:.0f} s: no violation")


if __name__ == "__main__":
    main()
