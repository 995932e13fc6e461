"""`LocalSession`, which owns the engine of a home and ties its lifetime to the login.

The engine starts on first use, and restarts whenever the login, the settings or the device key change. Status queries
read the state database while the engine is stopped.
"""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from msgspec.structs import asdict, replace

from cluster.client.address_updates import TRACKERS_PATH
from cluster.client.client import TrackerClient
from peer.errors import not_signed_in_error, translated_errors
from peer.home.account import Account
from peer.home.home import Home, record_owner_name
from peer.home.identity import Identity, SignIn, adopt_next_identity
from peer.public_links.records import saved_public_links
from peer.replica.replicas import saved_replica_reports
from peer.session.accounts import AccountSession
from peer.session.engine import Engine
from peer.session.events import SessionEvents
from peer.settings import PeerSettings
from peer.supervision.watchdog import Watchdog
from peer.sync.status.folders import saved_folder_reports
from peer.sync.status.transfers import saved_transfer_rows
from peer.tracker.saved_permissions import clear_saved_permissions
from peer.tracker.tracker_search import TrackerSearch
from trimaran.errors import TrimaranError
from trimaran.reports import (
    ConnectedPeer,
    Limits,
    LocalReplica,
    PublicLinkInfo,
    SyncFolder,
    Transfer,
)
from trimaran.tasks import finish_even_if_cancelled


class PeerStatus(NamedTuple):
    """The network state of this peer. Only `peer_id` is set while the engine is stopped."""

    peer_id: str
    listen: str | None = None  # HOST:PORT
    reachable: bool | None = None  # True while a tracker relays for this peer, and otherwise unknown.
    reachability: str = ""  # A description of `reachable` for the user, with the reason.
    peers: tuple[ConnectedPeer, ...] = ()
    history_bytes: int = 0
    history_budget_bytes: int = 0
    history_pending_bytes: int = 0
    history_no_room_bytes: int = 0


