"""Tests two-way sync between three real daemons, while daemons and the Raft leader are killed.

    python -m chaos_tests.folders.two_way [--seeds 3 | --seed N] [--rounds 12]

In each round, all users save, rename and delete files in one share, and faults strike in between. Then all processes
are started again, and the checks run:

- The directories converge, and every device reports that it is up to date.
- A device that reports "up to date" has exactly the files of the version that it names.
- Every saved content is in the share, unless a user overwrote or deleted it while it was in their directory.
- A round in which each user touches only their own paths creates no conflict copy.

A seed determines the edits and the faults, but not the timing.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import shutil
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import trimaran
from chaos_tests import shutdown
from chaos_tests.folders.campaign import contents
from peer.paths import METADATA_FOLDER, conflict_original_path
from peer.storage.atomic import Tree, exchange, rename_new
from testkit.peers.processes import Peer
from testkit.trackers.processes import Trackers
from trimaran.errors import TrimaranError
from trimaran.reports import SyncState

GROUP: Final = "crew"
SHARE: Final = f"{GROUP}/project"
USERS: Final = ("ana", "ben", "cho")
PATHS: Final = ("a.txt", "b.txt", "d", "d/a.txt", "d/e/b.txt", "big.bin")
EDITS_PER_ROUND: Final = 14
CONVERGE_SECONDS: Final = 120.0
NOTICE_SECONDS: Final = 3.0  # A daemon may take this long to notice an edit.
# Runs the CLI with a short settle time, so that versions are published between the edits of a round.
_PROGRAM: Final = (
    "-c",
    "from peer import settings as s; s.DEFAULT_TIMINGS = s.Timings(settle_seconds=0.2); "
    "from trimaran_cli.cli.main import main; main()",
)


def user_files(directory: Path) -> dict[str, bytes]:
    return {
        path: data for path, data in contents(directory).items() if not path.startswith(f"{METADATA_FOLDER}/")
    }


class Violation(AssertionError):
    """A run broke one of the guarantees."""


class Device:
    """One user's daemon and directory. Edits are atomic, so that they reveal exactly which content they destroy."""

    def __init__(self, user: str, folder: Path, trackers: Trackers) -> None:
        self.user = user
        self.peer = Peer(user, folder / user / "home", trackers.urls, trackers.ca, program=_PROGRAM)
        self._disk = folder / user / "disk"
        self.directory = self._disk / "project"
        self.directory.mkdir(parents=True)

    def client(self) -> trimaran.Client:
        """Return a blocking client. The daemon must be running, or the client starts another one."""
        return trimaran.connect(self.peer.home)

    def save(self, path: str, content: bytes) -> set[bytes]:
        """Save a file by an atomic rename, and return the content that it replaced. Raises OSError."""
        (self._disk / "aside").write_bytes(content)
        try:
            with Tree(self._disk) as source, Tree(self.directory) as target:
                try:
                    rename_new(source.at("aside"), target.at(path, folder_mode=0o755))
                except FileExistsError:
                    exchange(source.at("aside"), target.at(path))
        finally:
            replaced = self._discard_aside()
        return replaced

    def delete(self, path: str) -> set[bytes]:
        """Delete a file or directory, and return its content. Raises OSError."""
        (self.directory / path).rename(self._disk / "aside")
        return self._discard_aside()

    def rename(self, path: str, new_path: str) -> None:
        """Rename a file or directory, unless the new path exists. Raises OSError."""
        with Tree(self.directory) as source, Tree(self.directory) as target:
            rename_new(source.at(path), target.at(new_path, folder_mode=0o755))

    def _discard_aside(self) -> set[bytes]:
        aside, discarded = self._disk / "aside", set()
        if aside.is_dir():
            discarded = set(user_files(aside).values())
            shutil.rmtree(aside)
        elif aside.exists():
            discarded = {aside.read_bytes()}
            aside.unlink()
        return discarded

    def synced_version(self) -> int | None:
        """Return the version with which the device claims to be up to date, or None. Blocks."""
        with self.client() as client:
            rows = [row for row in client.transfers.list() if row.path == str(self.directory)]
        return rows[0].version if rows and rows[0].sync_state is SyncState.UP_TO_DATE else None

    def status_problem(self) -> str:
        """Return how the directory contradicts a status of "up to date", or "" if it does not. Blocks."""
        version, on_disk = self.synced_version(), user_files(self.directory)
        if version is None or version != self.synced_version():
            return ""
        with self.client() as client:
            entries = list(client.files.entries(client.files.stat(f"{SHARE}@{version}"), recursive=True))
        # Every content has a unique size, so the sizes identify it.
        published = {entry.path: entry.size_bytes for entry in entries if entry.kind == "file"}
        sizes = {path: len(content) for path, content in on_disk.items()}
        return "" if sizes == published else f"{self.user} has {sizes}, but version {version} has {published}"


