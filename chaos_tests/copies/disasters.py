"""Destroys computers with their disks, rots bytes, kills keepers and restores an old snapshot, one after the other.

    python -m chaos_tests.copies.disasters [--seeds 3 | --seed N] [--short] [--plant FAULT]

A version is *promised* when its `share --wait` has ended. Its sharer then lets go of it, so only keepers have it. The
checks read the keepers' disks themselves:

- At all times, each file of each promised version is on a keeper's disk.
- After each disaster the copies come back: the trackers count two keepers for each, and those really have it.
- A member can fetch each, with the right bytes.
- What restored trackers have forgotten is named by `keep --json`, and `restore --orphaned` publishes it again.

A seed chooses the disasters, their victims and the files. It does not determine the timing.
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
from chaos_tests.copies.computers import GROUP, SECONDS_MAX, SHARER, Computer, Site
from chaos_tests.copies.faulty_keeper import FAULTS
from cluster.client.errors import TrackerError
from testkit.peers.processes import PROGRAM
from trimaran.errors import IntegrityError

COPIES: Final = 2
NAMES: Final = ("model", "film")
FILE_BYTES: Final = (3_000, 200_000, 1_500_000)
LOOK_SECONDS: Final = 0.25


class Violation(AssertionError):
    pass


@dataclass(frozen=True)
class Promised:
    name: str
    manifest_id: str
    digests: dict[str, bytes]  # by the names of its files

    def __str__(self) -> str:
        return f"{self.name} ({self.manifest_id[:8]})"


def _digest(content: bytes) -> bytes:
    return hashlib.blake2b(content).digest()


class Disks:
    """Knows the contents of the files in keepers' folders, without unfinished downloads."""

    def __init__(self) -> None:
        self._digests: dict[tuple[Path, int, int], bytes] = {}

    def files(self, keeper: Computer) -> dict[Path, bytes]:
        """While the keeper runs, this can miss a file that it renames."""
        found = {}
        for folder, folders, names in os.walk(keeper.kept):
            folders[:] = [each for each in folders if not each.endswith(".part")]
            for path in (Path(folder, name) for name in names):
                with suppress(FileNotFoundError):
                    key = path, (status := path.stat()).st_ino, status.st_ctime_ns
                    found[path] = self._digests[key] = self._digests.get(key) or _digest(path.read_bytes())
        return found

    def holds(self, keeper: Computer, version: Promised) -> bool:
        return set(version.digests.values()) <= set(self.files(keeper).values())


