"""A randomized crash-consistency test of downloads, on a disk that drops unsynced writes, fails syncs and fills up.

    python -m chaos_tests.downloads.campaign --runs 1000

A seed determines the versions, the user's edits to the working copy, and the faults. Each run downloads up to the
last version and checks that:

- No file in the working copy is ever corrupt, even after a final power failure.
- No file that the user wrote is lost.
- Synced chunks are not downloaded again for the same version.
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
from peer.bitfield import mask_indices
from peer.paths import conflict_original_path
from peer.storage.plan import Plan, Policy
from peer.storage.staging import Staging
from testkit.files import paths_below
from testkit.peers.manifests import Content, Shared
from testkit.peers.receiver import Killed, Receiver, before_each_call

FAULTS_MAX: Final = 12
VERSIONS_MAX: Final = 3
PIECES_PER_STEP_MAX: Final = 3
STEPS_MAX: Final = 200  # Per run.
_CALLS_MAX: Final = 40  # File system calls before an injected crash or error.
_SIZES: Final = (0, 1, 5_000, 65_536, 300_000, 1 << 20)
_PATHS: Final = ("0", "1", "a/2", "a/3", "b/c/4")


class Violation(AssertionError):
    """A run broke one of the guarantees."""


class Run:
    """One seeded run."""

    def __init__(self, seed: int, receiver: Receiver) -> None:
        rng = self._rng = random.Random(seed)
        self._receiver = receiver
        self._disk = UnreliableDisk(receiver.copy.parent, rng)
        self._policy = rng.choice((Policy.MERGE, Policy.REPLACE))
        self._paths = rng.choice((("",), _PATHS, _PATHS))
        self._versions_left = rng.randrange(VERSIONS_MAX)
        self._faults_left = rng.randrange(FAULTS_MAX)
        self._allowed: set[tuple[str, object]] = set()  # The (path, content) pairs that may appear on disk.
        self._user_files: dict[str, bytes] = {}  # By path.
        self._plan: Plan | None = None
        self._failure: tuple[int, BaseException] | None = None  # (calls left, the error to raise after them).
        self._publish({})

    # --- the publisher and the user ---------------------------------------------------------------

    def _publish(self, before: Content) -> None:
        """Publish the next version, in which files are kept, edited, copied, added or dropped."""
        rng, content = self._rng, {}
        for path in rng.sample(self._paths, rng.randint(1, len(self._paths))):
            source = before.get(rng.choice((path, path, *self._paths)))
            if not isinstance(source, bytes):
                generate = rng.choice((rng.randbytes, rng.randbytes, bytes))  # `bytes` gives zeros.
                source = generate(rng.choice(_SIZES))
            offset = rng.randint(0, len(source))
            content[path] = source[:offset] + rng.randbytes(rng.choice((0, 9))) + source[offset:]
        self._shared = Shared(content)
        self._allowed |= set(content.items())
        self._synced: set[tuple[bytes, int]] = set()  # Chunks, as (file hash, chunk number).
        self._plan = None

    def _write_as_user(self) -> None:
        path = self._rng.choice(self._paths)
        if path not in self._user_files:
            data = self._user_files[path] = self._rng.randbytes(1000)
            (self._receiver.target / path).parent.mkdir(parents=True, exist_ok=True)
            (self._receiver.target / path).write_bytes(data)
            self._disk.store(self._receiver.target / path)
            self._allowed.add((path, data))
            self._synced = set()  # The write may have overwritten downloaded chunks.

    # --- the download -------------------------------------------------------------------------------

    def run(self) -> None:
        """Download with faults until the last version is complete. Raises `Violation`."""
        with self._disk.in_use():
            for _ in range(STEPS_MAX):
                is_complete = self._try_step()
                self._check_files()
                if is_complete and not self._versions_left:
                    break
                if self._versions_left and (is_complete or self._rng.random() < 0.1):
                    self._versions_left -= 1
                    self._publish(self._shared.content)
                if self._faults_left:
                    self._faults_left -= 1
                    self._inject_fault()
            else:
                raise Violation("the download did not finish")
            self._disk.lose_writes()
        self._check_files()
        self._check_version()

    def _try_step(self) -> bool:
        try:
            with before_each_call(self._count_call):
                return self._step()
        except (Killed, OSError) as error:
            self._kill()
            if isinstance(error, Killed) and self._rng.random() < 0.5:
                self._disk.lose_writes()
            return False

    def _step(self) -> bool:
        """Download a few pieces, and apply the update if none is missing. Return whether the update is complete."""
        receiver, rng = self._receiver, self._rng
        if self._plan is None:
            self._plan = receiver.plan(self._shared, self._policy)
            receiver.prepare(self._shared, self._plan)
        assert receiver.staging is not None
        if self._synced & _missing_chunks(receiver.staging):
            raise Violation("synced chunks are fetched again")
        missing = mask_indices(receiver.staging.missing_pieces()[0])
        rng.shuffle(missing)
        before = _missing_chunks(receiver.staging)
        receiver.fetch(self._shared, missing[: rng.randint(1, PIECES_PER_STEP_MAX)])
        if rng.random() < 0.4:
            receiver.staging.sync()
            self._synced |= before - _missing_chunks(receiver.staging)
        is_complete = not receiver.staging.missing_bytes
        if not is_complete and (self._policy is not Policy.MERGE or rng.random() < 0.8):
            return False
        plan, self._plan = self._plan, None  # A stalled sync also applies the files that are complete.
        return not receiver.apply(plan).is_outdated and is_complete

    def _kill(self) -> None:
        self._receiver.kill()
        self._plan = None

    # --- faults -------------------------------------------------------------------------------------

    def _inject_fault(self) -> None:
        match self._rng.choice(("kill", "kill at a call", "power failure", "sync", "full", "user")):
            case "kill":
                self._kill()
            case "kill at a call":
                self._failure = self._rng.randrange(_CALLS_MAX), Killed()
            case "power failure":
                self._kill()
                self._disk.lose_writes()
            case "sync":
                self._disk.fails_next_sync = True
            case "full":
                self._failure = (
                    self._rng.randrange(_CALLS_MAX),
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
        found = self._receiver.content()
        for path, data in found.items():
            if data is not None and (conflict_original_path(path) or path, data) not in self._allowed:
                raise Violation(f"{path!r} has wrong bytes")
        # The conflict copy of a share that is a single file is next to the working copy.
        conflict_copies = [
            path.read_bytes() for path in paths_below(self._receiver.copy.parent, "*.conflict-*")
        ]
        for path, data in self._user_files.items():
            if found.get(path) != data and data not in (*conflict_copies, *self._receiver.trashed()):
                raise Violation(f"the user's {path!r} was lost")

    def _check_version(self) -> None:
        found = self._receiver.content()
        for path in set(self._paths) - self._user_files.keys():
            if found.get(path) != self._shared.content.get(path):
                raise Violation(f"{path!r} differs from the last version")


def _missing_chunks(staging: Staging) -> set[tuple[bytes, int]]:
    pieces = range(staging.manifest.pieces)
    return {(chunk.entry.file_hash, chunk.number) for index in pieces for chunk in staging.missing_in(index)}


def run_seeds(seeds: range) -> None:
    """Execute one run per seed. Raises `Violation`, with the seed in its message."""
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
    parser = argparse.ArgumentParser(
        description="Test downloads on disks that lose writes, fail and fill up."
    )
    parser.add_argument("--runs", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    options = parser.parse_args()
    started_at = time.monotonic()
    run_seeds(range(options.seed, options.seed + options.runs))
    print(f"{options.runs} runs in {time.monotonic() - started_at:.0f} s: no violation")


if __name__ == "__main__":
    main()
