"""Downloads versions into a replica, within its quota.

The versions of a share have most of their files in common, so downloading all of them at once would fetch
those files many times. A share therefore has *lanes*, each with one download at a time and its own staging
directory. Every author has one lane for the current version and one for earlier versions, so that nobody can
delay the versions of others. While a newer version waits for its lane, an *express* job fetches its small
files.

A job leaves files to a synced folder or another job that is already fetching them, and reuses them
afterwards.
"""

from __future__ import annotations

import asyncio
import logging
import shutil
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Set
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

from msgspec import Struct

from cluster.api import types as t
from cluster.client.errors import TrackerError
from peer.download.activity import Activity
from peer.download.download import Download
from peer.download.downloads import Downloads
from peer.download.space import free_disk_bytes, unfinished_bytes
from peer.manifest import Manifest
from peer.paths import staging_name
from peer.replica import plain_files
from peer.replica.directory import ShareDirectory
from peer.replica.inventory import Inventory
from peer.replica.objects import StoredShare
from peer.sharing.offers import Offers
from peer.storage.rows import disk_bytes
from peer.storage.store import Store
from peer.storage.trash import Trash, total_used_bytes
from peer.tracker.agent import TrackerAgent
from state_machine import limits
from trimaran.chunks import blake3_digest
from trimaran.errors import TrimaranError
from trimaran.reports import State
from trimaran.system.entries import remove_tree
from trimaran.tasks import cancel_and_wait

log = logging.getLogger("trimaran.peer.replica")

# The most jobs for one author's versions, including stalled and queued ones. This bounds tasks and claims.
JOBS_PER_AUTHOR_MAX: Final = 32
NO_SEEDER_RETRY_FACTOR: Final = 60  # A version that no peer has whole is retried this many times less often.
# A download waits for another one that fetches the same files, for as long as they would take at this rate.
OVERLAP_BYTES_PER_SECOND: Final = 100_000
OVERLAP_CHECK_SECONDS: Final = 0.25  # How often a job compares its files with those of other downloads.
EXPRESS_FILE_BYTES: Final = 1 << 20  # An express job fetches only files below this size.


class Problem(NamedTuple):
    """Why the replica does not work, or does not store a share."""

    code: str
    message: str


OVER_QUOTA: Final = Problem("over-quota", "it would exceed the replica's quota")
TOO_MANY_VERSIONS: Final = Problem(
    "too-many-versions", "this device has reached its limit of versions; the group needs another replica"
)


class DownloadJob(Struct, kw_only=True, eq=False):
    version: t.FileView
    head: t.FileView  # The newest version of the share when the job was planned.
    first: int  # The first version number that the replica's claim covers.
    staging_path: Path  # This also identifies the lane.
    reserved_bytes: int  # The disk space that the job is expected to take.
    task: asyncio.Task[None] | None = None  # None until `ReplicaDownloads.start` is called.
    download: Download | None = None  # None until the queue admits it.
    fetching: dict[bytes, int] = {}  # The size of each file that it fetches, by hash.
    is_express: bool = False
    express_version_id: int = 0  # The last version that got an express job while this job had the lane.
    has_successor: bool = False  # A newer version waits for the lane.

    @property
    def is_stalled(self) -> bool:
        return self.download is not None and self.download.is_stalled


class FailedDownload(NamedTuple):
    name: str
    problem: Problem
    retry_at: float  # Monotonic time.