class Run:
    def __init__(self, site: Site, seed: int) -> None:
        self._site, self._chance = site, random.Random(seed)
        self._disks = Disks()
        self._promised: list[Promised] = []
        self._contents: dict[str, dict[str, bytes]] = {}  # of the current versions
        self._in_snapshot: list[Promised] = []

    async def run(self, steps: Sequence[Step]) -> None:
        begun = time.monotonic()
        await self._site.set_up()
        async with asyncio.TaskGroup() as tasks:
            watching = tasks.create_task(self._watch_last_copies())
            for step in steps:
                print(f"{time.monotonic() - begun:5.0f} s  {step.__name__.replace('_', ' ')}", flush=True)
                await step(self)
                await self._until_copies_are_back()
            await self._fetch_all()
            watching.cancel()
        for log in self._site.folder.rglob("*.log"):
            if not log.name.startswith("journal-") and "Traceback" in log.read_text(errors="replace"):
                raise Violation(f"{log} has a traceback")
        print(f"{time.monotonic() - begun:5.0f} s  all {len(self._promised)} versions are there", flush=True)

    # --- checks ---------------------------------------------------------------------------------

    def _gone(self) -> list[str]:
        there = {
            each for keeper in self._site.keepers.values() for each in self._disks.files(keeper).values()
        }
        return [str(each) for each in self._promised if not there.issuperset(each.digests.values())]

    def _check_last_copies(self) -> None:
        """If something seems gone, look again while the keepers stand still."""
        if not self._gone():
            return
        processes = [each.peer.process for each in self._site.keepers.values() if each.peer.process]
        for process in processes:
            process.pause()
        if gone := self._gone():
            raise Violation(f"the last copy is gone: {', '.join(gone)}")
        for process in processes:
            process.resume()

    async def _watch_last_copies(self) -> None:
        while True:
            self._check_last_copies()
            await asyncio.sleep(LOOK_SECONDS)

    async def _until(self, obstacle: Callable[[], Awaitable[str]]) -> None:
        """Wait until a function returns no text. The last text is the violation."""
        deadline = time.monotonic() + SECONDS_MAX
        while True:
            try:
                text = await obstacle()
            except TrackerError as error:
                text = f"the trackers say: {error}"
            if not text:
                return
            if time.monotonic() > deadline:
                running = [each for each in self._site.keepers.values() if each.peer.is_alive]
                reports = {each.name: await asyncio.to_thread(each.client.replicas.local) for each in running}
                raise Violation(f"after {SECONDS_MAX:.0f} s, {text}. The keepers report: {reports}")
            await asyncio.sleep(LOOK_SECONDS)

    async def _number(self, version: Promised) -> int | None:
        """None while the trackers do not list it."""
        if all(each.name != version.name for each in (await self._site.admin.list_files(GROUP)).files):
            return None
        listed = (await self._site.admin.list_versions(GROUP, version.name)).versions
        return next((each.version for each in listed if each.manifest_id == version.manifest_id), None)

    async def _counted(self, version: Promised) -> list[Computer]:
        """Return the running keepers that the trackers count for a version."""
        answer = await self._site.admin.list_copies(GROUP, version.name, version=await self._number(version))
        ids = {each.peer_id for each in answer.holders if each.kept}
        return [
            each for each in self._site.keepers.values() if each.peer.is_alive and each.peer.peer_id in ids
        ]

    async def _until_copies_are_back(self) -> None:
        async def obstacle() -> str:
            for version in self._promised:
                if await self._number(version) is None:
                    return f"the trackers do not list {version}"
                if len(counted := await self._counted(version)) < COPIES:
                    return f"the trackers count only {[each.name for each in counted]} for {version}"
                if lacking := [each.name for each in counted if not self._disks.holds(each, version)]:
                    return f"the trackers count {lacking} for {version}, which is not on that disk"
            return ""

        await self._until(obstacle)

    async def _fetch_all(self) -> None:
        """The reader deletes each version at once, so that it serves and reuses nothing."""
        reader = self._site.reader
        for version in self._promised:
            shared, folder = f"{GROUP}/{version.name}", reader.disk / "fetched"
            getting = asyncio.to_thread(reader.client.get, f"{shared}@{await self._number(version)}", folder)
            try:
                report = await asyncio.wait_for(getting, SECONDS_MAX)
            except TimeoutError:
                raise Violation(f"{version} cannot be fetched") from None
            if {
                each.name: _digest(each.read_bytes()) for each in Path(report.path).iterdir()
            } != version.digests:
                raise Violation(f"{version} has arrived with wrong bytes")
            await asyncio.to_thread(reader.client.unshare, shared, force=True)
            shutil.rmtree(folder)

    # --- what people do -------------------------------------------------------------------------

    async def _share_and_wait(self, name: str) -> None:
        """A new version changes some files, and has others in common with the one before."""
        sharer, contents = self._site.sharer, self._contents.setdefault(name, {})
        for size_bytes in self._chance.sample(FILE_BYTES, 2):
            contents[f"{size_bytes}.bin"] = self._chance.randbytes(size_bytes)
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
        self._promised.append(Promised(name, report.manifest_id, digests))
        self._check_last_copies()

    async def share(self, name: str = "") -> None:
        await self._share_and_wait(name := name or self._chance.choice(NAMES))
        await asyncio.to_thread(self._site.sharer.client.unshare, f"{GROUP}/{name}", force=True)

    async def share_two_versions(self) -> None:
        for _ in range(2):
            await self.share(NAMES[0])

    async def save_a_snapshot(self) -> None:
        """Then share a version of a file that it knows, and a file that it does not."""
        await self._site.save_snapshot()
        self._in_snapshot = list(self._promised)
        await self.share(NAMES[0])
        await self.share(f"after-{len(self._promised)}")

    # --- disasters ------------------------------------------------------------------------------

    async def _victim(self) -> tuple[int, Computer, Promised]:
        """Choose a keeper that counts for some version. Return its seat too."""
        while not (counted := await self._counted(version := self._chance.choice(self._promised))):
            await self._until_copies_are_back()
        keeper = self._chance.choice(counted)
        return next(seat for seat, each in self._site.keepers.items() if each is keeper), keeper, version

    async def destroy_the_sharer(self) -> None:
        await self._share_and_wait(self._chance.choice(NAMES))
        self._site.sharer.destroy()
        await self._fetch_all()
        self._site.sharer = await self._site.computer(SHARER).set_up()

    async def destroy_a_keeper_and_its_tracker(self) -> None:
        seat, _, _ = await self._victim()
        self._site.destroy(seat)
        await self._fetch_all()
        await self._until_copies_are_back()
        await self._site.replace(seat)

    async def rot_a_byte(self) -> None:
        """Size and time of the file stay. `verify` does the monthly reading at once."""
        _, keeper, version = await self._victim()
        digest = self._chance.choice(sorted(version.digests.values()))
        paths = [path for path, each in self._disks.files(keeper).items() if each == digest]
        try:
            _rot(paths[0], self._chance)
        except (IndexError, FileNotFoundError):  # the keeper has just released it
            await self.rot_a_byte()
            return
        with suppress(IntegrityError):
            await asyncio.to_thread(keeper.client.verify, f"{GROUP}/{version.name}")

    async def kill_a_keeper_at_work(self) -> None:
        """While a version arrives, or while it is put in place."""
        sharer = self._site.sharer.client
        await asyncio.to_thread(sharer.limits, up_bytes_per_second=1_000_000)
        async with asyncio.TaskGroup() as tasks:
            sharing = tasks.create_task(self.share())
            await self._kill_at_work(sharing)
        await asyncio.to_thread(sharer.limits, up_bytes_per_second=0)

    async def kill_a_keeper_that_repairs(self) -> None:
        """Another is off for more than a day. When that returns, the surplus copies are released and deleted."""
        _, absent, _ = await self._victim()
        absent.kill()
        async with asyncio.TaskGroup() as tasks:
            await self._kill_at_work(tasks.create_task(self._until_copies_are_back()))
        await absent.start()

        async def obstacle() -> str:
            # A file that the trackers have forgotten as a whole also stays where it was before `restore`.
            keepers, versions = self._site.keepers.values(), (v for v in self._promised if v.name in NAMES)
            surplus = [each for each in versions if all(self._disks.holds(k, each) for k in keepers)]
            return f"all keepers still have {surplus[0]}" if surplus else ""

        await self._until(obstacle)

    async def _kill_at_work(self, work: asyncio.Task[None]) -> None:
        keepers = [each for each in self._site.keepers.values() if each.peer.is_alive]
        self._chance.shuffle(keepers)
        is_late, delay_seconds = self._chance.random() < 0.5, self._chance.uniform(0, 0.05)
        while not (staging := next(((k, part) for k in keepers for part in k.kept.glob("*.part")), None)):
            if work.done():
                print("         no keeper was caught at work", flush=True)
                return
            await asyncio.sleep(0.003)
        keeper, part = staging
        while is_late and part.exists() and keeper.kept.stat().st_mtime_ns <= part.stat().st_mtime_ns:
            await asyncio.sleep(0.001)
        await asyncio.sleep(delay_seconds)
        keeper.kill()
        await keeper.start()

    async def restore_the_snapshot(self) -> None:
        site = self._site
        forgotten = {each.manifest_id: (each, await self._number(each)) for each in self._promised}
        for version in self._in_snapshot:
            del forgotten[version.manifest_id]
        await site.restore_snapshot()
        for keeper in site.keepers.values():  # the snapshot does not know those that came later
            await keeper.keep()
        reported: dict[tuple[str, int | None], list[Computer]] = {}

        async def obstacle() -> str:
            reported.clear()
            for keeper in site.keepers.values():
                (report,) = await keeper.peer.run("replica", "list")
                for file in report["forgotten"]:
                    for number in file["versions"]:
                        reported.setdefault((file["name"], number), []).append(keeper)
            for version, number in forgotten.values():
                if not any(
                    self._disks.holds(each, version) for each in reported.get((version.name, number), ())
                ):
                    return f"no keeper that has {version} reports it as forgotten"
            return ""

        await self._until(obstacle)
        for version, number in forgotten.values():
            if await self._number(version) is None:
                keeper = next(
                    each for each in reported[version.name, number] if self._disks.holds(each, version)
                )
                await asyncio.to_thread(keeper.client.restore, f"{GROUP}/{version.name}", orphaned=True)


