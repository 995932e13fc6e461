"""The engine: the composition root of a running peer.

`Engine` creates, starts and stops the components, and routes events between them. It implements four protocols.
Sharing and downloads use it as their `SharingContext` and `DownloadContext`. Swarm connections and the tracker agent
report to it through `ConnectionEvents` and `TrackerEvents`, which document the event methods.

All components run in one event loop. Blocking work goes to two thread pools: `piece_threads` reads, hashes and writes
single pieces, and `file_threads` runs long jobs such as hashing a share, so that they do not delay pieces.

The *home* is the directory with the device's keys and database. The trackers store groups and file versions,
and issue a *token* per group, which other peers verify offline. The *catalog* tracks this device's working
copies, the *follower* syncs groups to folders, a *replica* stores a group's files for redundancy, and
*readings* are streaming reads. Components read each other from the engine, so the order of construction,
start and stop matters.
"""

from __future__ import annotations

import asyncio
import errno
import os
import socket
from collections.abc import Callable, Collection, Coroutine, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

from cluster.api import types as t
from cluster.api.network.ports import free_port
from cluster.client.errors import TrackerError
from peer.bitfield import PieceSet
from peer.download.driver import DownloadDriver
from peer.download.drivers import Drivers
from peer.download.glances import Glances
from peer.download.manager import DownloadManager
from peer.download.peer_discovery import PeerDiscovery
from peer.download.readings import Readings
from peer.errors import not_signed_in, sentence
from peer.follow.follower import GroupFollower
from peer.home.home import Home, owner_of_records
from peer.home.identity import Identity
from peer.home.records import ShareKey
from peer.home.state_db import StateDatabase
from peer.public_links.links import PublicLinks
from peer.public_links.server import PublicLinkServer
from peer.replica.replica import Replica
from peer.replica.replicas import Replicas
from peer.router.port_mapping import PortMapping
from peer.settings import PeerSettings
from peer.sharing.catalog import Catalog
from peer.sharing.folder_watch import FolderWatch
from peer.sharing.group_changes import GroupChanges
from peer.sharing.publisher import Publisher
from peer.sharing.server import PieceServer
from peer.sharing.source_watch import SourceWatch
from peer.sharing.waiting_shares import WaitingShares
from peer.storage.index import Index
from peer.storage.store import Store
from peer.storage.trash import Trash
from peer.strategy import events as ev
from peer.strategy.bandwidth import RateLimiter
from peer.swarm.authorization import Authorizer
from peer.swarm.client import PeerClient
from peer.swarm.cluster_clock import ClusterClock
from peer.swarm.connection import SwarmConnection
from peer.swarm.connections import SwarmConnections
from peer.swarm.messages import PexPeer
from peer.swarm.swarm import Swarm, Swarms
from peer.tracker.agent import TrackerAgent
from peer.tracker.local_addresses import LocalAddresses
from peer.tracker.trackers import Trackers
from trimaran.errors import Exit, TrimaranError, UnavailableError
from trimaran.hints import command_line
from trimaran.home import chosen_address
from trimaran.reports import Limits

T = TypeVar("T")