@dataclass(eq=False)
class ReplicaDownloads:
    """Plans and runs the downloads of one replica. Use only from the event loop."""

    _agent: TrackerAgent
    _store: Store
    _trash: Trash
    _offers: Offers
    _downloads: Downloads
    _inventory: Inventory

    def __post_init__(self) -> None:
        self.retry_seconds = self._agent.timings.rescan_seconds
        self.jobs: dict[Path, DownloadJob] = {}  # By staging path. A job is here from `plan` on.
        # By share id and manifest id, because any member can list a manifest id under another share.
        self.failures: dict[int, dict[str, FailedDownload]] = {}
        # The names of the shares that are waiting because of `JOBS_PER_AUTHOR_MAX`, by author.
        self.backlog: defaultdict[str, set[str]] = defaultdict(set)
        self.too_large: dict[str, Problem] = {}  # By name: the shares for which the replica is too full.
        self._resumable: set[Path] = set()  # The staging directories of versions that are still wanted.
        self._quota_lock = asyncio.Lock()

    def jobs_for_share(self, share_id: int) -> list[DownloadJob]:
        return [job for job in self.jobs.values() if job.version.share_id == share_id]

    # --- Planning ---

    async def plan(self, head: t.FileView, first: int, missing: list[t.FileView]) -> list[DownloadJob]:
        """Create jobs for the `missing` versions of a share, as far as lanes and space allow.

        `missing` must be ordered by priority. If it includes the head, that entry must be the same object as
        `head`, because lanes are chosen by identity. `first` is the first version number of the replica's
        claim.

        The returned jobs occupy their lanes already, so the caller must `start` or `cancel` each of them.
        """
        planned = []
        for version in missing:
            staging_path, blocker = self._lane(version, "head" if version is head else "history"), None
            if not self._is_due(version):
                continue
            running = self.jobs.get(staging_path)
            if version is head and running is not None and not running.is_stalled:
                running.has_successor = True
                if running.express_version_id == version.version_id:
                    continue
                staging_path, blocker = self._lane(version, "express"), running
            # A job keeps its lane, unless it is stalled and this version is newer.
            if (running := self.jobs.get(staging_path)) is not None:
                is_newer = version.version_id > running.version.version_id
                running.has_successor |= is_newer
                if not (running.is_stalled and is_newer):
                    continue
                await self.cancel([running])
            authors = Counter(job.version.shared_by for job in self.jobs.values())
            if authors[version.shared_by] >= JOBS_PER_AUTHOR_MAX:
                self.backlog[version.shared_by].add(version.name)
                continue
            # Most files of a known share may be here already. Its job finds out whether the rest fits.
            is_new = head.share_id not in self._inventory.shares and not self.jobs_for_share(head.share_id)
            needed_bytes = disk_bytes(version.size_bytes) if is_new else 0
            if (problem := await self._why_too_large(version, needed_bytes)) is not None:
                self.too_large[version.name] = problem
                continue
            job = DownloadJob(
                version=version,
                head=head,
                first=first,
                staging_path=staging_path,
                reserved_bytes=needed_bytes,
                is_express=blocker is not None,
            )
            if blocker is not None:
                blocker.express_version_id = version.version_id
            self.jobs[staging_path] = job
            planned.append(job)
        return planned

    def _lane(self, version: t.FileView, kind: str) -> Path:
        """Return the staging directory of one of the author's lanes, and protect it from cleanup."""
        digest = blake3_digest(f"{version.shared_by}/{kind}".encode())
        path = self._inventory.folder / staging_name(f"{version.share_id:016x}{digest.hex()}")
        self._resumable.add(path)
        return path

    def last_failure(self, version: t.FileView) -> FailedDownload | None:
        """Return the last failure of a version, unless a rename may have caused it."""
        failure = self.failures.get(version.share_id, {}).get(version.manifest_id)
        return failure if failure is not None and failure.name == version.name else None

    def _is_due(self, version: t.FileView) -> bool:
        """Whether a version may be available, is not being downloaded, and has not failed recently.

        If the recent failure was for lack of space, this also records the share in `too_large`.
        """
        if (failure := self.last_failure(version)) is not None and failure.retry_at > time.monotonic():
            if failure.problem.code in ("over-quota", "no-space"):
                self.too_large[version.name] = OVER_QUOTA
            return False
        # Several peers together may have a version that none of them has whole.
        has_peers = version.seeders + version.leechers > 0
        return has_peers and all(
            job.version.manifest_id != version.manifest_id for job in self.jobs_for_share(version.share_id)
        )

    async def _why_too_large(self, version: t.FileView, needed_bytes: int) -> Problem | None:
        """Return the limit that a new job would exceed, or None. Space is not checked for 0 bytes."""
        is_offered = self._offers.is_offered((self._inventory.group, version.manifest_id))
        swarm_count = self._agent.announcer.offered_count + len(self.jobs)
        if not is_offered and swarm_count >= limits.SWARM_ENTRIES_PER_PEER_MAX:
            return TOO_MANY_VERSIONS
        if not needed_bytes:
            return None
        # Stalled jobs do not count, so they cannot block others.
        reserved_bytes = sum(job.reserved_bytes for job in self.jobs.values() if not job.is_stalled)
        available_bytes = await asyncio.to_thread(self._available_bytes)
        return OVER_QUOTA if needed_bytes + reserved_bytes > available_bytes else None

    def retry_now(self, share_id: int, manifest_id: str) -> None:
        """End the backoff of a version, because it may have a new source."""
        if (failure := self.failures.get(share_id, {}).get(manifest_id)) is not None:
            self.failures[share_id][manifest_id] = failure._replace(retry_at=0.0)

    def begin_full_round(self, share_ids: Set[int]) -> None:
        """Forget the results of earlier planning. `share_ids` are the shares that the group lists."""
        self.failures = {
            share_id: failed for share_id, failed in self.failures.items() if share_id in share_ids
        }
        self.backlog.clear()
        self.too_large, self._resumable = {}, set()

    async def delete_unused_stagings(self) -> None:
        """Delete the staging directories that no version wants. Call this after planning all shares."""
        found = await asyncio.to_thread(self._staging_paths)
        for path in found - self._resumable - self.jobs.keys():
            await asyncio.to_thread(remove_tree, path)

    def _staging_paths(self) -> set[Path]:
        """Return the staging directories on disk, whether or not they have a job. Blocks."""
        return set(self._inventory.folder.glob(staging_name("?" * 24)))  # The pattern matches any lane.

    # --- Quota ---

    def used_bytes(self) -> int:
        """Return the disk space of all shares, the trash and the unfinished downloads. Blocks."""
        return self._stored_bytes() + unfinished_bytes(dict.fromkeys(self._staging_paths(), 0))

    def _stored_bytes(self) -> int:
        """Return the disk space of all shares and of the trash. Blocks."""
        return self._inventory.share_bytes() + total_used_bytes(self._trash.rows(self._inventory.folder))

    def _available_bytes(self) -> int:
        """Return the space that is free on the disk and within the quota, or evictable from the trash. Blocks."""
        trash, folder = self._trash, self._inventory.folder
        free_bytes = free_disk_bytes(shutil.disk_usage(folder), keeps_reserve=True)
        if quota_bytes := self._inventory.quota_bytes:
            free_bytes = min(free_bytes, quota_bytes - self._stored_bytes())
        return free_bytes + total_used_bytes(trash.evictable_rows(trash.rows(folder)))

    async def _reserve(self, job: DownloadJob, needed_bytes: int) -> None:
        """Reserve a part of the quota for a job, evicting trash if necessary. Raises NoSpaceError."""
        inventory = self._inventory
        async with self._quota_lock:
            job.reserved_bytes = 0
            if inventory.quota_bytes and needed_bytes:
                claims = dict.fromkeys(await asyncio.to_thread(self._staging_paths), 0)
                # A stalled job that has its manifest can resume at any time, without another check.
                claims |= {
                    path: other.reserved_bytes
                    for path, other in self.jobs.items()
                    if other.fetching or not other.is_stalled
                }
                claims.pop(job.staging_path, None)
                others_bytes = await asyncio.to_thread(unfinished_bytes, claims)
                await asyncio.to_thread(inventory.require_quota, others_bytes + needed_bytes)
            job.reserved_bytes = needed_bytes

    async def _reserve_metadata(self, job: DownloadJob, needed_bytes: int) -> None:
        """Check the disk and the quota for data other than files, which the download checks. Raises NoSpaceError."""
        await asyncio.to_thread(self._inventory.require_disk_space, needed_bytes)
        await self._reserve(job, max(job.reserved_bytes, needed_bytes))

    # --- Running ---

    def start(self, job: DownloadJob, response: t.AssignmentsResponse) -> None:
        job.task = asyncio.create_task(self._run(job, response))

    async def cancel(self, jobs: list[DownloadJob]) -> None:
        """Stop jobs. What they have fetched stays in their staging directories."""
        await cancel_and_wait(*(job.task for job in jobs))
        for job in jobs:
            self._remove(job)

    def _remove(self, job: DownloadJob) -> None:
        """Free a job's lane, and have one share from its author's backlog reconciled again."""
        if self.jobs.get(job.staging_path) is job:
            del self.jobs[job.staging_path]
            if waiting := self.backlog.get(job.version.shared_by):
                self._inventory.on_change(waiting.pop())

    async def _run(self, job: DownloadJob, response: t.AssignmentsResponse) -> None:
        """Run a job, record its outcome for the retry backoff, and have its share reconciled again."""
        version, problem = job.version, None
        try:
            await self._download(job, response)
        except (TrimaranError, TrackerError) as error:
            problem = Problem(error.code, error.message)
        except OSError as error:
            problem = Problem("disk-trouble", error.strerror or str(error))
        except Exception as error:  # This is a bug, and the version must not be retried in a tight loop.
            log.exception("replicating %s/%s failed", version.group, version.name)
            problem = Problem("unexpected", f"unexpected error: {error!r}")
        finally:
            # The version may be withdrawn later, so its staged files are reused only while its job runs.
            self._store.stagings.pop(job.staging_path.as_posix(), None)
        failures = self.failures.setdefault(version.share_id, {})
        if problem is None:
            failures.pop(version.manifest_id, None)
        else:
            delay_seconds = self.retry_seconds * (1 if version.seeders else NO_SEEDER_RETRY_FACTOR)
            failures[version.manifest_id] = FailedDownload(
                version.name, problem, time.monotonic() + delay_seconds
            )
        self._remove(job)
        share = self._inventory.shares.get(version.share_id)
        self._inventory.on_change(share.record.name if share else version.name)

    async def _download(self, job: DownloadJob, response: t.AssignmentsResponse) -> None:
        """Download the missing objects of a version. Only an express job may leave the version incomplete."""
        inventory, version = self._inventory, job.version
        async with (
            self._downloads.open(
                inventory.group,
                version,
                job.staging_path,
                account="replica",
                quota_bytes=inventory.quota_bytes,
                has_failed=self.last_failure(version) is not None,
            ) as job.download,
            job.download.manifest_in_turn() as manifest,
        ):
            directory = ShareDirectory(inventory.folder, version.share_id)
            await self._reserve_metadata(job, await asyncio.to_thread(directory.unsaved_bytes, manifest))
            share = await inventory.add_version(version, manifest, job.head, response)
            plain_bytes = await asyncio.to_thread(plain_files.overhead_bytes, manifest)
            growth_bytes = max(0, plain_bytes - share.record.plain.size_bytes)
            await self._reserve_metadata(job, growth_bytes)
            job.download.is_eager = True
            store = partial(inventory.on_disk, self._move_staged, job, share)
            started_at = time.monotonic()
            while missing := await asyncio.to_thread(inventory.objects.missing_files, share, manifest):
                sizes = await asyncio.to_thread(_sizes_by_hash, manifest, missing.values())
                if job.is_express:
                    sizes = {key: size for key, size in sizes.items() if size < EXPRESS_FILE_BYTES}
                    if not sizes:
                        break
                await self._choose_files(job, job.download, sizes, started_at)
                await self._reserve(job, sum(map(disk_bytes, job.fetching.values())) + growth_bytes)
                files = {missing[file_hash]: file_hash for file_hash in job.fetching}
                job.download.retained = sizes
                fetch = asyncio.create_task(job.download.fetch_files(files, store))
                if complete := await self._run_until_preempted(job, fetch, started_at):
                    await store(complete)
        job.reserved_bytes = 0
        await asyncio.to_thread(remove_tree, job.staging_path)
        if missing:
            await inventory.announce([share.id])
        else:
            await inventory.complete_version(share, version, manifest)
            log.getChild("routine").info(
                "stored %s/%s@%d in the replica", version.group, version.name, version.version
            )

    async def _choose_files(
        self, job: DownloadJob, download: Download, sizes: dict[bytes, int], started_at: float
    ) -> None:
        """Set `job.fetching` to the files in `sizes` that no other download is fetching. Wait until there are any."""
        job.fetching = {}
        while True:
            taken = self._synced_files(job, sizes, started_at)
            for other in self.jobs_for_share(job.version.share_id):
                if not other.is_stalled:
                    taken |= _worth_waiting_for(other.fetching.keys(), sizes, started_at)
            if len(taken) < len(sizes):
                break
            download.set_state(State.WAITING, "waiting for another download of these files", "queued")
            await asyncio.sleep(OVERLAP_CHECK_SECONDS)
        job.fetching = {key: size for key, size in sizes.items() if key not in taken}
        # A waiting job counts as stalled, which frees its slot and its lane. That must end with the wait.
        download.activity = Activity(self._agent.timings.stall_seconds)

    async def _run_until_preempted(
        self, job: DownloadJob, fetch: asyncio.Task[set[bytes]], started_at: float
    ) -> set[bytes] | None:
        """Return the result of a job's transfer, or cancel it when a synced folder wants the same files."""
        try:
            while True:
                await asyncio.wait([fetch], timeout=OVERLAP_CHECK_SECONDS)
                if fetch.done():
                    return fetch.result()
                if self._synced_files(job, job.fetching, started_at):
                    return None
        finally:
            await cancel_and_wait(fetch)

    def _synced_files(self, job: DownloadJob, sizes: dict[bytes, int], started_at: float) -> set[bytes]:
        """Return the hashes in `sizes` that a job should leave to the downloads of synced folders."""
        found: set[bytes] = set()
        for other in self._downloads.unfinished():
            if other.account != "sync" or other.group != self._inventory.group:
                continue
            # A download that has had no turn may be stalled because of this very job.
            if not other.wanted_hashes or (other.activity.is_stalled and not other.awaits_first_turn):
                continue
            if other.version.manifest_id == job.version.manifest_id:
                return set(sizes)  # Only one download at a time can fetch from a swarm.
            if other.version.share_id == job.version.share_id:
                found |= _worth_waiting_for(other.wanted_hashes, sizes, started_at)
        return found

    def _move_staged(self, job: DownloadJob, share: StoredShare, file_hashes: Iterable[bytes]) -> None:
        """Turn the completely staged files into objects. Blocks."""
        assert job.download is not None and job.download.staging is not None
        staging = job.download.staging
        staging.sync()
        staged = {file_hash: staging.path / file_hash.hex() for file_hash in file_hashes}
        self._inventory.objects.add(share, staged)


def _worth_waiting_for(
    file_hashes: Iterable[bytes], sizes: dict[bytes, int], started_at: float
) -> set[bytes]:
    """Return the hashes that are also in `sizes`, or none if those files should have arrived by now.

    The time limit keeps a member from delaying a version by listing its files in another one, and sending them slowly.
    """
    common = sizes.keys() & file_hashes
    patience_seconds = sum(sizes[file_hash] for file_hash in common) / OVERLAP_BYTES_PER_SECOND
    return common if time.monotonic() - started_at < patience_seconds else set()


def _sizes_by_hash(manifest: Manifest, numbers: Iterable[int]) -> dict[bytes, int]:
    """Return the sizes of the files with these numbers. Blocks."""
    # In this order, each page is decoded only once.
    return {entry.file_hash: entry.size_bytes for entry in manifest.files.pick(sorted(numbers))}
