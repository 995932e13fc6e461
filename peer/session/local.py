"""`LocalSession`: the session of a home. The `Host` of this process (`peer/verbs/host.py`) opens it.

It signs users in and out with `accounts.py`. It starts and stops the engine (`engine.py`), whose parts the
verbs call.
"""

from __future__ import annotations

import asyncio
from typing import NamedTuple

from msgspec.structs import asdict, replace

from cluster.api.types import AnnounceAnswer
from cluster.client.client import TrackerClient
from cluster.client.moves import TRACKERS_PATH
from peer.download.status import saved_rows
from peer.errors import not_signed_in
from peer.follow.follower import saved_reports
from peer.guests.links import saved_guest_links
from peer.home.account import Account
from peer.home.home import Home, owner_of_records
from peer.home.identity import Identity, SignIn, adopt_next_identity
from peer.keep.keepers import saved_keep_reports
from peer.session.accounts import AccountSession
from peer.session.engine import Engine
from peer.settings import PeerSettings
from peer.sharing.waiting_shares import waiting_rows
from peer.tracker.saved_rights import forget_saved_rights
from peer.tracker.tracker_search import TrackerSearch
from peer.tracker.trackers import Trackers
from trimaran.errors import TrimaranError
from trimaran.reports import (
    FollowReport,
    GuestLinkReport,
    KeepReport,
    Limits,
    PsRow,
)


class SessionEvents:
    """What a session tells its host."""

    def engine_started(self) -> None: ...

    def join_requests_changed(self) -> None:
        """The requests to join any group of the user may have changed."""

    def access_ended(self) -> None:
        """The sign-in has ended or was replaced."""

    def session_refused(self, refusal: Exception | None) -> None:
        """The trackers refuse the session of the engine, which may be starting yet."""

    def announced(self, answer: AnnounceAnswer) -> None:
        """A tracker has answered an announcement."""

    async def closing(self) -> None:
        """The engine stops next."""


class PeerStatus(NamedTuple):
    """Only `peer_id` is set while the engine does not run."""

    peer_id: str
    listen: str | None = None  # HOST:PORT
    reachable: bool | None = None  # directly or by relay; None while that is not known
    reachability: str = ""  # the same in words, with the reason


