"""Tests that replicated versions survive destroyed devices, bit rot, killed replicas and a restored snapshot.

    python -m chaos_tests.replication.disasters [--seeds 3 | --seed N] [--short] [--plant FAULT]

A version is *durable* once its `share --wait` has returned. The publisher then unshares it, so that only replicas
store it. The checks read the replicas' disks directly:

- At all times, each file of each durable version is on some replica's disk.
- After each disaster, the trackers count two replicas of each version, and both really store it.
- A member can download each version intact.
- After a restore, `replica list` reports the orphaned versions, and `restore --orphaned` publishes them again.

A seed determines the disasters, their victims and the files, but not the timing.
"""

from __future__ import annotations

import argparse
import asyncio
import hashlib
import os
import random
import shutil
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from chaos_tests import shutdown
from chaos_tests.replication.deployment import GROUP, SECONDS_MAX, SHARER, Deployment, Device
from chaos_tests.replication.faulty_replica import FAULTS
from cluster.api import types as t
from cluster.client.errors import TrackerError
from testkit.files import paths_below
from testkit.peers.processes import PROGRAM
from trimaran.errors import IntegrityError

REPLICATION_FACTOR: Final = 2
NAMES: Final = ("model", "film")
FILE_BYTES: Final = (3_000, 200_000, 1_500_000)
POLL_SECONDS: Final = 0.25


class Violation(AssertionError):
    pass


@dataclass(frozen=True)
class DurableVersion:
    name: str
    manifest_id: str
    digests: dict[str, bytes]  # By file name.

    def __str__(self) -> str:
        return f"{self.name} ({self.manifest_id[:8]})"


def _digest(content: bytes) -> bytes:
    return hashlib.blake2b(content).digest()


class Disks:
    """Hashes the files in replica directories, except unfinished downloads. Caches hashes by inode and ctime."""

    def __init__(self) -> None:
        self._digests: dict[tuple[Path, int, int], bytes] = {}

    def files(self, replica: Device) -> dict[Path, bytes]:
        """Return the hash of each file. This can miss a file that a running replica is renaming."""
        found = {}
        for folder, folders, names in os.walk(replica.replica_directory):
            folders[:] = [name for name in folders if not name.endswith(".part")]
            for path in (Path(folder, name) for name in names):
                with suppress(FileNotFoundError):
                    status = path.stat()
                    key = (path, status.st_ino, status.st_ctime_ns)
                    if key not in self._digests:
                        self._digests[key] = _digest(path.read_bytes())
                    found[path] = self._digests[key]
        return found

    def holds(self, replica: Device, version: DurableVersion) -> bool:
        return set(version.digests.values()) <= set(self.files(replica).values())


