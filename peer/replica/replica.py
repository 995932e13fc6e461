"""The replica of one group: a reconciliation loop between the trackers' assignments and the local inventory.

It works in rounds. An ordinary round looks only at the shares that events have named. A periodic full round
looks at all shares, because no event says that another replica has become stale.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from contextlib import suppress
from itertools import batched
from typing import Final

from msgspec import Struct

from cluster.api import types as t
from cluster.client.errors import TrackerError
from peer.download.downloads import Downloads
from peer.download.space import DiskSpace
from peer.replica.directory import Owner, migrate, read_owner
from peer.replica.downloads import DownloadJob, Problem, ReplicaDownloads
from peer.replica.inventory import Inventory, ReplicaConfig
from peer.replica.rules import EvictionStep, LocalShareState, StoreVersions, next_replica_action
from peer.replica.scrub import Scrubber
from peer.sharing.offers import Offers
from peer.storage.store import Store
from peer.storage.threads import FileThreads
from peer.storage.trash import Trash
from peer.tracker.agent import TrackerAgent
from peer.tracker.group_view import GroupView
from state_machine.limits import CLAIMS_PER_REQUEST_MAX
from trimaran.errors import UsageError
from trimaran.hints import command_line
from trimaran.reports import LocalReplica, OrphanedShare, SkippedShare
from trimaran.tasks import finish_in_thread, wait_for_event

log = logging.getLogger("trimaran.peer.replica")

DEBOUNCE_SECONDS: Final = 0.1  # Events within this time are handled in one round.
# The minimum pause before a periodic full round, as a multiple of the last full round's duration.
PERIODIC_PAUSE_FACTOR: Final = 20
# The same for a full round that an event requests, because any member can cause such events.
REQUESTED_PAUSE_FACTOR: Final = 4
RETRY_SECONDS: Final = 3.0  # The pause after a failed round.
# The failure codes that a new seeder may resolve.
_NO_SOURCE_CODES: Final = ("no-peers", "missing-pieces", "unfinished")

GROUP_REPLACED: Final = Problem(
    "group-replaced", "the group was deleted, and another group has its name. The files are kept"
)


class _Actions(Struct):
    """The requests and jobs that planning has collected for one batch of assignments."""

    claims: dict[str, int] = {}  # The first version number to claim, by name.
    releases: list[str] = []  # The names of the shares to release.
    jobs: list[DownloadJob] = []  # These are started unless their share's claim is rejected.


class Replica:
    """Keeps one group's replica in line with the trackers' assignments while `run` is running.

    The event methods schedule work for the next round. Use only from the event loop.
    """

    def __init__(
        self,
        agent: TrackerAgent,
        store: Store,
        trash: Trash,
        offers: Offers,
        space: DiskSpace,
        downloads: Downloads,
        file_threads: FileThreads,
        config: ReplicaConfig,
    ) -> None:
        self._agent = agent
        self._group_name = config.group.name
        self.config = config
        self.inventory = Inventory(agent, store, trash, offers, space, config, self.mark_dirty)
        self.downloads = ReplicaDownloads(agent, store, trash, offers, downloads, self.inventory)
        self.scrubber = Scrubber(agent.timings, file_threads, self.inventory)
        self.lock = asyncio.Lock()  # Held during a round.
        self._problem: Problem | None = Problem("starting", "waiting for the trackers")
        self._woken = asyncio.Event()
        self._dirty: set[str] = set()  # The names of the shares for the next round.
        # The versions that may lack a source, as share names by manifest id and share id. A new seeder for
        # one of these manifests ends its backoff and marks its shares dirty.
        self._awaited: dict[str, dict[int, str]] = {}
        # The manifests that have gained a peer since the last round began, and whether one of those is a seeder.
        self._new_sources: dict[str, bool] = {}
        self._has_unknown_sources = False  # An event reported changed swarms without naming them.
        self._orphaned_manifests: set[str] = set()  # The manifests of the orphaned shares.
        self._republished_manifests: set[str] = set()  # The subset that is listed again and replicated.
        self._checked_era = 0  # The era in which `Inventory.find_orphans` last ran.
        self._is_full = False  # Whether the replica is full, as last reported to the trackers.
        self._full_round_seconds = self._agent.timings.rescan_seconds
        # When the next full round is due, on the monotonic clock like the two times below. 0 means at once. A
        # running full round sets it to infinity, and a request during that round lowers it again.
        self._full_round_at = 0.0
        self._earliest_full_round_at = 0.0  # A requested full round waits until this time.
        self._renew_claims_at = 0.0

    # --- Events ---

    def mark_dirty(self, name: str) -> None:
        """Have the next round reconcile the share with this name."""
        self._dirty.add(name)
        self._woken.set()

    def request_full_round(self) -> None:
        """Schedule a full round for the earliest time that `REQUESTED_PAUSE_FACTOR` allows."""
        self._full_round_at = min(self._full_round_at, self._earliest_full_round_at)
        self._woken.set()

    def share_changed(self, view: GroupView, share_id: int) -> None:
        if (head := view.shares.get(share_id)) is None:
            self.request_full_round()  # Only a full round asks whether the share is deleted or orphaned.
            return
        share, history = self.inventory.shares.get(share_id), view.history(share_id)
        if share is not None and history is not None and self.inventory.is_reconciling:
            # This cannot wait for the round, because the original version may be withdrawn by then.
            self.inventory.record_reverts(share, history, view.era, view.revision)
        self.mark_dirty(head.name)

    def peer_joined(self, manifest_id: str, *, is_seeder: bool) -> None:
        """Handle a new peer for a manifest, so that versions that lacked a source are reconciled again.

        Only a seeder ends a backoff. Otherwise two replicas would keep restarting each other's failed downloads.
        """
        if is_seeder or manifest_id in self._awaited or self.lock.locked():
            self._new_sources[manifest_id] = is_seeder or self._new_sources.get(manifest_id, False)
            self._woken.set()

    def swarms_changed(self) -> None:
        """Handle an event that says that swarms have changed, but not which ones."""
        if len(self._awaited) > CLAIMS_PER_REQUEST_MAX:
            self.request_full_round()
        elif self._awaited or self.lock.locked():  # A running round may be about to add to `_awaited`.
            self._has_unknown_sources = True
            self._woken.set()

    # --- Rounds ---

    async def run(self) -> None:
        """Reconcile until cancelled."""
        try:
            while True:
                self._woken.clear()
                seconds = await self.run_round()
                await wait_for_event(self._woken, seconds)
                await asyncio.sleep(DEBOUNCE_SECONDS)
        finally:
            self.inventory.is_reconciling = False
            await self.downloads.cancel(list(self.downloads.jobs.values()))

    async def run_round(self, *, is_full: bool = False) -> float:
        """Run one round, and return the number of seconds until the next one is due.

        `is_full` forces a round over all shares. Errors are not raised, but recorded for `report`.
        """
        async with self.lock:
            if is_full:
                self._full_round_at = 0.0
            try:
                self._problem = self._access_problem() or await self.check_folder() or await self._reconcile()
            except TrackerError as error:
                self._problem = Problem(error.code, f"tracker error: {error.message}")
            except OSError as error:
                self._problem = Problem("disk-trouble", f"disk error: {error.strerror}")
            except Exception as error:  # This is a bug, which must not silently end the replication.
                log.exception("replicating %s failed", self._group_name)
                self._problem = Problem("unexpected", f"unexpected error: {error!r}")
            # A round that failed may have planned jobs without starting them. Free their lanes.
            await self.downloads.cancel([job for job in self.downloads.jobs.values() if job.task is None])
            self.inventory.is_reconciling = self._problem is None
            if not self.inventory.is_open and self._access_problem() is None:
                await self._report_stopped()
        if self._problem is not None:
            self._full_round_at = 0.0  # The round may have lost events.
            self.inventory.over_replicated_since.clear()
            return RETRY_SECONDS
        seconds = self._full_round_at - time.monotonic()
        return min(seconds, self._agent.timings.stall_seconds) if self.downloads.jobs else seconds

    async def _report_stopped(self) -> None:
        """Tell the trackers that the directory is unavailable, so that other replicas take over."""
        with suppress(TrackerError):  # The next round tries again.
            if (own := await self._own_listing()) is not None and own.counts:
                await self._agent.client.change_claims(self._group_name, own.peer_id, is_stopped=True)

    async def _own_listing(self) -> t.ReplicaView | None:
        """Return this replica as the trackers list it, or None if they do not."""
        replicas = (await self._agent.client.list_replicas(self._group_name)).replicas
        return next((replica for replica in replicas if replica.peer_id == self._agent.peer_id), None)

    def _access_problem(self) -> Problem | None:
        """Return why this device has lost access to the group, or None if it has not."""
        if self._agent.credentials.is_former_group(*self.config.group):
            return GROUP_REPLACED
        if self._agent.credentials.login_error is not None:
            return Problem(
                "login-ended",
                "the login has ended. The files are kept. If the trackers were restored from a backup without this "
                f"user or device, run `{command_line('logout')}`, then `{command_line('join')}` with a new invite. "
                f"Otherwise: {command_line('login', self._agent.user)}",
            )
        if lost_reason := self._agent.views.get(self.config.group).lost_reason:
            return Problem("access-lost", f"{lost_reason.partition(';')[0]}. The files are kept")
        return None

    async def check_folder(self) -> Problem | None:
        """Open the directory if it belongs to this replica, or else close it and return why. Raises OSError."""
        inventory, folder = self.inventory, self.inventory.folder
        owner, problem = None, None
        try:
            owner = await asyncio.to_thread(read_owner, folder)
        except UsageError as error:
            problem = Problem(error.code, error.message)
        if owner == Owner(str(self.config.group), self._agent.peer_id):
            if not inventory.is_open:
                await finish_in_thread(migrate, folder)
                await inventory.open()
                await inventory.announce(inventory.shares)
            return None
        await self.downloads.cancel(list(self.downloads.jobs.values()))
        await inventory.close()
        add_again = command_line("replica add", self._group_name, folder)
        if owner is None:
            return problem or Problem(
                "directory-missing",
                f"{folder} is gone, or its disk is not connected. If you moved it, give its new path: {add_again}",
            )
        return Problem("folder-in-use", f"another replica uses {folder}. To take it back: {add_again}")

    async def _reconcile(self) -> Problem | None:
        """Reconcile the dirty shares, or all shares if a full round is due.

        Returns None, or the problem if a full round finds that the trackers do not accept this replica.
        """
        names = self._take_dirty()
        if (started_at := time.monotonic()) >= self._full_round_at:
            self._full_round_at = math.inf  # An event during the round lowers this again.
            if problem := await self._registration_problem():
                return problem
            await self._reconcile_all()
            now = time.monotonic()
            self._earliest_full_round_at = now + REQUESTED_PAUSE_FACTOR * (now - started_at)
            due_at = now + max(self._full_round_seconds, PERIODIC_PAUSE_FACTOR * (now - started_at))
            self._full_round_at = max(self._earliest_full_round_at, min(self._full_round_at, due_at))
        elif names:
            await self._reconcile_shares(sorted(names))
        await self._send_status()
        return None

    def _take_dirty(self) -> set[str]:
        """Return and reset the names of the shares that need attention."""
        names, self._dirty = self._dirty, set()
        sources = dict.fromkeys(self._awaited, True) if self._has_unknown_sources else self._new_sources
        self._new_sources, self._has_unknown_sources = {}, False
        for manifest_id, has_seeder in sources.items():
            for share_id, name in self._awaited.pop(manifest_id, {}).items():
                if has_seeder:
                    self.downloads.retry_now(share_id, manifest_id)
                names.add(name)
        names.update(
            job.version.name for job in self.downloads.jobs.values() if job.is_stalled and job.has_successor
        )
        return names

    async def _registration_problem(self) -> Problem | None:
        """Return why the trackers do not count this device as a replica, or None if they do."""
        group = self._group_name
        await self._agent.ensure_token(group)
        if self._agent.credentials.is_former_group(*self.config.group):
            return GROUP_REPLACED
        own = await self._own_listing()
        if own is not None and own.accepted:
            self._is_full = own.full
            if own.stopped:  # The directory is back.
                await self._send_claims({}, [])
            return None
        removed = await self._agent.client.list_removed(group)
        # Search for orphans only once per era, because the search may send a request for every share.
        if removed.era != self._checked_era:
            heads = (await self._agent.client.list_files(group)).files
            await self.inventory.find_orphans({head.share_id: head for head in heads}, removed)
            self._checked_era = removed.era
        if own is None:
            add_again = command_line("replica add", group, self.inventory.folder)
            return Problem(
                "replica-removed",
                f"this device is no longer a replica of the group. The files are kept. To add it again: {add_again}",
            )
        approve = command_line("replica approve", group, f"{own.user}/{own.device}")
        return Problem("not-approved", f"waiting for an admin's approval: {approve}")

    async def _reconcile_all(self) -> None:
        """Run a full round: handle deleted and orphaned shares, then all listed shares, smallest first."""
        inventory, downloads = self.inventory, self.downloads
        # In this order, a share that is restored between the two requests is not missing from both lists.
        removed = await self._agent.client.list_removed(self._group_name)
        heads = (await self._agent.client.list_files(self._group_name)).files
        listed_ids = {head.share_id for head in heads}
        await downloads.cancel(
            [job for job in downloads.jobs.values() if job.version.share_id not in listed_ids]
        )
        unlisted = [share for share in inventory.shares.values() if share.id not in listed_ids]
        await inventory.reconcile_unlisted(unlisted, removed)
        await self._report_removed(removed)
        self._orphaned_manifests = {
            version.manifest_id
            for share in unlisted
            if share.record.is_orphaned
            for version in share.record.versions
        }
        self._republished_manifests, self._awaited = set(), {}
        downloads.begin_full_round(listed_ids)
        heads.sort(key=lambda head: head.size_bytes)
        response = await self._reconcile_shares([head.name for head in heads])
        await inventory.release_republished(self._republished_manifests, response)
        await downloads.delete_unused_stagings()

    async def _report_removed(self, removed: t.RemovedFilesResponse) -> None:
        """Correct the trackers' record of which deleted shares this replica stores.

        The record can be wrong if the disk was replaced, or was disconnected for a while.
        """
        peer_id, corrections = self._agent.peer_id, []
        for removal in removed.files:
            share = self.inventory.shares.get(removal.file_id)
            is_stored = share is not None and len(share.objects) > len(share.record.damaged)
            if is_stored != any(replica.peer_id == peer_id for replica in removal.replicas):
                corrections.append((removal.removal, is_stored))
        for batch in batched(corrections, CLAIMS_PER_REQUEST_MAX):
            await self._agent.client.change_claims(
                self._group_name, peer_id, removed=batch, is_full=self._is_full
            )

    async def _reconcile_shares(self, names: list[str]) -> t.AssignmentsResponse:
        """Fetch the assignments of the named shares in batches, act on them, and return the last response.

        One request is sent even if `names` is empty, because the response has the cluster's timeouts.
        """
        while True:
            batch = names[:CLAIMS_PER_REQUEST_MAX]
            response = await self._agent.client.list_assignments(self._group_name, self._agent.peer_id, batch)
            self._full_round_seconds = min(self._agent.timings.rescan_seconds, response.patience_seconds / 2)
            self.downloads.retry_seconds = self._full_round_seconds
            for name in batch[: response.answered]:
                self.downloads.too_large.pop(name, None)
            actions = _Actions()
            for assignment in response.assignments:
                await self._plan(assignment, response, actions)
            await self._execute(actions, response)
            # The tracker may have answered only a prefix of the batch.
            names = names[response.answered :]
            if not names:
                return response

    async def _plan(
        self, assignment: t.AssignmentView, response: t.AssignmentsResponse, actions: _Actions
    ) -> None:
        """Reconcile one share locally, and add what needs the trackers' consent to `actions`."""
        inventory, downloads = self.inventory, self.downloads
        name, head = assignment.name, assignment.versions[-1]
        # Swarms are addressed by name, so a download also ends when its share is renamed.
        listed = {(version.name, version.version_id) for version in assignment.versions}
        jobs = downloads.jobs_for_share(head.share_id)
        await downloads.cancel(
            [job for job in jobs if (job.version.name, job.version.version_id) not in listed]
        )
        share = inventory.shares.get(head.share_id)
        local = LocalShareState() if share is None else await inventory.reconcile(share, assignment, response)
        for version in assignment.versions:
            is_replicated = version.manifest_id in local.whole or version.version in assignment.covered
            if (
                is_replicated
                and version.manifest_id in self._orphaned_manifests - self._republished_manifests
            ):
                self._republished_manifests.add(version.manifest_id)
                # Only a full round releases republished orphans. Infinity means that one is running now.
                if self._full_round_at != math.inf:
                    self.request_full_round()
            failure = downloads.last_failure(version)
            if not version.seeders or (failure is not None and failure.problem.code in _NO_SOURCE_CODES):
                self._awaited.setdefault(version.manifest_id, {})[head.share_id] = name

        decision = next_replica_action(assignment, local)
        if decision is not EvictionStep.DELETE:
            inventory.over_replicated_since.pop(head.share_id, None)
        if isinstance(decision, StoreVersions):
            jobs = await downloads.plan(head, decision.first, decision.missing)
            actions.jobs += jobs
            # Renewing a claim keeps other replicas away. After a failure, they should get their chance.
            has_new_job = any(downloads.last_failure(job.version) is None for job in jobs)
            is_extended = bool(jobs) and decision.first != assignment.first
            is_unclaimed = assignment.first is None and bool(local.whole)
            if has_new_job or is_extended or is_unclaimed:
                actions.claims[name] = decision.first
        elif decision is EvictionStep.RELEASE:
            actions.releases.append(name)
        elif decision is EvictionStep.DELETE and share is not None:
            await downloads.cancel(downloads.jobs_for_share(share.id))
            await inventory.delete_when_due(share, response)

    async def _execute(self, actions: _Actions, response: t.AssignmentsResponse) -> None:
        """Send the claims and releases, and act on those that the trackers grant."""
        granted = t.ClaimsResponse(claimed=[], released=[])
        if actions.claims or actions.releases:
            granted = await self._send_claims(actions.claims, actions.releases)
        for job in actions.jobs:
            if job.version.name in granted.claimed or job.version.name not in actions.claims:
                self.downloads.start(job, response)
            else:
                await self.downloads.cancel([job])
        for assignment in response.assignments:
            share = self.inventory.shares.get(assignment.versions[-1].share_id)
            if assignment.name in granted.released and share is not None:
                await self.downloads.cancel(self.downloads.jobs_for_share(share.id))
                await self.inventory.release(share)
            if assignment.name in granted.claimed:
                self.mark_dirty(assignment.name)

    async def _send_claims(self, claims: dict[str, int], releases: list[str]) -> t.ClaimsResponse:
        """Send claims and releases. Each request also says whether this replica is full."""
        response = await self._agent.client.change_claims(
            self._group_name, self._agent.peer_id, tuple(claims.items()), tuple(releases), self._is_full
        )
        for name in response.deferred:
            self.mark_dirty(name)
        return response

    async def _send_status(self) -> None:
        """Report whether this replica is full, and renew the claims of its jobs while any makes progress."""
        if self._is_full != bool(self.downloads.too_large):
            self._is_full = not self._is_full
            await self._send_claims({}, [])
        jobs = [job for job in self.downloads.jobs.values() if not job.is_stalled]
        has_progress = any(job.download is not None and job.download.progress().done_bytes for job in jobs)
        if has_progress and time.monotonic() >= self._renew_claims_at:
            self._renew_claims_at = time.monotonic() + self._full_round_seconds
            claims = [(job.version.name, job.first) for job in jobs]
            for batch in batched(claims, CLAIMS_PER_REQUEST_MAX):
                await self._send_claims(dict(batch), [])

    # --- Status ---

    async def report(self) -> LocalReplica:
        inventory, downloads = self.inventory, self.downloads
        used_bytes = await asyncio.to_thread(downloads.used_bytes)
        records = sorted(
            (share.record for share in inventory.shares.values()), key=lambda record: record.name
        )
        current = [
            record
            for record in records
            if not (record.is_orphaned or record.removed_at or record.released_at)
            and any(version.was_whole for version in record.versions)
        ]
        skipped = {
            failure.name: failure.problem
            for failures in downloads.failures.values()
            for failure in failures.values()
            if failure.retry_at > time.monotonic()
        }
        skipped |= downloads.too_large
        pending = {job.version.name for job in downloads.jobs.values()}.union(*downloads.backlog.values())
        problem = self._problem
        if stalls := self._agent.watchdog.problems(self.config.folder):
            problem = Problem("stalled", stalls[0])
        return LocalReplica(
            group=self._group_name,
            folder=self.config.folder,
            quota_bytes=self.config.quota_bytes,
            used_bytes=used_bytes,
            files=len(current),
            pending=len(pending),
            is_full=bool(downloads.too_large),
            skipped=[
                SkippedShare(name=name, code=problem.code, reason=problem.message)
                for name, problem in sorted(skipped.items())
            ],
            export_only=[record.name for record in current if not record.plain.is_complete],
            orphaned=[
                OrphanedShare(
                    name=record.name, versions=[version.number for version in record.orphaned_versions()]
                )
                for record in records
                if record.orphaned_versions() and record.share_id not in inventory.republished
            ],
            reason_code=problem.code if problem else "",
            reason=problem.message if problem else "",
        )
