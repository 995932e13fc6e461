"""A Hypothesis stateful test of folder sync between two real peers: `make campaign NAME=folders`.

Ana shares a folder, and Ben syncs it. Both edit and delete files, Ana renames them, and Ben downloads second
working copies. Peers are restarted and killed, also during an update, and Ben's disk fills up (this needs root).
The invariants are:

- No user data is lost: it stays in a folder, the trash or the history store until its owner overwrites or deletes it.
- Every file on Ben's disk is complete, and is something that a user wrote.
- Ben reaches the latest version, or his sync status gives the reason why not.
"""

from __future__ import annotations

import argparse
import asyncio
import io
import os
import shutil
import tempfile
import time
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Any, Final, TypeVar

from hypothesis import HealthCheck, Phase, note, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

import trimaran
from chaos_tests.small_disks import SmallDisks, fill
from peer.paths import METADATA_FOLDER, conflict_original_path
from testkit.peers.processes import Peer
from testkit.trackers.processes import Trackers
from trimaran.chunks import chunk_file
from trimaran.errors import TrimaranError
from trimaran.reports import SyncFolder

T = TypeVar("T")

PATHS: Final = st.sampled_from(["a", "b", "d", "d/a", "d/e/b", "big"])
DISK_BYTES: Final = 256 << 20
WAIT_SECONDS: Final = 120.0
# Runs the CLI with short rescan intervals, to keep the test fast.
_QUICK: Final = (
    "from peer import settings as s; "
    "s.DEFAULT_TIMINGS = s.Timings(rescan_seconds=0.5); "
    "from trimaran_cli.cli.main import main; main()"
)