class Run:
    """One run. Its public coroutine methods, apart from `run`, are the steps from which scenarios are built."""

    def __init__(self, site: Deployment, seed: int) -> None:
        self._site, self._rng = site, random.Random(seed)
        self._disks = Disks()
        self._durable: list[DurableVersion] = []
        self._contents: dict[str, dict[str, bytes]] = {}  # The files of each share's current version.
        self._in_snapshot: list[DurableVersion] = []

    async def run(self, steps: Sequence[Step]) -> None:
        started_at = time.monotonic()
        await self._site.set_up()
        async with asyncio.TaskGroup() as tasks:
            watching = tasks.create_task(self._watch_last_copies())
            for step in steps:
                print(
                    f"{time.monotonic() - started_at:5.0f} s  {step.__name__.replace('_', ' ')}", flush=True
                )
                await step(self)
                await self._until_replicated()
            await self._fetch_all()
            watching.cancel()
        for log in paths_below(self._site.folder, "*.log"):
            if not log.name.startswith("journal-") and "Traceback" in log.read_text(errors="replace"):
                raise Violation(f"{log} has a traceback")
        print(
            f"{time.monotonic() - started_at:5.0f} s  all {len(self._durable)} versions survived", flush=True
        )

    # --- checks ---------------------------------------------------------------------------------

    def _lost_versions(self) -> list[str]:
        stored = {
            digest
            for replica in self._site.replicas.values()
            for digest in self._disks.files(replica).values()
        }
        return [str(version) for version in self._durable if not stored.issuperset(version.digests.values())]

    def _check_last_copies(self) -> None:
        """Raise `Violation` if a version is on no disk. A suspicion is confirmed with the replicas paused."""
        if not self._lost_versions():
            return
        processes = [replica.peer.process for replica in self._site.replicas.values() if replica.peer.process]
        for process in processes:
            process.pause()
        if gone := self._lost_versions():
            raise Violation(f"the last copy is gone: {', '.join(gone)}")
        for process in processes:
            process.resume()

    async def _watch_last_copies(self) -> None:
        while True:
            self._check_last_copies()
            await asyncio.sleep(POLL_SECONDS)

    async def _until(self, find_problem: Callable[[], Awaitable[str]]) -> None:
        """Wait until `find_problem` returns "". On timeout, raise a `Violation` with the last problem."""
        deadline = time.monotonic() + SECONDS_MAX
        while True:
            try:
                problem = await find_problem()
            except TrackerError as error:
                problem = f"tracker error: {error}"
            if not problem:
                return
            if time.monotonic() > deadline:
                running = [replica for replica in self._site.replicas.values() if replica.peer.is_alive]
                reports = {
                    replica.name: await asyncio.to_thread(replica.client.replicas.local)
                    for replica in running
                }
                raise Violation(f"after {SECONDS_MAX:.0f} s, {problem}. The replicas report: {reports}")
            await asyncio.sleep(POLL_SECONDS)

    async def _version_number(self, version: DurableVersion) -> int | None:
        """Return the version's number, or None if the trackers do not list the version."""
        if all(file.name != version.name for file in (await self._site.admin.list_files(GROUP)).files):
            return None
        listed = (await self._site.admin.list_versions(GROUP, version.name)).versions
        return next((entry.version for entry in listed if entry.manifest_id == version.manifest_id), None)

    async def _counted_replicas(self, version: DurableVersion) -> list[Device]:
        """Return the running replicas that, according to the trackers, store a version."""
        response = await self._site.admin.send(
            t.ListCopies(GROUP, version.name, version=await self._version_number(version))
        )
        ids = {holder.peer_id for holder in response.holders if holder.is_in_replica}
        return [
            replica
            for replica in self._site.replicas.values()
            if replica.peer.is_alive and replica.peer.peer_id in ids
        ]

    async def _until_replicated(self) -> None:
        async def find_problem() -> str:
            for version in self._durable:
                if await self._version_number(version) is None:
                    return f"the trackers do not list {version}"
                counted = await self._counted_replicas(version)
                if len(counted) < REPLICATION_FACTOR:
                    return f"the trackers count only {[replica.name for replica in counted]} for {version}"
                lacking = [replica.name for replica in counted if not self._disks.holds(replica, version)]
                if lacking:
                    return f"the trackers count {lacking} for {version}, which is not on that disk"
            return ""

        await self._until(find_problem)

    async def _fetch_all(self) -> None:
        """Download and verify every version.

        Each is deleted at once, so that the reader neither seeds nor reuses it.
        """
        reader = self._site.reader
        for version in self._durable:
            shared, folder = f"{GROUP}/{version.name}", reader.disk / "fetched"
            getting = asyncio.to_thread(
                reader.client.get, f"{shared}@{await self._version_number(version)}", folder
            )
            try:
                report = await asyncio.wait_for(getting, SECONDS_MAX)
            except TimeoutError:
                raise Violation(f"{version} cannot be downloaded") from None
            digests = {path.name: _digest(path.read_bytes()) for path in Path(report.path).iterdir()}
            if digests != version.digests:
                raise Violation(f"the download of {version} is corrupt")
            await asyncio.to_thread(reader.client.unshare, shared, force=True)
            shutil.rmtree(folder)

    # --- user actions -----------------------------------------------------------------------------

    async def _share_and_wait(self, name: str) -> None:
        """Publish a version in which two files are new or changed, and wait until it is replicated."""
        sharer, contents = self._site.sharer, self._contents.setdefault(name, {})
        for size_bytes in self._rng.sample(FILE_BYTES, 2):
            contents[f"{size_bytes}.bin"] = self._rng.randbytes(size_bytes)
        folder = sharer.disk / name
        folder.mkdir(exist_ok=True)
        for file, content in contents.items():
            (folder / file).write_bytes(content)
        report = await asyncio.to_thread(
            sharer.client.share,
            folder,
            GROUP,
            replace=True,
            force=True,
            wait=True,
            timeout_seconds=SECONDS_MAX,
        )
        digests = {file: _digest(content) for file, content in contents.items()}
        self._durable.append(DurableVersion(name, report.manifest_id, digests))
        self._check_last_copies()

    async def share(self, name: str = "") -> None:
        """Publish a version, and leave it only on the replicas."""
        name = name or self._rng.choice(NAMES)
        await self._share_and_wait(name)
        await asyncio.to_thread(self._site.sharer.client.unshare, f"{GROUP}/{name}", force=True)

    async def share_two_versions(self) -> None:
        for _ in range(2):
            await self.share(NAMES[0])

    async def save_a_snapshot(self) -> None:
        """Save a snapshot, and then publish a new version of an existing share and a new share, which it lacks."""
        await self._site.save_snapshot()
        self._in_snapshot = list(self._durable)
        await self.share(NAMES[0])
        await self.share(f"after-{len(self._durable)}")

    # --- disasters ------------------------------------------------------------------------------

    async def _victim(self) -> tuple[int, Device, DurableVersion]:
        """Choose a version and one of its replicas at random. Return (slot, replica, version)."""
        while True:
            version = self._rng.choice(self._durable)
            counted = await self._counted_replicas(version)
            if counted:
                break
            await self._until_replicated()
        replica = self._rng.choice(counted)
        slot = next(slot for slot, occupant in self._site.replicas.items() if occupant is replica)
        return slot, replica, version

    async def destroy_the_sharer(self) -> None:
        await self._share_and_wait(self._rng.choice(NAMES))
        self._site.sharer.destroy()
        await self._fetch_all()
        self._site.sharer = await self._site.device(SHARER).set_up()

    async def destroy_a_replica_and_its_tracker(self) -> None:
        slot, _, _ = await self._victim()
        self._site.destroy(slot)
        await self._fetch_all()
        await self._until_replicated()
        await self._site.replace(slot)

    async def rot_a_byte(self) -> None:
        """Flip a bit in a replica's file, keeping its size and modification time. `verify` triggers the scrub."""
        _, replica, version = await self._victim()
        digest = self._rng.choice(sorted(version.digests.values()))
        paths = [path for path, found in self._disks.files(replica).items() if found == digest]
        try:
            _flip_bit(paths[0], self._rng)
        except IndexError, FileNotFoundError:
            # The replica has just released the version.
            await self.rot_a_byte()
            return
        with suppress(IntegrityError):
            await asyncio.to_thread(replica.client.verify, f"{GROUP}/{version.name}")

    async def kill_a_replica_at_work(self) -> None:
        """Kill a replica while it downloads a new version or moves it into place."""
        sharer = self._site.sharer.client
        await asyncio.to_thread(sharer.limits, up_bytes_per_second=1_000_000)
        async with asyncio.TaskGroup() as tasks:
            sharing = tasks.create_task(self.share())
            await self._kill_during_download(sharing)
        await asyncio.to_thread(sharer.limits, up_bytes_per_second=0)

    async def kill_a_replica_that_repairs(self) -> None:
        """Let one replica go stale, and kill another during the repair. The extra copies must be deleted afterwards."""
        _, absent, _ = await self._victim()
        absent.kill()
        async with asyncio.TaskGroup() as tasks:
            await self._kill_during_download(tasks.create_task(self._until_replicated()))
        await absent.start()

        async def find_problem() -> str:
            # Other names are left out: a share that was orphaned entirely also stays in its pre-restore location.
            replicas = self._site.replicas.values()
            versions = (version for version in self._durable if version.name in NAMES)
            over_replicated = [
                version
                for version in versions
                if all(self._disks.holds(replica, version) for replica in replicas)
            ]
            return f"all replicas still have {over_replicated[0]}" if over_replicated else ""

        await self._until(find_problem)

    async def _kill_during_download(self, work: asyncio.Task[None]) -> None:
        """Kill and restart a replica that has a staging directory. Gives up if `work` finishes before one appears."""
        replicas = [replica for replica in self._site.replicas.values() if replica.peer.is_alive]
        self._rng.shuffle(replicas)
        is_late, delay_seconds = self._rng.random() < 0.5, self._rng.uniform(0, 0.05)
        while True:
            downloads = (
                (replica, part) for replica in replicas for part in replica.replica_directory.glob("*.part")
            )
            staging = next(downloads, None)
            if staging is not None:
                break
            if work.done():
                print("         no replica was caught downloading", flush=True)
                return
            await asyncio.sleep(0.003)
        replica, part = staging
        # A late kill waits until the replica starts to move files into place.
        while (
            is_late
            and part.exists()
            and replica.replica_directory.stat().st_mtime_ns <= part.stat().st_mtime_ns
        ):
            await asyncio.sleep(0.001)
        await asyncio.sleep(delay_seconds)
        replica.kill()
        await replica.start()

    async def restore_the_snapshot(self) -> None:
        """Restore the snapshot, check that the replicas report the orphaned versions, and publish those again."""
        site = self._site
        orphaned = {
            version.manifest_id: (version, await self._version_number(version)) for version in self._durable
        }
        for version in self._in_snapshot:
            del orphaned[version.manifest_id]
        await site.restore_snapshot()
        # Add the replicas again, because the snapshot lacks the newer ones.
        for replica in site.replicas.values():
            await replica.keep()
        reported: dict[tuple[str, int | None], list[Device]] = {}

        async def find_problem() -> str:
            reported.clear()
            for replica in site.replicas.values():
                (report,) = await replica.peer.run("replica", "list")
                for file in report["orphaned"]:
                    for number in file["versions"]:
                        reported.setdefault((file["name"], number), []).append(replica)
            for version, number in orphaned.values():
                if not any(
                    self._disks.holds(replica, version)
                    for replica in reported.get((version.name, number), ())
                ):
                    return f"no replica that stores {version} reports it as orphaned"
            return ""

        await self._until(find_problem)
        for version, number in orphaned.values():
            if await self._version_number(version) is None:
                replica = next(
                    holder for holder in reported[version.name, number] if self._disks.holds(holder, version)
                )
                await asyncio.to_thread(replica.client.restore, f"{GROUP}/{version.name}", orphaned=True)


