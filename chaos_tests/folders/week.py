"""Plays a team's week of two-way sync with four real daemons.

    python -m chaos_tests.folders.week [--seeds 3 | --seed N] [--days DAY,...]

Every day, the users save, rename and delete files in a shared folder, and a daemon and the Raft leader are killed. Most
days add one more difficulty; see `DAYS`. Nobody runs a repair command. The checks are:

- While a video is stuck, the devices that are awake converge on all other files.
- In the evening all directories converge, and every device reports that it is up to date.
- A device that reports "up to date" has exactly the files of the versions that it names.
- Every saved content is in the folder, unless a user overwrote or deleted it while it was in their directory.
- No guard asks a question.
- A day on which each user touches only their own paths creates no conflict copy.

A seed determines the order of the days, the edits and the faults, but not the timing. The small disk needs root.
"""

from __future__ import annotations

import argparse
import asyncio
import random
import re
import shutil
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

from chaos_tests import shutdown
from chaos_tests.folders.team_device import GROUP, Device
from chaos_tests.small_disks import SmallDisks
from peer.paths import conflict_original_path
from testkit.files import paths_below
from testkit.trackers.processes import Trackers
from trimaran.errors import TrimaranError

USERS: Final = ("ana", "ben", "cho", "dee")  # The last one has the small disk.
PATHS: Final = ("a.txt", "b.txt", "d", "d/a.txt", "d/e/b.txt", "big.bin")
EDITS_PER_DAY: Final = 14
CONVERGE_SECONDS: Final = 120.0
NOTICE_SECONDS: Final = 3.0  # A daemon may take this long to notice an edit.
VIDEO_BYTES: Final = 16 << 20
# At this rate a video takes longer than `CONVERGE_SECONDS`, so the other files have to overtake it.
SLOW_BYTES_PER_SECOND: Final = 100_000
DISK_BYTES: Final = 4 << 30


class Violation(AssertionError):
    """A run broke one of the guarantees."""


