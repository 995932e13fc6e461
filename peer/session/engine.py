"""The engine: creates, starts and stops the components of a running peer, and routes their events.

All components run in one event loop. Blocking work goes to three thread pools: `piece_threads` reads, hashes and writes
single pieces, and `file_threads` runs long jobs such as hashing a share, so that they do not delay pieces.
`scan_threads` scans working copies, so that downloads do not delay the detection of local edits.
"""

from __future__ import annotations

import asyncio
import os
import socket
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import partial

from cluster.api import types as t
from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from peer.cache.serving import ServedVersions
from peer.download.downloads import Downloads
from peer.download.driver import DownloadDriver
from peer.download.drivers import Drivers
from peer.download.manifest_fetches import ManifestFetches
from peer.download.manifest_quota import ManifestQuota
from peer.download.peer_discovery import PeerDiscovery
from peer.download.queue import DownloadQueue
from peer.download.readings import Readings
from peer.download.space import DiskSpace
from peer.errors import as_sentence, cannot_listen_error, not_signed_in_error
from peer.home.ballast import keep_ballast
from peer.home.home import Home
from peer.home.identity import Identity
from peer.home.records import ShareKey, WorkingCopy
from peer.home.state_db import StateDatabase
from peer.public_links.links import PublicLinks
from peer.public_links.server import PublicLinkServer
from peer.replica.replica import Replica
from peer.replica.replicas import Replicas
from peer.router.port_mapping import PortMapping
from peer.session.events import SessionEvents
from peer.settings import PeerSettings
from peer.sharing.cleanup import Cleaner
from peer.sharing.copy_check import CopyCheck
from peer.sharing.fetcher import Fetcher, MetadataClient
from peer.sharing.gone import GoneContent
from peer.sharing.local_content import LocalContent
from peer.sharing.offers import Offers
from peer.sharing.pending_edits import PendingEdits
from peer.sharing.server import PieceServer
from peer.storage.history import History
from peer.storage.index import Index
from peer.storage.rows import TrashRow
from peer.storage.store import Store
from peer.storage.threads import FileThreads
from peer.storage.trash import Trash
from peer.strategy import events as ev
from peer.supervision.jobs import JobPool
from peer.supervision.supervisor import Supervisor
from peer.supervision.watchdog import Watchdog
from peer.swarm.authorization import Authorizer
from peer.swarm.client import PeerClient
from peer.swarm.cluster_clock import ClusterClock
from peer.swarm.connections import SwarmConnections
from peer.swarm.dialer import Dialer
from peer.swarm.rendezvous import Circuit
from peer.swarm.response_budget import ResponseBudget
from peer.swarm.swarm import Swarm, Swarms
from peer.sync.engine import SyncEngine
from peer.sync.publish.capture import versions_to_keep
from peer.sync.receive.unsettled import UnsettledContent
from peer.tracker.agent import TrackerAgent
from peer.tracker.local_addresses import LocalAddresses
from peer.tracker.reachability import describe_reachability
from trimaran.errors import UnavailableError
from trimaran.hints import command_line
from trimaran.home import chosen_address
from trimaran.network.addresses import join_host_port
from trimaran.network.ports import free_port
from trimaran.reports import ConnectedPeer, Limits, NetworkPath
from trimaran.tasks import KeyedLocks, cancel_and_wait