class Engine:
    """The running peer of the logged-in user. Raises `TrimaranError` if no user is logged in.

    Call `start` once and `stop` at the end. `LocalSession` creates a new engine for each login or change of settings.
    """

    def __init__(
        self,
        settings: PeerSettings,
        home: Home,
        database: StateDatabase,
        identity: Identity,
        client: Trackers,
    ) -> None:
        if identity.sign_in is None:
            raise not_signed_in()
        self.settings = settings
        self.timings = settings.timings
        self.home = home
        self.database = database
        self.identity = identity
        self.signed_in_as = identity.sign_in.user
        self.records_owner = owner_of_records(self.signed_in_as)
        self.peer_id = identity.peer_id
        self.client = client
        self.swarms = Swarms()
        clock = ClusterClock()
        self.authorizer = Authorizer(wall_ms=clock.now_ms)
        self.cores = os.cpu_count() or 1
        threads = self.cores + 2  # Some threads are always waiting for the disk.
        self.piece_threads = ThreadPoolExecutor(threads, thread_name_prefix="pieces")
        self.file_threads = ThreadPoolExecutor(threads, thread_name_prefix="files")
        self.download_limiter = RateLimiter()
        tls = None if identity.insecure else identity.client_context
        self.peer_client = PeerClient(tls=tls)
        self.connections = SwarmConnections(
            peer_id=self.peer_id,
            swarms=self.swarms,
            authorizer=self.authorizer,
            events=self,
            # These are lambdas because the agent is created below.
            token=lambda group: self.agent.credentials.token(group),
            addresses=lambda: self.agent.announcer.addresses,
            tls=tls,
        )
        self.catalog = Catalog(self)
        soon = asyncio.get_running_loop().call_soon_threadsafe
        self.store = Store(
            home, Index(database), self.catalog.copies, lambda *doubt: soon(self.catalog.doubt, *doubt)
        )
        self.trash = Trash(self.store, lambda rows: soon(self.catalog.left_trash, rows))
        self.publisher = Publisher(self)
        self.waiting_shares = WaitingShares(self, self.publisher)
        self.readings: Readings = Readings(self)
        self.source_watch = SourceWatch(self, self.trash, self.readings.cached_content)
        self.folder_watch = FolderWatch(self, self.publisher)
        self.changes = GroupChanges(
            self, lambda *names: self.follower.file_renamed(*names), self.versions_unlisted
        )
        self.drivers = Drivers(self)
        self.downloads = DownloadManager(self)
        self.glances = Glances(self, self.downloads)
        self.server = PieceServer(
            peer_id=self.peer_id,
            swarms=self.swarms,
            authorizer=self.authorizer,
            executor=self.piece_threads,
            store=self.store,
            compress=settings.compress,
            manifest_file=home.manifest_file,
            on_lack=self.catalog.lacks,
            connect=self.connections.accept,
        )
        self.public_links = PublicLinks(self, settings.public_links)
        self.public_link_server = PublicLinkServer(self, self.public_links, self.server.uploads)
        self.agent: TrackerAgent = TrackerAgent(
            client=self.client,
            identity=identity,
            database=database,
            authorizer=self.authorizer,
            clock=clock,
            events=self,
            user=self.signed_in_as,
            timings=self.timings,
        )
        self.follower: GroupFollower = GroupFollower(self, self.downloads)
        self.agent.announcer.on_forgotten = self.follower.reporter.doubt
        self.replicas = Replicas(self, self.downloads, self.publisher, self.changes.files_listed)
        self.catalog.on_kept_changed = self._tell_replica
        self.peer_discovery = PeerDiscovery(self.peer_id, self.client, self.agent, self.run_in_background)
        self.on_session_ended: Callable[[], None] = lambda: None
        self.on_join_requests: Callable[[], None] = lambda: None
        self._is_resumed = False
        self.listen_address = ""
        self.port_mapping: PortMapping | None = None
        self._limits = Limits()
        self._tasks: set[asyncio.Task[Any]] = set()

    # --- start and stop -------------------------------------------------------------------------

    async def start(self, *, resume: bool) -> None:
        """Start listening and seed the home's shares. With `resume`, also call `resume`. Raises `TrimaranError`."""
        self.set_limits(self.settings.limits)
        if self.identity.has_certificate:
            # Register again in the background, because the trackers may not know a home that was restored from a
            # backup.
            self.run_in_background(self.agent.credentials.try_to_certify())
        else:
            await self._certify()
        host, port = await self._listen()
        await self._find_addresses(host, port)
        await self.connections.start()
        await asyncio.to_thread(self.store.cache.delete_folder)
        await self.catalog.restore()
        await self.source_watch.look()
        await self.replicas.restore()
        self.run_in_background(self.source_watch.run())
        self.run_in_background(self.folder_watch.run())
        self.run_in_background(self.readings.keep_tidying())
        self.run_in_background(self.public_links.keep_confirming())
        # Restore downloads before the agent starts, so that they learn what was removed meanwhile.
        self.downloads.restore()
        await self.agent.start()
        await self.waiting_shares.start()
        if resume:
            await self.resume()

    async def resume(self) -> None:
        """Continue unfinished downloads, synced groups, replicas and public links."""
        if not self._is_resumed:
            self._is_resumed = True
            await self.downloads.resume_all()
            self.follower.start()
            self.replicas.start()
            self.run_in_background(self.public_link_server.keep_open())

    async def _find_addresses(self, host: str, port: int) -> None:
        """Give the announcer the addresses at which other peers can reach this peer."""
        announcer, scheme = self.agent.announcer, "http" if self.identity.insecure else "https"
        if self.settings.advertise:
            announcer.own_addresses = list(self.settings.advertise)
        else:
            await announcer.follow_addresses(LocalAddresses(scheme, host, port, lambda: self.client.trackers))
        if self.settings.map_port:
            self.port_mapping = PortMapping(
                port, lambda address: announcer.set_mapped_address(address and f"{scheme}://{address}")
            )
            await self.port_mapping.renew()
            self.run_in_background(self.port_mapping.keep_renewing())

    async def _certify(self) -> None:
        """Get the first certificate of this peer from the trackers. Raises TrimaranError."""
        try:
            await self.agent.credentials.certify()
        except TrackerError as error:
            raise UnavailableError(
                f"This device has no certificate, and the trackers did not issue one: {sentence(error.message)}",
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
            in_use = isinstance(error, OSError) and error.errno == errno.EADDRINUSE
            reason = "the port is in use" if in_use else getattr(error, "strerror", None) or error
            raise TrimaranError(
                f"The daemon cannot listen on {self.settings.listen}: {reason}.",
                exit_code=Exit.CONFLICT if in_use else Exit.USAGE,
                code="cannot-listen",
                hint=f"Choose another address: {command_line('config', 'listen', 'HOST:PORT')}",
            ) from error
        self.listen_address = (
            f"[{bound_host}]:{bound_port}" if ":" in bound_host else f"{bound_host}:{bound_port}"
        )
        return bound_host, bound_port

    async def stop(self) -> None:
        self.catalog.stop()
        await self.readings.stop()
        await self.follower.stop()
        await self.replicas.stop()
        await self.downloads.stop()
        await self.changes.settled()
        await self.peer_discovery.finish_reports()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self.public_link_server.stop()
        await self.agent.stop(leaving=True)
        await self.connections.stop()
        await self.peer_client.close()
        await self.server.stop()
        if self.store.fetched:  # A daemon that ran only for `cat` exits before its first periodic cleanup.
            await self.source_watch.clean()
        if self.port_mapping is not None:
            await self.port_mapping.close()
        self.piece_threads.shutdown(wait=False, cancel_futures=True)
        self.file_threads.shutdown(wait=False, cancel_futures=True)

    def run_in_background(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Start a task that is cancelled when the engine stops."""
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    # --- for sharing and downloads (SharingContext, DownloadContext) ----------------------------

    def serving_report(self) -> str:
        """Describe whether other peers can download from this device, for the Network row of `status`."""
        if self.identity.sign_in is not None and self.identity.sign_in.is_rejected:
            return "not serving, because the login session has ended."
        return self.agent.reachability.report

    # --- limits ---------------------------------------------------------------------------------

    def limits(self) -> Limits:
        return self._limits

    def set_limits(self, limits: Limits) -> None:
        now = asyncio.get_running_loop().time()
        self._limits = limits
        self.server.uploads.limiter.set_rate(limits.up_bytes_per_second, now)
        self.download_limiter.set_rate(limits.down_bytes_per_second, now)
        self.drivers.update_budgets()

    # --- events of connections (ConnectionEvents) -----------------------------------------------

    def on_connected(self, swarm: Swarm, connection: SwarmConnection) -> None:
        for driver in swarm.drivers:
            driver.on_connected(connection.peer_id, connection.addresses, connection.have, connection.user)

    def on_disconnected(self, swarm: Swarm, peer_id: str, *, reached: bool, leaving: bool) -> None:
        self._feed(swarm, ev.Disconnected(peer_id, reached, leaving))

    def on_have(self, swarm: Swarm, connection: SwarmConnection, new: PieceSet) -> None:
        self._feed(swarm, ev.Have(connection.peer_id, new))

    def on_pex(self, swarm: Swarm, connection: SwarmConnection, peers: list[PexPeer]) -> None:
        for peer in peers:
            if peer.peer_id != self.peer_id:
                self._feed(
                    swarm,
                    ev.PeerJoined(
                        peer.peer_id,
                        tuple(peer.addresses),
                        peer.complete,
                        unverified=True,
                        named_by=connection.user,
                    ),
                )

    def _feed(self, swarm: Swarm, event: ev.Event) -> None:
        for driver in swarm.drivers:
            driver.feed(event)

    # --- events of trackers (TrackerEvents) -----------------------------------------------------

    def peer_joined(self, group: str, manifest_id: str, peer: t.SwarmPeer) -> None:
        self.follower.peer_joined(group, manifest_id, peer)
        if peer.complete:
            self.replicas.tell(group, lambda replica: replica.peer_has(manifest_id))
        for driver in self._drivers(group, manifest_id):
            self.peer_discovery.add_peers(driver, [peer])

    def swarms_changed(self, group: str) -> None:
        self.follower.swarms_changed(group)
        self.replicas.tell(group, Replica.swarms_changed)
        self._find_sources(group)

    def _find_sources(self, group: str) -> None:
        for driver in self._drivers(group):
            if not driver.has_source:
                self.peer_discovery.find(driver, has_updates=True)

    def permissions_changed(self) -> None:
        self.readings.permissions_changed()
        self.server.recheck()
        self.connections.close_unauthorized()
        self.downloads.permissions_changed()
        self.public_links.check()

    def session_ended(self) -> None:
        self.permissions_changed()
        self.on_session_ended()

    def join_requests_changed(self) -> None:
        self.on_join_requests()

    def public_links_allowed(self, group: str, allowed: bool) -> None:
        self.public_links.set_allowed(group, allowed)

    def token_renewed(self, group: str) -> None:
        self.readings.permissions_changed()
        self.catalog.show_group(group)
        self.downloads.stop_earlier_group(group)
        self.connections.push_token(group)
        for driver in self._drivers(group):
            driver.feed(ev.TokenRenewed())

    def token_expired(self, group: str) -> None:
        for driver in self._drivers(group):
            driver.feed(ev.TokenExpired())

    def file_published(self, file: t.FileView) -> None:
        self.changes.file_published(file)
        self.downloads.stop_removed(file.group)
        self.follower.file_published(file.group, file.name)
        self._tell_replica(file.group, file.name)

    def files_listed(self, group: str, listed: t.FilesResponse) -> None:
        self.readings.look_again(group)
        self.changes.files_listed(group, listed)
        self.changes.check_offers(group, listed)
        self.downloads.stop_removed(group)
        self.follower.files_listed(group, listed)
        self._find_sources(group)  # Events may have been missed.
        self.replicas_changed(group)

    def file_removed(self, group: str, name: str) -> None:
        self.readings.withdraw(group, name)
        self.changes.file_removed(group, name)
        self.downloads.stop_removed(group)
        self.follower.file_removed(group, name)
        self.replicas_changed(group)
        self.public_links.check()

    def file_renamed(self, file: t.FileView, old_name: str) -> None:
        self.readings.rename(file.group, old_name, file.name)
        self.changes.file_renamed(file, old_name)
        self._tell_replica(file.group, file.name)
        self.public_links.check()

    def versions_unlisted(self, group: str, name: str, manifest_ids: Collection[str]) -> None:
        self.readings.withdraw(group, name, manifest_ids)
        self.changes.versions_unlisted(group, name, manifest_ids)
        self._tell_replica(group, name)
        for download in self.downloads.find(group, name):
            if download.update.is_pinned and download.update.version.manifest_id in manifest_ids:
                self.downloads.stop_where(group, download.__eq__, "this version was removed from the history")
        self.public_links.check()

    def replicas_changed(self, group: str) -> None:
        self.replicas.tell(group, Replica.look_at_all)

    def _tell_replica(self, group: str, name: str) -> None:
        self.replicas.tell(group, lambda replica: replica.look_at(name))

    def group_lost(self, group: str, reason: str) -> None:
        self.agent.leave_group(group)
        self.changes.group_lost(group, reason)
        self.downloads.stop_where(group, lambda _: True, reason)
        self.follower.group_lost(group, reason)
        self.permissions_changed()

    def group_deleted(self, group: str, group_id: int) -> None:
        self.run_in_background(self.forget(group, lambda known_id: known_id == group_id))

    async def forget(self, group: str, is_lost: Callable[[int | None], bool]) -> int:
        """Delete the records of the groups with this name whose id satisfies `is_lost`, and return how many.

        This covers shares, downloads and synced folders. Complete files and replicas stay on disk. Raises `OSError`
        or `TrimaranError` if the disk is full.
        """
        copies = [
            copy
            for copy in self.catalog.copies.values()
            if copy.group.name == group and is_lost(copy.group.id) and copy.kept is None
        ]
        count = len(copies) + await self.follower.forget(group, is_lost)
        for copy in copies:
            if (download := self.downloads.unfinished.get(copy.id)) is not None:
                await download.cancel()
            await self.catalog.delete(copy)
        return count

    def group_regained(self, group: str) -> None:
        self.changes.group_regained(group)

    def share_rejected(self, key: ShareKey, reason: str) -> None:
        self.readings.look_again(key.group, {key.name})
        self.changes.share_rejected(key, reason)

    def relayed(self, opened: socket.socket, caller: str) -> None:
        self.server.serve_relayed(opened, caller)

    def relay_ended(self) -> None:
        self.server.close_relayed()

    def trackers_unreachable(self) -> None:
        for driver in self.drivers:
            driver.feed(ev.TrackersUnreachable())

    def trackers_reachable(self) -> None:
        for driver in self.drivers:
            driver.feed(ev.TrackersReachable())

    def _drivers(self, group: str, manifest_id: str = "") -> Iterator[DownloadDriver]:
        """Yield the drivers of a group's downloads and range reads, optionally only those of one version."""
        for driver in self.drivers:
            if driver.group == group and manifest_id in ("", driver.swarm.manifest_id):
                yield driver