class Week:
    """One seeded run."""

    def __init__(self, folder: Path, seed: int) -> None:
        self._folder, self._rng = folder, random.Random(seed)
        self._trackers = Trackers(folder / "trackers")
        self._devices = [Device(user, folder, self._trackers) for user in USERS]
        self._big = self._rng.randbytes(1 << 20)
        self._written: set[bytes] = set()
        self._must_survive: set[bytes] = set()
        self._edited_at = 0.0
        self._disks = SmallDisks(DISK_BYTES)
        self._day = 0

    async def run(self, days: Sequence[str]) -> None:
        """Play the named `DAYS`. Raises `Violation`."""
        started_at = time.monotonic()
        try:
            if "small-disk" in days:
                self._disks.mount(self._devices[-1].disk)
            await self._set_up()
            for day in days:
                print(f"{time.monotonic() - started_at:5.0f} s  {day}", flush=True)
                await self._play(day)
        finally:
            for device in self._devices:
                device.peer.kill()
            await self._trackers.close()
            self._disks.unmount()
        for log in paths_below(self._folder, "*.log"):
            if not log.name.startswith("journal-") and _has_traceback(log):
                raise Violation(f"{log} has a traceback")

    async def _set_up(self) -> None:
        await self._trackers.start()
        await asyncio.gather(*(device.peer.run("register", device.user) for device in self._devices))
        await self._recover()
        owner = self._devices[0]
        owner.directory.mkdir(parents=True)
        for path in ("project/readme.bin", "inbox/scans/a.txt", "inbox/b.txt", "drafts/a.txt", "notes.txt"):
            self._save(owner, path)

        def start_syncing() -> None:
            with owner.client() as admin:
                admin.groups.create(GROUP)
                for device in self._devices:
                    with device.client() as client:
                        if device is not owner:
                            client.groups.join(GROUP)
                            admin.members.accept(GROUP, device.user, "member")
                        client.sync.add(f"{GROUP}/work", device.directory)

        await asyncio.to_thread(start_syncing)
        await self._until_solved(self._convergence_problem)

    async def _play(self, day: str) -> None:
        self._day += 1
        conflicts_before = self._conflict_copies()
        await DAYS[day](self)
        await self._until_solved(self._convergence_problem)
        final = set(self._devices[0].files().values())
        if lost := self._must_survive - final:
            raise Violation(f"saved edits are lost: {sorted(content[:30] for content in lost)}")
        if final - self._written:
            raise Violation("a file has content that no user wrote")
        if not self._is_concurrent and (conflicts := self._conflict_copies() - conflicts_before):
            raise Violation(f"conflict copies without concurrent edits: {sorted(conflicts)}")

    @property
    def _is_concurrent(self) -> bool:
        """Whether the users edit the same paths today."""
        return self._day % 2 == 0

    # --- the days -------------------------------------------------------------------------------

    async def work(self, sleeper: Device | None = None) -> None:
        """Edit files, and kill and restart a daemon and the leader. The sleeper's edits are offline work."""
        awake = [device for device in self._devices if device is not sleeper]
        leader_kill_at, daemon_kill_at = (self._rng.randrange(EDITS_PER_DAY) for _ in range(2))
        for number in range(EDITS_PER_DAY):
            self._edit(self._rng.choice(self._devices))
            await asyncio.sleep(
                self._rng.choice((0, 0.05, 0.25, 0.4))
            )  # This varies what the next step interrupts.
            if number == leader_kill_at:
                self._trackers.kill(await self._trackers.leader())
            if number == daemon_kill_at:
                self._rng.choice(awake).peer.kill()
        await self._recover()

    async def slow_upload(self, sleeps: str = "") -> None:
        """Work while a video crosses a slow link. Its "sender" or one "receiver" may sleep meanwhile."""
        sender, receiver = self._rng.sample(self._devices, 2)
        sleeper = {"sender": sender, "receiver": receiver}.get(sleeps)
        await sender.peer.run("config", "limit_upload", str(SLOW_BYTES_PER_SECOND))
        video = self._save_video(sender)
        await self._until_solved(lambda: "" if receiver.status().missing else "the video is not in transit")
        process = sleeper.peer.process if sleeper else None
        if process:
            process.pause()
        await self._work_without(video, receiver, sleeper)
        if process:
            process.resume()
            self._edited_at = time.monotonic()  # Only now can the daemon notice its user's edits.
        await sender.peer.run("config", "limit_upload", "0")

    async def small_disk(self) -> None:
        """Work while a video does not fit on one device, and then make room for it."""
        if self._disks.missing:
            print(f"skipped: {self._disks.missing}")
            return
        *others, cramped = self._devices
        self._disks.resize(shutil.disk_usage(cramped.disk).used + VIDEO_BYTES * 3 // 4)
        await self._work_without(self._save_video(self._rng.choice(others)), cramped)
        self._disks.resize(DISK_BYTES)

    async def reorganize(self) -> None:
        """Move directories and files, while another user saves a new file in each old location."""
        moves = [
            ("inbox/scans", "inbox/receipts"),
            ("inbox", "archive"),
            ("drafts", "project/drafts"),
            ("notes.txt", "project/notes.txt"),
        ]
        mover, writer = self._rng.sample(self._devices, 2)
        for path, new_path in moves:
            if (writer.directory / path).is_dir():
                self._save(writer, f"{path}/late.txt")
            mover.rename(path, new_path)
            await asyncio.sleep(self._rng.choice((0, 0.25, 1)))
        await self.work()
        await self._until_solved(self._convergence_problem)
        moved = {"archive/receipts/a.txt", "archive/b.txt", "project/drafts/a.txt", "project/notes.txt"}
        files = writer.files()
        if not moved <= files.keys() or {"inbox/b.txt", "archive/scans/a.txt", "notes.txt"} & files.keys():
            raise Violation(f"a move was undone: {sorted(files)}")

    async def _work_without(self, video: str, lacking: Device, sleeper: Device | None = None) -> None:
        """Work, and wait until the devices that are awake agree on everything but the video."""
        await self.work(sleeper)
        awake = [device for device in self._devices if device is not sleeper]
        await self._until_solved(lambda: _difference(awake, ignored=video), awake)
        if (lacking.directory / video).exists():
            raise Violation("the other files arrived only after the video")

    # --- edits ----------------------------------------------------------------------------------

    def _save(self, device: Device, path: str, body: bytes = b"") -> None:
        """Save content with a unique size. The .bin files share most of their chunks. Raises OSError."""
        number = len(self._written)
        header = f"{number} {path} ".encode().ljust(50 + number)
        content = header + (self._big if path.endswith(".bin") else body)
        self._written.add(content)
        self._must_survive -= device.save(path, content)
        self._must_survive.add(content)

    def _save_video(self, device: Device) -> str:
        """Save a new video, and return its path."""
        path = f"project/day-{self._day}.mov"
        self._save(device, path, self._rng.randbytes(VIDEO_BYTES))
        return path

    def _edit(self, device: Device) -> None:
        prefix = "project/" if self._is_concurrent else f"project/{device.user}-"
        path, other_path = (prefix + path for path in self._rng.sample(PATHS, 2))
        action = self._rng.choice(("save", "save", "save", "rename", "delete"))
        with suppress(OSError):  # The path may be missing, or a file may be in the place of its directory.
            if action == "save":
                self._save(device, path)
            elif action == "rename":
                device.rename(path, other_path)
            else:
                self._must_survive -= device.delete(path)
        self._edited_at = time.monotonic()

    async def _recover(self) -> None:
        """Start all processes that are not running."""
        stopped = [device.peer for device in self._devices if not device.peer.is_alive]
        await asyncio.gather(self._trackers.start(), *(peer.start() for peer in stopped))

    # --- checks ---------------------------------------------------------------------------------

    def _conflict_copies(self) -> set[str]:
        return {path for path in self._devices[0].files() if conflict_original_path(path) is not None}

    async def _until_solved(self, find_problem: Callable[[], str], awake: Sequence[Device] = ()) -> None:
        """Poll a blocking function until it returns "". `awake` defaults to all devices."""
        deadline = time.monotonic() + CONVERGE_SECONDS
        while True:
            try:
                problem = await asyncio.to_thread(find_problem)
            except TrimaranError as error:
                # The trackers may be electing a leader, or a version was just pruned.
                problem = error.message
            if not problem:
                return
            if time.monotonic() > deadline:
                reports = "\n".join(str(device.status()) for device in awake or self._devices)
                raise Violation(f"after {CONVERGE_SECONDS:.0f} s, {problem}. The devices report:\n{reports}")
            await asyncio.sleep(0.5)

    def _convergence_problem(self) -> str:
        """Return why not all devices have the current version, or "". Raises `Violation` for an untrue status."""
        if time.monotonic() < self._edited_at + NOTICE_SECONDS:
            return "the last edit is too recent"
        for device in self._devices:
            if questions := device.status().questions:
                raise Violation(f"{device.user} is asked about ordinary work: {questions[0].message}")
            if problem := device.status_problem():
                raise Violation(f"up to date is untrue: {problem}")
        with self._devices[0].client() as client:
            heads = {share.name: share.version for share in client.ls(GROUP)}
        versions = [device.synced_versions() for device in self._devices]
        if any(synced != heads for synced in versions):
            return f"the group has {heads}, and the devices have {versions}"
        return _difference(self._devices)


def _has_traceback(log: Path) -> bool:
    # If a write fails inside `resume_writing`, asyncio closes the transport twice, and logs a harmless error.
    closed_twice = "'NoneType' object has no attribute 'connection_lost'"
    records = re.split(r"\n(?=\d{4}-)", log.read_text(errors="replace"))
    return any("Traceback" in record and closed_twice not in record for record in records)


def _difference(devices: Sequence[Device], ignored: str = "") -> str:
    """Describe the paths in which the devices' directories differ, or return ""."""
    first, *others = (device.files() for device in devices)
    paths = {path for other in others for path in first | other if first.get(path) != other.get(path)}
    paths.discard(ignored)
    return f"the directories differ in {sorted(paths)}" if paths else ""


DAYS: Final[dict[str, Callable[[Week], Awaitable[None]]]] = {
    "ordinary": Week.work,
    "slow-link": Week.slow_upload,
    "sender-sleeps": partial(Week.slow_upload, sleeps="sender"),
    "receiver-sleeps": partial(Week.slow_upload, sleeps="receiver"),
    "small-disk": Week.small_disk,
    "reorganize": Week.reorganize,  # At most once in a run.
}


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--seed", type=int)
    parser.add_argument("--days", default="", help=f"comma-separated, from {','.join(DAYS)}")
    options = parser.parse_args()
    for seed in range(options.seeds) if options.seed is None else [options.seed]:
        folder = Path(tempfile.mkdtemp(prefix="week-")).resolve()
        print(f"seed {seed}; a run that fails leaves its directories and logs in {folder}", flush=True)
        days = [*DAYS, "ordinary"]
        random.Random(seed).shuffle(days)
        shutdown.run(Week(folder, seed).run(options.days.split(",") if options.days else days))
        shutil.rmtree(folder)
    return 0


if __name__ == "__main__":
    sys.exit(main())