class LocalSession(AccountSession):
    """An open home. The caller locks the home, and `close` unlocks it. For the event loop only."""

    def __init__(self, settings: PeerSettings, home: Home, events: SessionEvents, watchdog: Watchdog) -> None:
        super().__init__(settings, home)
        self.events = events
        self._watchdog = watchdog
        self._user_client: TrackerClient | None = None  # The authenticated client of the running engine.
        self.engine: Engine | None = None  # None while stopped. Changed only under `_engine_lock`.
        self._engine_lock = asyncio.Lock()
        self.is_serving = False  # Whether `serve` was called.
        self.is_closing = False

    async def close(self) -> None:
        self.is_closing = True
        if self.engine is not None:
            self.engine.sync.gets.is_stopping = True
        await self.events.closing()
        async with self._engine_lock:
            await self._stop_engine()
        if self._client is not None:
            await self._client.close()
        await asyncio.to_thread(self.database.close)
        self._home.unlock()

    async def start_engine(self, *, resume: bool = False) -> Engine:
        """Return the engine, starting it if necessary. Raises `TrimaranError`.

        With `resume`, a newly started engine also resumes its downloads, synced folders and replicas.
        """
        async with self._engine_lock:
            if self.engine is None:
                trackers = self._trackers_for_engine()
                engine = Engine(
                    self._settings,
                    self._home,
                    self.database,
                    self.identity,
                    trackers,
                    self.events,
                    self._watchdog,
                )
                try:
                    with self._watchdog.watching("the start of the engine"):
                        await engine.start(resume=resume)
                except BaseException:
                    await self._stop(engine)
                    raise
                self.engine = engine
                self._search_for_trackers(engine)
                self.events.engine_started()
            return self.engine

    async def _stop_engine(self) -> None:
        """The caller holds `_engine_lock`."""
        stopped, self.engine = self.engine, None
        if stopped is not None:
            await self._stop(stopped)

    async def _stop(self, engine: Engine) -> None:
        async def stop() -> None:
            with self._watchdog.watching("the shutdown of the engine", is_stop=True):
                await engine.stop()

        await finish_even_if_cancelled(stop())  # A half-stopped engine would keep its tasks and its port.

    async def _set_sign_in(self, sign_in: SignIn | None) -> None:
        """Save the login, or None for a logout. The engine and the web UI's tokens last for only one login."""
        was_running = self.engine is not None or self.is_serving
        self.events.access_ended()
        if self.engine is not None and sign_in is None:
            await self.engine.readings.stop(not_signed_in_error())
        async with self._engine_lock:
            await self._stop_engine()
        await super()._set_sign_in(sign_in)
        if sign_in is None:
            await asyncio.to_thread(clear_saved_permissions, self.database)
        elif was_running:
            await self.start_engine(resume=True)

    async def reconfigure(self, settings: PeerSettings) -> None:
        """Switch to new settings, and restart a running engine if necessary. On `TrimaranError`, restore the previous settings."""
        previous, was_running = self._settings, self.engine is not None
        if settings == previous:
            return
        only_trackers_differ = replace(previous, trackers=settings.trackers) == settings
        if only_trackers_differ and set(previous.trackers) <= set(settings.trackers):
            # More addresses of the same cluster are no reason to interrupt transfers.
            with translated_errors():
                self.tracker_client().add_trackers(settings.trackers)
            self._settings = settings
            return
        try:
            await self._use_settings(settings, starts_engine=was_running)
        except TrimaranError:
            await self._use_settings(previous, starts_engine=was_running)
            raise

    async def _use_settings(self, settings: PeerSettings, *, starts_engine: bool) -> None:
        async with self._engine_lock:
            await self._stop_engine()
            self.identity = Identity(self._home, settings.ca)
            client, self._client, self._settings = self._client, None, settings
            if client is not None:
                await client.close()
        if starts_engine:
            await self.start_engine(resume=True)

    async def use_next_identity(self) -> None:
        """Switch to the staged device key, and restart the engine.

        Stopping the engine announces that the old key is leaving, which makes the original home announce everything
        again.
        """
        async with self._engine_lock:
            await self._stop_engine()
            # The tokens are bound to the old key.
            await asyncio.to_thread(clear_saved_permissions, self.database)
            await asyncio.to_thread(adopt_next_identity, self._home)
            self.identity = Identity(self._home, self._settings.ca)
        await self.start_engine(resume=True)

    def _trackers_for_engine(self) -> TrackerClient:
        """Return a tracker client for the logged-in user. Raises `TrimaranError` if no user is logged in."""
        self._user_client = self.logged_in_client()
        return self._user_client

    def _search_for_trackers(self, engine: Engine) -> None:
        if self._user_client is None or self._settings.ca is None:
            return
        search = TrackerSearch(
            self._user_client,
            engine.agent,
            self.identity,
            self._home.folder,
            self._settings.ca,
            self._settings.lan_discovery,
            self._settings.dht_discovery,
        )
        engine.server.routes_without_token["GET", TRACKERS_PATH] = search.handle_get
        engine.server.routes_without_token["PUT", TRACKERS_PATH] = search.receive_addresses
        engine.tasks.supervise("the search for moved trackers", search.run)

    async def account(self) -> Account:
        """Return the account with the engine's client, starting the engine if necessary. Raises `TrimaranError`."""
        engine = await self.start_engine()
        assert self._user_client is not None
        return Account(engine.signed_in_as, self._user_client, self._settings.ca, self._pending_writes)

    async def list_transfers(self) -> list[Transfer]:
        if (engine := self.engine) is not None:
            return engine.sync.transfers.transfer_rows(engine.serving_report())
        return await asyncio.to_thread(saved_transfer_rows, self.database)

    async def status(self) -> PeerStatus:
        if self.engine is None:
            return PeerStatus(peer_id=self.identity.peer_id)
        mapping = self.engine.port_mapping
        reports = (self.engine.serving_report(), mapping.report if mapping else "")
        return PeerStatus(
            peer_id=self.identity.peer_id,
            listen=self.engine.listen_address,
            reachable=True if self.engine.agent.relay.url else None,
            peers=tuple(self.engine.connected_peers()),
            reachability=" ".join(filter(None, reports)),
            history_bytes=self.engine.history.used_bytes,
            history_budget_bytes=self.engine.history.budget_bytes(),
            history_pending_bytes=self.engine.sync.capturer.pending_bytes,
            history_no_room_bytes=self.engine.sync.capturer.no_room_bytes,
        )

    def set_limits(self, limits: Limits) -> None:
        """Apply rate limits to the running engine, and to engines that start later."""
        self._settings = replace(self._settings, **asdict(limits))
        if self.engine is not None:
            self.engine.set_limits(limits)

    async def synced_folders(self) -> list[SyncFolder]:
        if (engine := self.engine) is not None:
            # The reports are made concurrently, so that several hung disks cause only one delay.
            return await asyncio.gather(
                *map(engine.sync.reports.folder_report, engine.sync.copies.all_folders())
            )
        user = record_owner_name(self._require_sign_in().user)
        reason = "the engine is starting" if self._engine_lock.locked() else "the daemon is not running"
        return await asyncio.to_thread(saved_folder_reports, self.database, user, reason)

    async def replica_reports(self) -> list[LocalReplica]:
        if self.engine is not None:
            return await self.engine.replicas.reports()
        return await asyncio.to_thread(saved_replica_reports, self.database, self._require_sign_in().user)

    async def public_links(self) -> list[PublicLinkInfo]:
        if self.engine is None:
            return await asyncio.to_thread(saved_public_links, self.database)
        return await self.engine.public_links.reports()

    async def serve(self) -> None:
        """Seed all shares, resume downloads and sync groups, now and after each later login."""
        await (await self.start_engine(resume=True)).resume()
        self.is_serving = True

    def has_work(self) -> bool:
        """Return whether there is a share, an active download, a public link, a synced folder or a replica to serve."""
        if (engine := self.engine) is None:
            return False
        return (
            any(
                live.has_queued_share or (live.copy.is_source and not live.copy.is_removed)
                for live in engine.sync.copies
            )
            or any(
                download.driver and download.driver.wait_reason is None
                for download in engine.downloads.active
            )
            or bool(engine.public_links)
            or bool(engine.sync.copies.folders)
            or bool(engine.replicas.by_group)
        )
