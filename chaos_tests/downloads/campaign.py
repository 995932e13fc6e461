"""The campaign for downloads: random faults of the disk, until a download is complete.

A seed decides what is downloaded, what the user has at the target, and when the disk loses unsynced writes, fails a
sync, is full, or is not connected. Each run checks:

- The final name never has a wrong byte, also after one more loss of unsynced writes.
- Nothing of the user's is deleted.
- Pieces that were synced are never fetched again.

    python -m chaos_tests.downloads.campaign --runs 1000
"""

from __future__ import annotations

import argparse
import random
import tempfile
import time
from pathlib import Path
from typing import Final

from chaos_tests.downloads.unreliable_disk import UnreliableDisk
from peer.bitfield import PieceSet, indices_of
from peer.manifest import FileEntry, Layout, Manifest, piece_digest
from peer.storage.completion import move_to_target
from peer.storage.part_store import DiskError, PartAwayError, PartStore, new_part_paths
from peer.storage.verification import same_content
from trimaran.errors import TrimaranError

FAULTS_MAX: Final = 12
PIECES_PER_STEP_MAX: Final = 3
_SIZES: Final = (0, 1, 5_000, 262_144, 300_000, 1 << 20)


class Violation(AssertionError):
    """A promise about downloads that a run broke."""


class Run:
    def __init__(self, seed: int, folder: Path) -> None:
        self._chance = random.Random(seed)
        self._target = folder / "disk/boat"
        self._target.parent.mkdir()
        (folder / "maps").mkdir()
        self._maps = folder / "maps"
        self._manifest, self._data = self._random_content()
        self._previous, earlier = self._random_content()
        self._mine = self._chance.randbytes(1000)  # what the user has at the target
        self._replace = self._chance.random() < 0.7
        at_target = self._chance.choice(("nothing", "mine", "previous version"))
        if at_target == "mine":
            self._target.write_bytes(self._mine)
        elif at_target == "previous version":
            _write(self._target, self._previous.layout, earlier)
        self._has_mine = at_target == "mine"
        self._is_free = at_target == "nothing"
        self._disk = UnreliableDisk(self._target.parent, self._maps, self._chance)
        self._disk.sync()
        self._faults_left = self._chance.randrange(FAULTS_MAX)
        self._part, self._map = new_part_paths(self._manifest.id, self._target, self._maps)
        self._store: PartStore | None = None
        self._synced: PieceSet = 0

    def _random_content(self) -> tuple[Manifest, bytes]:
        """Return the manifest and the bytes of a file or folder. Some pieces consist of zeros."""
        chance = self._chance
        kind = chance.choice(("file", "folder"))
        sizes = [chance.choice(_SIZES) for _ in range(1 if kind == "file" else chance.randrange(1, 6))]
        entries = [
            FileEntry(f"{at % 2}/{at}" if kind == "folder" else "", size) for at, size in enumerate(sizes)
        ]
        layout = Layout.of("file" if kind == "file" else "folder", "sha256", entries)
        pieces = [
            bytes(layout.piece_length(index))
            if chance.random() < 0.2
            else chance.randbytes(layout.piece_length(index))
            for index in range(layout.pieces)
        ]
        return layout.with_hashes(b"".join(map(piece_digest("sha256"), pieces))), b"".join(pieces)

    def run(self) -> None:
        """Raises Violation."""
        with self._disk.in_use():
            while not self._try_to_complete():
                if self._faults_left > 0:
                    self._faults_left -= 1
                    self._make_fault()
            self._disk.lose_writes()
        self._check_target()

    # --- the download -------------------------------------------------------------------------------

    def _open(self) -> PartStore:
        """Open the part as the peer does: continue it, or begin anew if it is gone."""
        if self._store is None:
            store = PartStore.resume(self._manifest, self._part, self._target, self._map)
            if store is None:
                if self._synced:
                    raise Violation("a part with synced pieces was given up")
                store = PartStore.create(self._manifest, self._part, self._target, self._map)
            self._store = store
        lost = self._synced & ~self._store.map.mask
        if lost:
            raise Violation(f"the synced pieces {indices_of(lost)} are fetched again")
        return self._store

    def _try_to_complete(self) -> bool:
        """Write some missing pieces, and give the part its name when none is missing. Return whether the run is over."""
        try:
            store = self._open()
            missing = [index for index in range(self._manifest.pieces) if not store.map.has(index)]
            self._chance.shuffle(missing)
            for index in missing[: self._chance.randint(1, PIECES_PER_STEP_MAX)]:
                start = index * self._manifest.layout.piece_bytes
                piece = self._data[start : start + self._manifest.layout.piece_length(index)]
                store.check_and_write(index, memoryview(piece))
            if self._chance.random() < 0.4:
                store.sync()
                self._synced = store.map.mask
            if store.map.mask.bit_count() < self._manifest.pieces:
                return False
            move_to_target(store, replace=self._replace, previous=self._previous)
        except TrimaranError as error:
            self._close()
            return error.code == "target-exists"
        except (DiskError, OSError):
            self._close()
            return False
        self._close()
        return True

    def _close(self) -> None:
        """End the process of the peer, as `kill -9` does: nothing is synced."""
        if self._store is not None:
            self._store.close()
            self._store = None

    # --- faults -------------------------------------------------------------------------------------

    def _make_fault(self) -> None:
        match self._chance.choice(("kill", "pulled out", "power failure", "sync", "write", "away")):
            case "kill":
                self._close()
            case "pulled out":
                self._close()
                self._disk.lose_writes()
            case "power failure":
                self._close()
                self._disk.lose_writes()
                self._disk.lose_map_writes()
            case "sync":
                self._disk.fails_next_sync = True
            case "write":
                self._disk.fails_next_write = True
            case "away":
                self._close()
                self._start_without_disk()

    def _start_without_disk(self) -> None:
        if not self._map.exists():
            return  # the download has not begun
        self._disk.disconnect(leaves_mount_point=self._chance.random() < 0.5)
        try:
            self._open()
        except PartAwayError:
            pass
        else:
            raise Violation("the download did not wait for its disk")
        self._disk.connect()

    # --- checks -------------------------------------------------------------------------------------

    def _check_target(self) -> None:
        if self._has_mine:
            paths = [path for path in self._target.parent.iterdir() if path.is_file()]
            if self._mine not in [path.read_bytes() for path in paths]:
                raise Violation("the user's file was deleted")
        is_right = same_content(self._target, self._manifest) is not None
        if not is_right and (self._replace or self._is_free):
            raise Violation("the final name has wrong bytes")


def _write(target: Path, layout: Layout, data: bytes) -> None:
    for entry in layout.files:
        path = target / entry.path if entry.path else target
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data[: entry.size_bytes])
        data = data[entry.size_bytes :]


def run_seeds(seeds: range) -> None:
    """Raises Violation; its message names the seed."""
    for seed in seeds:
        with tempfile.TemporaryDirectory(prefix="downloads-") as folder:
            try:
                Run(seed, Path(folder)).run()
            except Violation as violation:
                raise Violation(f"seed {seed}: {violation}") from violation


def main() -> None:
    parser = argparse.ArgumentParser(
        description="Downloads on disks that lose writes, fail, fill up and go away."
    )
    parser.add_argument("--runs", type=int, default=1000)
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    options = parser.parse_args()
    started_at = time.monotonic()
    run_seeds(range(options.seed, options.seed + options.runs))
    print(f"{options.runs} runs in {time.monotonic() - started_at:.0f} s: no violation")


if __name__ == "__main__":
    main()