class LocalSession(AccountSession):
    """The home must be locked; `close` unlocks it. Cancelling a call keeps the finished parts of its work."""

    def __init__(self, settings: PeerSettings, home: Home, events: SessionEvents) -> None:
        super().__init__(settings, home)
        self.events = events
        self._user_client: TrackerClient | None = None  # of the running engine
        self.engine: Engine | None = None  # while it runs; see `start_engine`
        self._engine_lock = asyncio.Lock()
        self.is_serving = False  # whether `serve` was called
        self.is_closing = False

    async def close(self) -> None:
        self.is_closing = True
        await self.events.closing()
        await self._stop_engine()
        if self._client is not None:
            await self._client.close()
        await asyncio.to_thread(self.database.close)
        self._home.unlock()

    # --- engine ---------------------------------------------------------------------------------

    @property
    def listen_address(self) -> str | None:
        return self.engine.listen_address if self.engine is not None else None

    async def start_engine(self, *, resume: bool = False) -> Engine:
        """Return the running engine; start one if none runs. With `resume`, a new engine also continues unfinished
        downloads. Raises TrimaranError."""
        async with self._engine_lock:
            if self.engine is None:
                trackers = self._trackers_for_engine()
                engine = Engine(self._settings, self._home, self.database, self.identity, trackers)
                engine.on_session_ended = lambda: self.events.session_refused(
                    engine.agent.credentials.session_error
                )
                engine.agent.announcer.on_announced = self.events.announced
                engine.on_join_requests = self.events.join_requests_changed
                try:
                    await engine.start(resume=resume)
                except BaseException:
                    await engine.stop()
                    raise
                self.engine = engine
                self._search_for_trackers(engine)
                self.events.engine_started()
            return self.engine

    async def _stop_engine(self) -> None:
        async with self._engine_lock:
            engine, self.engine = self.engine, None
            if engine is not None:
                await engine.stop()

    async def _set_sign_in(self, sign_in: SignIn | None) -> None:
        """Restart the engine if it runs, because an engine belongs to one sign-in. So do the page's tokens."""
        was_running = self.engine is not None or self.is_serving
        self.events.access_ended()
        if self.engine is not None and sign_in is None:
            await self.engine.readings.stop(not_signed_in())
        await self._stop_engine()
        await super()._set_sign_in(sign_in)
        if sign_in is None:
            await asyncio.to_thread(forget_saved_rights, self.database)
        elif was_running:
            await self.start_engine(resume=True)

    async def reconfigure(self, settings: PeerSettings) -> None:
        """Use other settings, and restart the engine if it runs. If that fails, go on with the previous settings."""
        previous, was_running = self._settings, self.engine is not None
        if settings == previous:
            return
        try:
            await self._use_settings(settings)
            if was_running:
                await self.start_engine(resume=True)
        except TrimaranError:
            await self._use_settings(previous)
            if was_running:
                await self.start_engine(resume=True)
            raise

    async def _use_settings(self, settings: PeerSettings) -> None:
        async with self._engine_lock:
            engine, self.engine = self.engine, None
            if engine is not None:
                await engine.stop()
            self.identity = Identity(self._home, settings.ca, insecure=settings.insecure)
            client, self._client, self._settings = self._client, None, settings
            if client is not None:
                await client.close()

    async def use_next_identity(self) -> None:
        """Go on as the peer whose key waits in the home. The goodbye makes the home with the old key announce all again."""
        async with self._engine_lock:
            engine, self.engine = self.engine, None
            if engine is not None:
                await engine.stop()
            await asyncio.to_thread(forget_saved_rights, self.database)  # the tokens name the old key
            await asyncio.to_thread(adopt_next_identity, self._home)
            self.identity = Identity(self._home, self._settings.ca, insecure=self._settings.insecure)
        await self.start_engine(resume=True)

    # --- trackers -------------------------------------------------------------------------------

    def _trackers_for_engine(self) -> Trackers:
        """Return the client of the signed-in user. Raises TrimaranError if nobody is signed in."""
        session = self._require_sign_in().session
        self._user_client = self.tracker_client().as_session(session)
        return self._user_client

    def _search_for_trackers(self, engine: Engine) -> None:
        """Find the trackers again when they move. That needs their certificates."""
        if self._user_client is None or self._settings.ca is None or self._settings.insecure:
            return
        search = TrackerSearch(
            self._user_client, engine.agent, self.identity, self._home.folder, self._settings.ca
        )
        engine.server.routes_without_token["GET", TRACKERS_PATH] = search.show
        engine.server.routes_without_token["PUT", TRACKERS_PATH] = search.take_news
        engine.run_in_background(search.keep_asking())

    async def account(self) -> Account:
        """Return the signed-in user, with the client of the running engine. Raises TrimaranError."""
        engine = await self.start_engine()
        assert self._user_client is not None
        return Account(engine.signed_in_as, self._user_client, self._settings.ca, self._pending_writes)

    # --- what is known also while the engine does not run ----------------------------------------

    async def ps(self) -> list[PsRow]:
        waiting = await asyncio.to_thread(waiting_rows, self.database)
        if self.engine is not None:
            return self.engine.downloads.rows() + waiting
        return await asyncio.to_thread(saved_rows, self.database) + waiting

    async def status(self) -> PeerStatus:
        if self.engine is None:
            return PeerStatus(peer_id=self.identity.peer_id)
        mapping = self.engine.port_mapping
        reports = (self.engine.serving_report(), mapping.report if mapping else "")
        return PeerStatus(
            peer_id=self.identity.peer_id,
            listen=self.listen_address,
            reachable=self.engine.agent.reachability.is_reachable,
            reachability=" ".join(filter(None, reports)),
        )

    def set_limits(self, limits: Limits) -> None:
        """Apply rate limits to the running engine, and to engines that start later."""
        self._settings = replace(self._settings, **asdict(limits))
        if self.engine is not None:
            self.engine.set_limits(limits)

    async def followed(self) -> list[FollowReport]:
        if self.engine is not None:
            return await self.engine.follower.reports()
        return await asyncio.to_thread(
            saved_reports, self.database, owner_of_records(self._require_sign_in().user)
        )

    async def kept(self) -> list[KeepReport]:
        if self.engine is not None:
            return await self.engine.keepers.reports()
        return await asyncio.to_thread(saved_keep_reports, self.database, self._require_sign_in().user)

    async def guest_links(self) -> list[GuestLinkReport]:
        if self.engine is None:
            return await asyncio.to_thread(saved_guest_links, self.database)
        return [self.engine.guest_links.report(link) for link in self.engine.guest_links]

    # --- serving --------------------------------------------------------------------------------

    async def serve(self) -> None:
        """Offer all shares, continue unfinished downloads and sync groups, also after each later sign-in."""
        await (await self.start_engine(resume=True)).resume()
        self.is_serving = True

    def has_work(self) -> bool:
        """Whether the user shares, follows or keeps something, has a guest link, or a download that advances."""
        if (engine := self.engine) is None:
            return False
        return (
            any(copy.is_source and not copy.is_removed for copy in engine.catalog.copies.values())
            or any(
                each.driver and each.driver.waiting is None for each in engine.downloads.unfinished.values()
            )
            or any(True for _ in engine.guest_links)
            or bool(engine.waiting_shares.tasks)
            or engine.follower.is_following
            or bool(engine.keepers.by_group)
        )