class World:
    """One tracker and two peers, shared by all examples. Each example uses its own group and folders."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.loop = asyncio.new_event_loop()
        self.disks = SmallDisks(DISK_BYTES)
        self.runs = count()
        self.trackers = Trackers(folder / "trackers", 1)
        self.peers: dict[str, Peer] = {}

    def wait(self, work: Coroutine[Any, Any, T]) -> T:
        return self.loop.run_until_complete(work)

    async def start(self) -> None:
        self.disks.mount(self.folder / "disk")
        await self.trackers.start()
        for name in ("ana", "ben"):
            peer = Peer(
                name, self.folder / name, self.trackers.urls, self.trackers.ca, program=("-c", _QUICK)
            )
            self.peers[name] = peer
            await peer.run("register", name)
            await peer.start()

    def client(self, name: str) -> trimaran.Client:
        return trimaran.connect(self.peers[name].home, trackers=self.trackers.urls, ca=self.trackers.ca)

    async def close(self) -> None:
        for peer in self.peers.values():
            peer.kill()
        await self.trackers.close()
        self.disks.unmount()


def contents(folder: Path) -> dict[str, bytes]:
    """Return the files below a folder, with its trash, but without markers and unfinished downloads."""
    found = {}
    for inner, folders, names in os.walk(folder):
        folders[:] = [name for name in folders if not name.endswith(".part")]
        for name in () if inner.endswith(METADATA_FOLDER) else names:
            # The file was just moved.
            with suppress(OSError):
                found[os.path.relpath(Path(inner, name), folder)] = Path(inner, name).read_bytes()
    return found


def are_related(one: str, other: str) -> bool:
    """Return whether two paths are equal, or one contains the other."""
    return f"{one}/".startswith(f"{other}/") or f"{other}/".startswith(f"{one}/")


class Folders(RuleBasedStateMachine):
    """The Hypothesis state machine. Every write has unique content, so content identifies a write."""

    def __init__(self, world: World) -> None:
        super().__init__()
        self.world = world
        self.group, self.name = f"run{next(world.runs)}", "doc"
        self.ana, self.ben = world.client("ana"), world.client("ben")
        self.source, self.disk = world.folder / self.group / "doc", world.folder / "disk" / self.group
        self.numbers = count()
        self.base = os.urandom(1 << 20)
        self.written: set[bytes] = set()  # Every content that either user wrote.
        # Ben's own writes, and the contents of versions that he fully synced.
        self.must_survive: set[bytes] = set()
        self.written_by_ben: set[bytes] = set()
        self.touched: set[str] = set()  # Paths that Ben has changed.
        self.published: dict[str, bytes] = {}
        self.version = 0
        self.is_full = False
        self.source.mkdir(parents=True)
        (self.source / "first").write_bytes(self.new_content("first"))
        self.ana.groups.create(self.group)
        self.ben.groups.join(self.group)
        self.ana.members.accept(self.group, "ben", "member")
        self.ben.sync.add(self.group, self.disk / "synced", mode="receive-only")
        self.publish()
        self.ben_catches_up()

    def new_content(self, path: str) -> bytes:
        """Return unique content. Versions of the file "big" share most of their chunks."""
        text = f"{self.group} {next(self.numbers)}".encode()
        content = self.base[:400_000] + text + self.base[400_000:] if path == "big" else text
        self.written.add(content)
        return content

    @property
    def synced_folder(self) -> Path:
        return self.disk / "synced" / self.name

    def publish(self) -> None:
        shared = self.ana.share(
            self.source, self.group, name=self.name, replace=True, allow_mass_deletion=True
        )
        self.version = shared.version
        self.published = contents(self.source)

    def clear(self, path: str) -> Path:
        """Remove whatever blocks a file at this path in Ana's folder, and return the absolute path."""
        for parent in (self.source / path).parents:
            if parent.is_file():
                parent.unlink()
        shutil.rmtree(self.source / path, ignore_errors=True)
        (self.source / path).parent.mkdir(parents=True, exist_ok=True)
        return self.source / path

    # --- Ana ------------------------------------------------------------------------------------

    @rule(paths=st.lists(PATHS, min_size=1, max_size=3))
    def ana_writes(self, paths: list[str]) -> None:
        for path in paths:
            self.clear(path).write_bytes(self.new_content(path))
        self.publish()

    @rule(path=PATHS)
    def ana_deletes(self, path: str) -> None:
        self.clear(path).unlink(missing_ok=True)
        self.publish()

    @rule(number=st.integers(0, 9), path=PATHS)
    def ana_moves_a_file(self, number: int, path: str) -> None:
        if movable := sorted(self.published.keys() - {"first"}):
            aside = self.source.parent / "aside"
            (self.source / movable[number % len(movable)]).rename(aside)
            aside.rename(self.clear(path))
            self.publish()

    @rule()
    def ana_renames_the_share(self) -> None:
        name = f"doc{next(self.numbers)}"
        self.ana.mv(f"{self.group}/{self.name}", name)
        self.name = name

    # --- Ben ------------------------------------------------------------------------------------

    @precondition(lambda self: not self.is_full)
    @rule(path=PATHS, in_place=st.booleans())
    def ben_writes(self, path: str, in_place: bool) -> None:
        """Overwrite a file. The old content is read from the open descriptor, because sync may replace the path."""
        if not in_place:
            self.ben_deletes(path)
        self.touched.add(path)
        content = self.new_content(path)
        with (
            suppress(OSError),
            open(os.open(self.synced_folder / path, os.O_RDWR | os.O_CREAT), "r+b") as file,
        ):
            old = file.read()
            self.must_survive.discard(old)
            self.written_by_ben.discard(old)
            file.seek(0)
            file.write(content)
            file.truncate()
            self.must_survive.add(content)
            self.written_by_ben.add(content)

    @rule(path=PATHS)
    def ben_deletes(self, path: str) -> None:
        self.touched.add(path)
        with suppress(FileNotFoundError, NotADirectoryError):
            aside = self.disk / "aside"
            (self.synced_folder / path).rename(aside)
            gone = set(contents(aside).values()) if aside.is_dir() else {aside.read_bytes()}
            self.must_survive, self.written_by_ben = self.must_survive - gone, self.written_by_ben - gone
            if aside.is_dir():
                shutil.rmtree(aside)
            else:
                aside.unlink()

    @precondition(lambda self: not self.is_full)
    @rule(changes_it=st.booleans())
    def ben_gets_a_second_copy(self, changes_it: bool) -> None:
        copy = Path(self.ben.get(f"{self.group}/{self.name}", self.disk / "second", replace=True).path)
        assert contents(copy) == self.published
        if changes_it:
            content = self.new_content("first")
            (copy / "first").write_bytes(content)
            self.must_survive.add(content)
            self.written_by_ben.add(content)

    # --- faults ---------------------------------------------------------------------------------

    @rule(name=st.sampled_from(["ana", "ben"]))
    def a_peer_restarts(self, name: str) -> None:
        peer = self.world.peers[name]
        self.world.wait(peer.stop())
        self.world.wait(peer.start())

    @rule(
        name=st.sampled_from(["ana", "ben", "ben"]),
        paths=st.lists(PATHS, min_size=2),
        delay=st.integers(0, 40),
    )
    def a_peer_is_killed_during_an_update(self, name: str, paths: list[str], delay: int) -> None:
        self.ana_writes(paths)
        time.sleep(delay / 100)  # Varies the moment of the kill.
        self.world.peers[name].kill()
        self.all_files_are_whole_and_nothing_is_lost()
        self.world.wait(self.world.peers[name].start())

    @precondition(lambda self: self.world.disks.are_mounted)
    @rule()
    def toggle_full_disk(self) -> None:
        filler = self.disk.parent / "filler"
        if self.is_full:
            filler.unlink()
        else:
            fill(filler)
        self.is_full = not self.is_full

    # --- invariants -------------------------------------------------------------------------------

    @rule()
    def ben_catches_up(self) -> None:
        deadline = time.monotonic() + WAIT_SECONDS
        while True:
            report = self.report()
            why = self.why_behind(report)
            if not why:
                break
            if self.is_full and any(skipped.reason for skipped in report.skipped):
                return
            assert time.monotonic() < deadline, f"{why}; {report}; {self.ben.transfers.list()}"
            time.sleep(0.05)
        self.must_survive |= set(contents(self.synced_folder).values())

    def report(self) -> SyncFolder:
        return next(report for report in self.ben.sync.list() if report.group == self.group)

    def why_behind(self, report: SyncFolder) -> str:
        """Return the reason why Ben's folder is not up to date, or "" if it is."""
        rows = [row for row in self.ben.transfers.list() if row.path == str(self.synced_folder)]
        current = self.ana.files.info(f"{self.group}/{self.name}").manifest_id
        if report.present != 1 or [row.manifest_id for row in rows] != [current]:
            return "the version has not arrived"
        on_disk = contents(self.synced_folder)
        for path in on_disk.keys() | self.published.keys():
            is_changed_by_ben = any(
                are_related(conflict_original_path(path) or path, touched) for touched in self.touched
            )
            if on_disk.get(path) != self.published.get(path) and not is_changed_by_ben:
                return f"{path} differs"
        return ""

    @invariant()
    def all_files_are_whole_and_nothing_is_lost(self) -> None:
        # A full disk may evict old versions from the trash, but never Ben's own writes.
        if self.is_full:
            self.must_survive = set(self.written_by_ben)
        found: set[bytes] = set()
        # A single scan can miss a file that is being moved.
        for _ in range(3):
            on_disk = contents(self.disk)
            found |= set(on_disk.values())
            if self.must_survive <= found:
                break
        lost = [content[:40] for content in self.must_survive - found if not self.is_in_history(content)]
        assert not lost, "lost"
        assert not [path for path, content in on_disk.items() if content not in self.written], "incomplete"
        assert contents(self.source) == self.published

    def is_in_history(self, content: bytes) -> bool:
        """Whether Ben's history store has every chunk of a published file."""
        stored = set(contents(self.world.peers["ben"].home / "history").values())
        chunks = chunk_file(io.BytesIO(content), len(content))
        parts = {content[chunks[number].offset :][: chunks[number].length] for number in range(len(chunks))}
        return content not in self.written_by_ben and parts <= stored

    def teardown(self) -> None:
        try:
            if self.is_full:
                self.toggle_full_disk()
            self.ben_catches_up()
            self.all_files_are_whole_and_nothing_is_lost()
        finally:
            note(self.world.peers["ben"].log.read_text()[-2000:])
            with suppress(TrimaranError):
                self.ben.sync.remove(self.group)
                self.ana.groups.delete(self.group)
            self.ana.close()
            self.ben.close()
            shutil.rmtree(self.disk, ignore_errors=True)


@contextmanager
def running_world(folder: Path) -> Iterator[World]:
    world = World(folder)
    try:
        world.wait(world.start())
        yield world
    finally:
        world.wait(world.close())
        world.loop.close()


def run(folder: Path, runs: int, steps: int, *, derandomize: bool = False) -> None:
    """Run `runs` examples. Raises `AssertionError`. Shrinking is disabled, because runs depend on timing."""
    chosen = settings(
        max_examples=runs,
        stateful_step_count=steps,
        deadline=None,
        database=None,
        derandomize=derandomize,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )
    with running_world(folder) as world:
        run_state_machine_as_test(lambda: Folders(world), settings=chosen)  # type: ignore[arg-type]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--runs", type=int, default=30)
    parser.add_argument("--steps", type=int, default=30)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        run(Path(folder).resolve(), options.runs, options.steps)
    print(f"{options.runs} runs: nothing was lost, and the synced folder always caught up.")


if __name__ == "__main__":
    main()
