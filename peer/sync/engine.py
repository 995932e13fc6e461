"""Connects the components of the sync engine, and starts and stops them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path

from peer.download.downloads import Downloads
from peer.download.space import DiskSpace
from peer.home.records import GroupKey, WorkingCopy
from peer.sharing.fetcher import Fetcher
from peer.sharing.offers import Offers
from peer.storage.history import History
from peer.storage.store import Store
from peer.storage.threads import FileThreads
from peer.storage.trash import Trash
from peer.supervision.supervisor import Supervisor
from peer.supervision.watchdog import ALL_FOLDERS
from peer.swarm.swarm import Swarms
from peer.sync.binding import Binder
from peer.sync.commands.answers import Answers
from peer.sync.commands.deselection import Deselection
from peer.sync.commands.folders import Folders
from peer.sync.commands.gets import Gets
from peer.sync.commands.shares import Shares
from peer.sync.exec_hooks.hooks import Hooks
from peer.sync.large_deletions import LargeDeletions
from peer.sync.planning import situation as s
from peer.sync.privacy.guard import PrivacyGuard
from peer.sync.publish.capture import Capturer
from peer.sync.publish.changes import ChangePublisher
from peer.sync.publish.consent_guard import ConsentGuard
from peer.sync.publish.divergent import DivergentVersions
from peer.sync.publish.hashing import Hashing
from peer.sync.publish.loss_guard import LossGuard
from peer.sync.publish.replace_guard import ReplaceGuard
from peer.sync.publish.sender import VersionSender
from peer.sync.publish.share import SharePublisher
from peer.sync.publish.spare_snapshots import SpareSnapshots
from peer.sync.publish.spooled import SpooledFiles
from peer.sync.publish.tagged import TaggedVersions
from peer.sync.receive.check import Checker
from peer.sync.receive.fetch import FileFetcher
from peer.sync.receive.hook import HookRunner
from peer.sync.receive.manifest_search import ManifestSearch
from peer.sync.receive.merge import Merger
from peer.sync.receive.place import Placer
from peer.sync.receive.receiver import Receiver
from peer.sync.reconciler import Reconciler, StepFunctions
from peer.sync.rewind import Rewinder
from peer.sync.scan.scanner import Scanner
from peer.sync.scan.watcher import Watcher
from peer.sync.scan.watches import Watches
from peer.sync.state.copies import WorkingCopies
from peer.sync.status.folders import FolderReports
from peer.sync.status.reporter import Reporter
from peer.sync.status.rollout import Rollout
from peer.sync.status.transfers import TransferReports
from peer.sync.top_level.discovery import TopLevel
from peer.sync.top_level.renames import Renames
from peer.tracker.agent import TrackerAgent
from trimaran.tasks import KeyedLocks


class SyncEngine:
    """The composition root of this package. Its attributes are the components that RPC handlers use.

    `records` is shared with the store. Call `copies.load`, `watch`, `reconciler.start` and `resume` in that order.
    """

    def __init__(
        self,
        agent: TrackerAgent,
        store: Store,
        trash: Trash,
        history: History,
        space: DiskSpace,
        offers: Offers,
        swarms: Swarms,
        fetcher: Fetcher,
        downloads: Downloads,
        *,
        records: dict[int, WorkingCopy],
        is_in_replica: Callable[[Path], bool],
        file_threads: FileThreads,
        scan_threads: FileThreads,
        tasks: Supervisor,
    ) -> None:
        self._tasks, self._forgetting = tasks, KeyedLocks()
        self._history = history
        self.copies = copies = WorkingCopies(agent, store, offers, downloads, tasks, records, is_in_replica)
        self._watches = watches = Watches(agent.timings.debounce_seconds)
        self.scanner = scanner = Scanner(store, offers, copies, watches, scan_threads, tasks, agent.timings)
        hooks = Hooks(store.home)

        renames = Renames(store, trash, copies, scanner)
        self._top_level = top_level = TopLevel(agent, copies, scanner)
        self.deselection = Deselection(store, trash, scanner)

        self.capturer = capturer = Capturer(store, history, file_threads, agent.timings.rescan_seconds)
        self._spare = spare = SpareSnapshots(store, history, copies, capturer, file_threads)
        large_deletions = LargeDeletions(store, downloads, copies, tasks)
        receiver = Receiver(
            store,
            downloads,
            space,
            copies,
            scanner,
            Merger(store, trash, copies),
            FileFetcher(store, offers, copies),
            Checker(space, hooks),
            Placer(agent, store, trash, space, offers, copies, scanner, file_threads, spare.take_later),
            large_deletions,
        )

        self.tagged_versions = TaggedVersions(agent, store, offers, downloads, copies, capturer)
        hashing = Hashing(store, capturer, file_threads, PrivacyGuard(store, offers.withdrawals))
        sender = VersionSender(agent, store, offers, copies, scanner, large_deletions, capturer)
        self.consent_guard = consent_guard = ConsentGuard(agent, store, copies, scanner, hashing)
        publisher = ChangePublisher(
            store,
            downloads,
            copies,
            scanner,
            LossGuard(store, offers, copies, scanner),
            consent_guard,
            capturer,
            hashing,
            sender,
            agent.timings,
        )
        divergent = DivergentVersions(store, offers, downloads, copies, sender)
        guard = ReplaceGuard(agent, store, offers, fetcher, copies)
        spool = SpooledFiles(store, trash, copies, renames)
        share_publisher = SharePublisher(
            agent,
            store,
            offers,
            downloads,
            copies,
            scanner,
            capturer,
            hashing,
            sender,
            guard,
            spool,
            file_threads,
        )
        binder = Binder(agent, store, offers, downloads, copies, scanner, divergent)
        rewinder = Rewinder(agent, store, offers, downloads, copies, scanner, hashing)

        steps: StepFunctions = {
            s.Get: receiver.get,
            s.Update: receiver.update,
            s.Discard: receiver.discard,
            s.RunHook: HookRunner(copies, scanner, hooks).run_hook,
            s.Publish: publisher.publish,
            s.Review: consent_guard.review,
            s.MergeVersions: divergent.merge,
            s.Share: share_publisher.share,
            s.Resend: sender.resend,
            s.Confirm: sender.confirm,
            s.Record: binder.record,
            s.Adopt: rewinder.adopt,
            s.Advance: binder.advance,
            s.Rewind: rewinder.rewind,
            s.Recreate: binder.recreate,
            s.Rebind: binder.rebind,
            s.Move: renames.move,
            s.SetAside: renames.set_aside,
        }
        manifests = ManifestSearch(agent, downloads, fetcher.gone, copies, tasks)
        self.reconciler = Reconciler(agent, store.home, offers, copies, manifests, steps, tasks)

        self.folders = Folders(agent, store, trash, copies, scanner, hooks, top_level, consent_guard)
        self.answers = Answers(copies, rewinder, self.folders, self.deselection)
        self.gets = Gets(agent, downloads, copies, renames, binder, tasks)
        self.shares = Shares(agent, offers, copies, renames, share_publisher, self.folders, capturer)
        self._watcher = Watcher(copies, watches, scanner, top_level.scan, tasks, agent.timings)

        reporter = Reporter(agent.client, store.database, agent.peer_id, agent.records_owner, agent.timings)
        self.transfers = TransferReports(agent, offers, swarms, downloads, copies, self.reconciler)
        self.reports = FolderReports(
            agent, store, space, copies, watches, hooks, self.reconciler, reporter, scan_threads
        )
        self.rollout = Rollout(agent, copies, hooks, top_level, self.reports, reporter, tasks)
        self.reconciler.on_planned = self.rollout.mark_dirty
        agent.announcer.on_forgotten = reporter.repeat

    async def watch(self, wait_seconds: float) -> None:
        """Load the synced folders, start watching them, and wait up to `wait_seconds` for the first scan."""
        await self.folders.load()
        watcher = self._tasks.supervise("the file watcher", self._watcher.run, scope=ALL_FOLDERS)
        watcher.add_done_callback(lambda _: self._watches.close())
        self._tasks.supervise("the list of watched folders", self._watcher.follow_folders)
        periodic_scan = partial(self.scanner.run, self._top_level.scan)
        self._tasks.supervise("the periodic scan", periodic_scan, scope=ALL_FOLDERS)
        await self.scanner.wait_for_first_scan(None, wait_seconds)
        self._tasks.supervise("the check of linked folders", self.folders.follow_links)

    def resume(self) -> None:
        """Start the downloads, hooks, captures and reports that no command is waiting for."""
        self.reconciler.resume()
        self._tasks.supervise("the copying into the history store", self.capturer.run)
        self._tasks.supervise("the copying of received files", self._spare.run)
        self._tasks.supervise("the check of tagged versions", self.tagged_versions.run)
        self.rollout.start()

    async def forget(self, group: str, is_lost: Callable[[int | None], bool]) -> int:
        """Delete the records of the groups with this name whose id satisfies `is_lost`, and return how many.

        This covers shares, downloads and synced folders. Complete files and replicas stay on disk. Raises `OSError`
        or `TrimaranError` if the disk is full.
        """

        def is_affected(key: GroupKey) -> bool:
            return key.name == group and is_lost(key.id)

        # The command that deletes a group and the resulting event both call this.
        async with self._forgetting(group):
            folders = [folder for folder in self.copies.all_folders() if is_affected(folder.group)]
            copies = [live for live in self.copies if is_affected(live.copy.group)]
            count = len(folders) + sum(live.is_saved for live in copies)
            count += await self.tagged_versions.forget(is_affected)
            for folder in folders:
                await self.folders.remove(folder)
            for live in copies:
                await self.gets.stop_download(live, discards=True)
                async with self.copies.suspended(live):
                    await self.copies.forget(live)
            await asyncio.to_thread(self._history.forget, is_affected)
        return count