Step = Callable[[Run], Awaitable[Any]]
DISASTERS: Final[tuple[Step, ...]] = (
    Run.destroy_the_sharer,
    Run.destroy_a_keeper_and_its_tracker,
    Run.rot_a_byte,
    Run.kill_a_keeper_at_work,
    Run.kill_a_keeper_that_repairs,
)
SHORT: Final[tuple[Step, ...]] = (
    Run.share_two_versions,
    Run.rot_a_byte,
    Run.kill_a_keeper_at_work,
    Run.save_a_snapshot,
    Run.destroy_a_keeper_and_its_tracker,
    Run.restore_the_snapshot,
)


def _rot(path: Path, chance: random.Random) -> None:
    seen = path.stat()
    path.chmod(0o644)
    with path.open("r+b") as file:
        file.seek(offset := chance.randrange(seen.st_size))
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 1]))
    path.chmod(seen.st_mode)
    os.utime(path, ns=(seen.st_atime_ns, seen.st_mtime_ns))


def long_steps(seed: int) -> list[Step]:
    """Each disaster comes twice before the snapshot, once between the snapshot and its restore, and once after that."""
    chance = random.Random(f"steps {seed}")

    def each(times: int) -> list[Step]:
        steps = [*DISASTERS, Run.share] * times
        return chance.sample(steps, len(steps))

    return [
        Run.share_two_versions,
        *each(2),
        Run.save_a_snapshot,
        *each(1),
        Run.restore_the_snapshot,
        *each(1),
    ]


async def run(folder: Path, seed: int, steps: Sequence[Step], planted: str = "") -> None:
    """Raises `Violation`, and what a command raises that must succeed."""
    site = Site(folder, ("-m", "chaos_tests.copies.faulty_keeper", planted) if planted else PROGRAM)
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
    parser.add_argument("--short", action="store_true", help="the form that the tests run")
    parser.add_argument(
        "--plant", choices=FAULTS, default="", help="a fault of the keepers; the run must fail"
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