Step = Callable[[Run], Awaitable[Any]]
DISASTERS: Final[tuple[Step, ...]] = (
    Run.destroy_the_sharer,
    Run.destroy_a_replica_and_its_tracker,
    Run.rot_a_byte,
    Run.kill_a_replica_at_work,
    Run.kill_a_replica_that_repairs,
)
SHORT: Final[tuple[Step, ...]] = (
    Run.share_two_versions,
    Run.rot_a_byte,
    Run.kill_a_replica_at_work,
    Run.save_a_snapshot,
    Run.destroy_a_replica_and_its_tracker,
    Run.restore_the_snapshot,
)


def _flip_bit(path: Path, rng: random.Random) -> None:
    before = path.stat()
    path.chmod(0o644)
    with path.open("r+b") as file:
        offset = rng.randrange(before.st_size)
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 1]))
    path.chmod(before.st_mode)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def long_steps(seed: int) -> list[Step]:
    """Return the long scenario: each disaster twice before the snapshot, once before the restore, and once after it."""
    rng = random.Random(f"steps {seed}")

    def shuffled_round(times: int) -> list[Step]:
        steps = [*DISASTERS, Run.share] * times
        return rng.sample(steps, len(steps))

    return [
        Run.share_two_versions,
        *shuffled_round(2),
        Run.save_a_snapshot,
        *shuffled_round(1),
        Run.restore_the_snapshot,
        *shuffled_round(1),
    ]


async def run(folder: Path, seed: int, steps: Sequence[Step], planted: str = "") -> None:
    """Run the steps, with the named bug injected into the replicas. Raises `Violation`, or a failed command's error."""
    site = Deployment(
        folder, ("-m", "chaos_tests.replication.faulty_replica", planted) if planted else PROGRAM
    )
    try:
        await Run(site, seed).run(steps)
    except ExceptionGroup as group:
        raise group.exceptions[0] from group
    finally:
        await site.close()


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--short", action="store_true", help="run the short scenario of the test suite")
    parser.add_argument(
        "--plant", choices=FAULTS, default="", help="inject this bug into the replicas; the run must fail"
    )
    options = parser.parse_args()
    for seed in range(options.seeds) if options.seed is None else [options.seed]:
        folder = Path(tempfile.mkdtemp(prefix="disasters-")).resolve()
        print(f"seed {seed}; a run that fails leaves its disks and logs in {folder}", flush=True)
        shutdown.run(run(folder, seed, SHORT if options.short else long_steps(seed), options.plant))
        shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