class Run:
    """One seeded run."""

    def __init__(self, folder: Path, seed: int) -> None:
        self._folder, self._rng = folder, random.Random(seed)
        self._trackers = Trackers(folder / "trackers")
        self._devices = [Device(user, folder, self._trackers) for user in USERS]
        self._big = self._rng.randbytes(1 << 20)
        self._written: set[bytes] = set()
        self._must_survive: set[bytes] = set()
        self._edited_at = 0.0

    async def run(self, rounds: int) -> None:
        started_at = time.monotonic()
        try:
            await self._set_up()
            for number in range(rounds):
                is_concurrent = number % 2 == 1
                await self._round(is_concurrent=is_concurrent)
                kind = "the same paths" if is_concurrent else "their own paths"
                print(f"{time.monotonic() - started_at:5.0f} s  the users edited {kind}", flush=True)
        finally:
            for device in self._devices:
                device.peer.kill()
            await self._trackers.close()
        for log in self._folder.rglob("*.log"):
            if not log.name.startswith("journal-") and "Traceback" in log.read_text(errors="replace"):
                raise Violation(f"{log} has a traceback")

    async def _set_up(self) -> None:
        await self._trackers.start()
        await asyncio.gather(*(device.peer.run("register", device.user) for device in self._devices))
        await self._recover()
        owner = self._devices[0]
        (owner.directory / "readme").write_bytes(self._new_content("readme"))

        def start_syncing() -> None:
            with owner.client() as admin:
                admin.groups.create(GROUP)
                for device in self._devices:
                    with device.client() as client:
                        if device is not owner:
                            client.groups.join(GROUP)
                            admin.members.accept(GROUP, device.user, "member")
                        client.sync.add(SHARE, device.directory, mode="two-way", allow_mass_deletion=True)

        await asyncio.to_thread(start_syncing)
        await self._until_converged()

    async def _round(self, *, is_concurrent: bool) -> None:
        conflicts_before = self._conflict_copies()
        leader_kill_at, daemon_kill_at = (self._rng.randrange(EDITS_PER_ROUND) for _ in range(2))
        for number in range(EDITS_PER_ROUND):
            self._edit(self._rng.choice(self._devices), is_concurrent=is_concurrent)
            await asyncio.sleep(
                self._rng.choice((0, 0.05, 0.25, 0.4))
            )  # This varies what the next step interrupts.
            if number == leader_kill_at:
                self._trackers.kill(await self._trackers.leader())
            if number == daemon_kill_at:
                self._rng.choice(self._devices).peer.kill()
        await self._recover()
        await self._until_converged()
        final = set(user_files(self._devices[0].directory).values())
        if lost := self._must_survive - final:
            raise Violation(f"saved edits are lost: {sorted(content[:30] for content in lost)}")
        if final - self._written:
            raise Violation("a file has content that no user wrote")
        if not is_concurrent and (conflicts := self._conflict_copies() - conflicts_before):
            raise Violation(f"conflict copies without concurrent edits: {sorted(conflicts)}")

    def _new_content(self, path: str) -> bytes:
        """Return content with a unique size. Versions of the big file share most of their chunks."""
        number = len(self._written)
        content = f"{number} {path} ".encode().ljust(50 + number) + (
            self._big if path.endswith(".bin") else b""
        )
        self._written.add(content)
        return content

    def _edit(self, device: Device, *, is_concurrent: bool) -> None:
        prefix = "" if is_concurrent else f"{device.user}-"
        path, other_path = (prefix + path for path in self._rng.sample(PATHS, 2))
        action = self._rng.choice(("save", "save", "save", "rename", "delete"))
        with suppress(OSError):  # The path may be missing, or a file may be in the place of its directory.
            if action == "save":
                content = self._new_content(path)
                self._must_survive -= device.save(path, content)
                self._must_survive.add(content)
            elif action == "rename":
                device.rename(path, other_path)
            else:
                self._must_survive -= device.delete(path)
        self._edited_at = time.monotonic()

    def _conflict_copies(self) -> set[str]:
        return {
            path
            for path in user_files(self._devices[0].directory)
            if conflict_original_path(path) is not None
        }

    async def _recover(self) -> None:
        """Start all processes that are not running."""
        stopped = [device.peer for device in self._devices if not device.peer.is_alive]
        await asyncio.gather(self._trackers.start(), *(peer.start() for peer in stopped))

    async def _until_converged(self) -> None:
        deadline = time.monotonic() + CONVERGE_SECONDS
        while True:
            try:
                problem = await asyncio.to_thread(self._convergence_problem)
            except (
                TrimaranError
            ) as error:  # The trackers may be electing a leader, or a version was just pruned.
                problem = error.message
            if not problem:
                return
            if time.monotonic() > deadline:
                reports = {device.user: await device.peer.run("sync", "list") for device in self._devices}
                raise Violation(f"after {CONVERGE_SECONDS:.0f} s, {problem}. The devices report: {reports}")
            await asyncio.sleep(0.2)

    def _convergence_problem(self) -> str:
        """Return why not all devices have the current version, or "". Raises `Violation` for an untrue status."""
        if time.monotonic() < self._edited_at + NOTICE_SECONDS:
            return "the last edit is too recent"
        for device in self._devices:
            if problem := device.status_problem():
                raise Violation(f"up to date is untrue: {problem}")
        with self._devices[0].client() as client:
            head = client.log(SHARE)[-1].version
        versions = [device.synced_version() for device in self._devices]
        if set(versions) != {head}:
            return f"the group has version {head}, and the devices have {versions}"
        trees = [user_files(device.directory) for device in self._devices]
        return "" if all(tree == trees[0] for tree in trees) else "the directories differ"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--rounds", type=int, default=12)
    options = parser.parse_args()
    for seed in range(options.seeds) if options.seed is None else [options.seed]:
        folder = Path(tempfile.mkdtemp(prefix="two-way-")).resolve()
        print(f"seed {seed}; a run that fails leaves its directories and logs in {folder}", flush=True)
        shutdown.run(Run(folder, seed).run(options.rounds))
        shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