@dataclass(eq=False)
class Engine:
    """The running peer of the logged-in user. Raises `TrimaranError` if no user is logged in.

    Call `start` once and `stop` at the end. `LocalSession` creates a new engine for each login or change of settings.
    """

    settings: PeerSettings
    home: Home
    database: StateDatabase
    identity: Identity
    client: TrackerClient
    _events: SessionEvents
    _watchdog: Watchdog

    def __post_init__(self) -> None:
        settings, database, identity = self.settings, self.database, self.identity
        if identity.sign_in is None:
            raise not_signed_in_error()
        self.timings = settings.timings
        self._watchdog.interval_seconds = self.timings.watchdog_seconds
        self.tasks = tasks = Supervisor(self._watchdog)  # They are cancelled when the engine stops.
        self.signed_in_as = identity.sign_in.user
        self.peer_id = identity.peer_id
        self.swarms = Swarms()
        clock = ClusterClock()
        self.authorizer = Authorizer(wall_ms=clock.now_ms)
        threads = (os.cpu_count() or 1) + 2  # Some threads are always waiting for the disk.
        self.piece_threads = JobPool(threads, thread_name_prefix="pieces")
        self.file_threads = FileThreads(threads)
        self.scan_threads = FileThreads(threads)
        self.dialer = Dialer(
            identity.client_context,
            lambda: self.agent.relay.relay_urls(),
            lambda: self.agent.announcer.addresses,
        )
        self.peer_client = PeerClient(self.dialer)
        self.connections = SwarmConnections(
            peer_id=self.peer_id,
            swarms=self.swarms,
            authorizer=self.authorizer,
            # These are lambdas because the agent is created below.
            token=lambda group: self.agent.credentials.token(group),
            addresses=lambda: self.agent.announcer.addresses,
            dialer=self.dialer,
            publisher=self._publisher,
            tasks=tasks,
        )
        self.lock = KeyedLocks()
        self.agent: TrackerAgent = TrackerAgent(
            client=self.client,
            identity=identity,
            database=database,
            authorizer=self.authorizer,
            clock=clock,
            events=self,
            user=self.signed_in_as,
            timings=self.timings,
            watchdog=self._watchdog,
        )
        records: dict[int, WorkingCopy] = {}
        soon = asyncio.get_running_loop().call_soon_threadsafe
        self.store = Store(
            self.home,
            Index(database),
            records,
            lambda copy_id, path: soon(self.sync.scanner.mark_suspect, copy_id, path),
        )
        self.trash = Trash(self.store, lambda rows: soon(self._trash_deleted, rows))
        agent, store, trash = self.agent, self.store, self.trash
        kept = partial(versions_to_keep, store, agent.user)
        self.history = History(store, trash, settings.history_bytes, kept)
        self.space = DiskSpace(store, trash, self.history)
        # Components hear of changes in a group view in the order of their creation. Offers must come first, so that
        # withdrawn content is no longer served or reused when the others react.
        self.offers = offers = Offers(
            agent, store, self.swarms, self.connections, self.authorizer, tasks, lambda: self.server.recheck()
        )
        self.pending_edits = PendingEdits(agent, store, offers, tasks)
        self.cached_versions = ServedVersions(agent, store, offers, settings.ca, settings.cache_root)
        self.cleaner = Cleaner(agent, store, trash, self.history, self.file_threads, self._content_in_use)
        response_budget = ResponseBudget()
        local_content = LocalContent(store, self.swarms, self.timings.piece_read_seconds)
        self.gone = GoneContent(agent, store, self.peer_client, local_content)
        metadata_client = MetadataClient(agent, self.peer_client, response_budget)
        self.fetcher = Fetcher(agent.views, store, offers, self.cleaner, metadata_client, self.gone)
        self.peer_discovery = PeerDiscovery(agent, tasks.start)
        self.drivers = Drivers(
            agent,
            settings,
            self.connections,
            self.peer_client,
            response_budget,
            self.piece_threads,
            self.peer_discovery,
        )
        self.readings = Readings(agent, store, offers, self.fetcher, self.drivers, tasks)
        self.downloads = Downloads(
            agent,
            store,
            offers,
            self.fetcher,
            ManifestQuota(agent.views, store, offers, self.cleaner),
            self.drivers,
            self.space,
            self.file_threads,
            DownloadQueue(settings.downloads_max, self.timings),
        )
        self.manifest_fetches = ManifestFetches(agent.credentials, self.downloads, tasks)
        self.server: PieceServer = PieceServer(
            peer_id=self.peer_id,
            swarms=self.swarms,
            authorizer=self.authorizer,
            executor=self.piece_threads,
            threads_per_user=threads // 2,
            store=self.store,
            local_content=local_content,
            compress=settings.compress,
            manifest_file=self.home.manifest_file,
            on_lack=self.offers.recheck_pieces,
            connect=self.connections.accept,
            limits_by_network=settings.is_send_link,
            piece_read_seconds=self.timings.piece_read_seconds,
        )
        self.server.uploads.before_upload = agent.watch_check.wait_until_checked
        agent.watch_check.is_uploading = lambda: len(self.server.uploads) > 0
        self.server.http.intercept = self.dialer.rendezvous.take_reversal
        self.copy_check = CopyCheck(agent, self.peer_client, self.server.verifier)
        self.public_links = PublicLinks(
            agent, self.store, offers, self.file_threads, settings.public_links, settings.map_port
        )
        self.public_link_server = PublicLinkServer(
            self.public_links,
            self.swarms,
            self.server.uploads,
            self.piece_threads,
            tasks,
            settings.advertise,
        )
        self.sync: SyncEngine = SyncEngine(
            agent,
            store,
            trash,
            self.history,
            self.space,
            offers,
            self.swarms,
            self.fetcher,
            self.downloads,
            records=records,
            is_in_replica=lambda path: self.replicas.contains(path),
            file_threads=self.file_threads,
            scan_threads=self.scan_threads,
            tasks=tasks,
        )
        unsettled = UnsettledContent(store, offers, self.sync.copies)
        local_content.is_publishing += (unsettled.is_publishing, self.pending_edits.is_publishing)
        local_content.unsettled_files = unsettled.files
        self.tagged_versions = self.sync.tagged_versions
        new_replica = partial(
            Replica, agent, store, trash, offers, self.space, self.downloads, self.file_threads
        )
        self.replicas: Replicas = Replicas(agent, store, offers, tasks, new_replica)
        agent.announcer.on_announced = self._events.announced
        self._is_resumed = False
        self.listen_address = ""
        self.port_mapping: PortMapping | None = None

    # --- start and stop -------------------------------------------------------------------------

    async def start(self, *, resume: bool) -> None:
        """Start listening and seed the home's shares. With `resume`, also call `resume`. Raises `TrimaranError`."""
        self.set_limits(self.settings.limits)
        if self.identity.has_certificate:
            # Renew it in the background, because the CA may have been rotated in the meantime.
            self.tasks.start(self.agent.credentials.try_to_certify())
        else:
            await self._certify()
        host, port = await self._listen()
        await self._find_addresses(host, port)
        await self.connections.start()
        await asyncio.to_thread(self.store.cache.delete_folder)
        await self.sync.copies.load()
        await self.replicas.load()
        await self.offers.load()
        await self.pending_edits.start()
        await self.sync.watch(self.timings.first_scan_wait_seconds)
        if self.sync.copies.all_folders():
            await asyncio.to_thread(keep_ballast, self.home.folder)
        self.tasks.supervise("the cleanup of unused data", self.cleaner.run)
        self.tasks.supervise("the upkeep of the history store", self.cleaner.keep_absorbing)
        self.tasks.supervise("the cleanup of streaming reads", self.readings.run_cleanup)
        self.tasks.supervise("the check of public links", self.public_links.run_revalidation)
        self.tasks.supervise("the check of linked files", self.public_links.run_file_checks)
        self.tasks.supervise("the upkeep of linked content", self.public_links.run_upkeep)
        self.tasks.supervise("the saving of public links", self.public_links.setting.run_autosave)
        await self.agent.start()
        if not self.settings.is_send_link:
            self.tasks.supervise("the check of cached versions", self.cached_versions.run)
        self.sync.reconciler.start()
        if resume:
            await self.resume()

    async def resume(self) -> None:
        """Continue unfinished downloads, synced groups, replicas and public links."""
        if not self._is_resumed:
            self._is_resumed = True
            self.sync.resume()
            self.replicas.start()
            self.tasks.supervise("the start of the public link server", self.public_link_server.run)

    async def _find_addresses(self, host: str, port: int) -> None:
        announcer = self.agent.announcer
        if self.settings.is_send_link and self.settings.advertise:
            # The link goes to people outside the team, so it has only the addresses that its sender has chosen.
            announcer.own_addresses = list(self.settings.advertise)
        else:
            await announcer.use_local_addresses(
                LocalAddresses("https", host, port, lambda: self.client.trackers, self.settings.advertise)
            )
        if self.settings.map_port:
            self.port_mapping = PortMapping(
                port, lambda address: announcer.set_mapped_address(address and f"https://{address}")
            )
            await self.port_mapping.renew()
            self.tasks.supervise("the port mapping", self.port_mapping.run)

    async def _certify(self) -> None:
        """Get the first certificate of this peer from the trackers. Raises TrimaranError."""
        try:
            await self.agent.credentials.certify()
        except TrackerError as error:
            raise UnavailableError(
                f"This device has no certificate, and the trackers did not issue one: {as_sentence(error.message)}",
                code=error.code,
                hint=error.hint or f"Check the trackers: {command_line('cluster status')}",
            ) from error

    async def _listen(self) -> tuple[str, int]:
        """Start the piece server, and return the bound host and port. Raises `TrimaranError`."""
        host, _, port = self.settings.listen.rpartition(":")
        is_our_choice = self.settings.listen == await asyncio.to_thread(chosen_address, self.settings.home)
        # Another program may have taken the automatically chosen port.
        if is_our_choice and not self.settings.advertise:
            port = str(await asyncio.to_thread(free_port, int(port)))
        try:
            bound_host, bound_port = await self.server.start(
                host.strip("[]"), int(port or 0), self.identity.server_context()
            )
        except (OSError, ValueError) as error:
            raise cannot_listen_error(
                f"The daemon cannot listen on {self.settings.listen}",
                error,
                hint=f"Choose another address: {command_line('config', 'listen', 'HOST:PORT')}",
            ) from error
        self.listen_address = join_host_port(bound_host, bound_port)
        return bound_host, bound_port

    async def stop(self) -> None:
        self.sync.gets.is_stopping = True
        await self.readings.stop()
        await self.sync.reconciler.stop()
        await self.replicas.stop()
        await self.peer_discovery.finish_reports()
        await cancel_and_wait(*self.tasks)
        await self.public_link_server.stop()
        await self.agent.stop(leaving=True)
        await self.connections.stop()
        await self.peer_client.close()
        await self.dialer.close()
        await self.server.stop()
        if self.store.fetched:  # A daemon that ran only for `cat` exits before its first periodic cleanup.
            await self.cleaner.clean()
        if self.port_mapping is not None:
            await self.port_mapping.close()
        self.piece_threads.shutdown(wait=False, cancel_futures=True)
        self.file_threads.close()
        self.scan_threads.close()

    # --- callbacks of the components ------------------------------------------------------------

    def _publisher(self, swarm: Swarm) -> str:
        """Return who published the newest version of a swarm's share, or "" if that is unknown."""
        heads = map(self.agent.views.get(swarm.group).by_name, swarm.known_names)
        return next((head.shared_by for head in heads if head is not None), "")

    def _content_in_use(self) -> tuple[set[str], set[bytes]]:
        """Return the manifest ids and the file hashes that the cleaner must keep."""
        manifest_ids, file_hashes = self.readings.cached_content()
        manifest_ids |= {download.version.manifest_id for download in self.downloads.active}
        manifest_ids |= {edit.manifest_id for edit in self.pending_edits.edits}
        return (
            manifest_ids | self.replicas.needed_manifests(),
            file_hashes | self.cached_versions.chunked_hashes(),
        )

    def _trash_deleted(self, rows: Sequence[TrashRow]) -> None:
        for group, share_id in {(row.group, row.share_id) for row in rows}:
            self.tasks.start(self.offers.refresh(group, share_id))

    def serving_report(self) -> str:
        """Describe whether other peers can download from this device, for the Network row of `status`."""
        if self.identity.sign_in is not None and self.identity.sign_in.is_rejected:
            return "not serving, because the login session has ended."
        return describe_reachability(self.agent.announcer.addresses, self.agent.relay, self.agent.clock)

    def connected_peers(self) -> list[ConnectedPeer]:
        """Return each peer that has an open connection in either direction, with the best path among them."""
        incoming = self.server.http.authenticated_connections()
        users = {peer.peer_id: peer.user for _, peer in self.agent.cache.group_peers()}
        users |= {connection.peer_id: connection.user for connection in incoming}
        paths = [
            *self.dialer.open_paths(),
            *((connection.peer_id, connection.path) for connection in incoming),
        ]
        best: dict[str, NetworkPath] = {}
        for peer_id, path in sorted(paths, key=lambda item: list(NetworkPath).index(item[1])):
            best.setdefault(peer_id, path)
        versions = self.connections.peer_versions()
        return [
            ConnectedPeer(
                peer_id=peer_id, user=users.get(peer_id, ""), path=path, version=versions.get(peer_id) or None
            )
            for peer_id, path in best.items()
        ]

    # --- limits ---------------------------------------------------------------------------------

    def set_limits(self, limits: Limits) -> None:
        now = asyncio.get_running_loop().time()
        self.server.uploads.limiter.set_rate(limits.up_bytes_per_second, now)
        self.drivers.limiter.set_rate(limits.down_bytes_per_second, now)
        self.drivers.update_budgets()

    # --- events of trackers (TrackerEvents) -----------------------------------------------------

    def peer_joined(self, group: str, manifest_id: str, peer: t.SwarmPeer) -> None:
        if peer.peer_id != self.peer_id:
            self.sync.reconciler.swarms_changed(group)
        # The replica also waits for this device to announce what the user has shared here.
        if replica := self.replicas.by_group.get(group):
            replica.peer_joined(manifest_id, is_seeder=peer.complete)
        for driver in self._drivers(group, manifest_id):
            self.peer_discovery.add_peers(driver, [peer])

    def peer_moved(self, peer: t.SwarmPeer) -> None:
        for driver in self.drivers:
            driver.feed(ev.PeerMoved(peer.peer_id, tuple(peer.addresses)))
        self.peer_client.abort_connections(peer.peer_id)
        self.connections.reopen_all(peer.peer_id)

    def network_changed(self) -> None:
        for driver in self.drivers:
            driver.feed(ev.NetworkChanged())
        self.peer_client.abort_connections()
        self.connections.reopen_all()
        self.sync.reconciler.retry_waiting()

    def swarms_changed(self, group: str) -> None:
        self.sync.reconciler.swarms_changed(group)
        if replica := self.replicas.by_group.get(group):
            replica.swarms_changed()
        for driver in self._drivers(group):
            if not driver.has_source:
                self.peer_discovery.find(driver, has_updates=True)

    def permissions_changed(self) -> None:
        self.readings.permissions_changed()
        self.server.recheck()
        self.connections.close_unauthorized()
        self.public_links.delete_invalid()

    def login_ended(self) -> None:
        self.permissions_changed()
        self._events.login_rejected(self.agent.credentials.login_error)

    def join_requests_changed(self) -> None:
        self._events.join_requests_changed()

    def public_links_allowed(self, group: str, allowed: bool) -> None:
        self.public_links.set_allowed(group, allowed)

    def token_renewed(self, group: str) -> None:
        self.readings.permissions_changed()
        self.connections.push_token(group)
        for driver in self._drivers(group):
            driver.feed(ev.TokenRenewed())

    def token_expired(self, group: str) -> None:
        for driver in self._drivers(group):
            driver.feed(ev.TokenExpired())

    def replicas_changed(self, group: str) -> None:
        if replica := self.replicas.by_group.get(group):
            replica.request_full_round()

    def group_lost(self, group: str, reason: str) -> None:
        self.agent.leave_group(group, reason)
        self.permissions_changed()

    def group_deleted(self, group: str, group_id: int) -> None:
        self.tasks.start(self.sync.forget(group, lambda known_id: known_id == group_id))

    def share_rejected(self, key: ShareKey, reason: str) -> None:
        self.offers.reject(key, reason)

    def relayed(self, opened: socket.socket, circuit: Circuit) -> None:
        self.server.http.add_dialled(opened, circuit.caller.ip, NetworkPath.RELAYED, circuit)

    def trackers_unreachable(self) -> None:
        for driver in self.drivers:
            driver.feed(ev.TrackersUnreachable())

    def trackers_reachable(self) -> None:
        self.sync.reconciler.trackers_reachable()
        for driver in self.drivers:
            driver.feed(ev.TrackersReachable())

    def _drivers(self, group: str, manifest_id: str = "") -> Iterator[DownloadDriver]:
        """Yield the drivers of a group's downloads and range reads, optionally only those of one version."""
        for driver in self.drivers:
            if driver.group == group and manifest_id in ("", driver.swarm.manifest_id):
                yield driver
