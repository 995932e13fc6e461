"""`open_session`, which opens the peer of a home, and `LocalSession`, the session of the process that runs the peer.

Commands call `open_session` through `trimaran/connections.py`, or for file links through `by_link.py`:

    session = await open_session(settings)
    try:
        report = await session.get("boats", "hull.iso", Path("."), ...)
    finally:
        await session.close()

`LocalSession` signs users in and out with `accounts.py`. For sharing and downloads it starts the engine
(`engine.py`), whose parts do the work.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any, Final

from cluster.client.client import TrackerClient
from cluster.client.errors import TrackerError
from peer.api import (
    Exit,
    FolderFile,
    FollowOptions,
    FollowReport,
    GetReport,
    GuestLinkReport,
    Limits,
    LimitsChange,
    OnProgress,
    PeerSession,
    PeerSettings,
    PsRow,
    ShareReport,
    StatusReport,
    TrimaranError,
    ignore_progress,
)
from peer.download.status import saved_rows
from peer.errors import translate_tracker_error
from peer.follow.follower import saved_reports
from peer.guests.links import saved_guest_links
from peer.home.account import Account
from peer.home.home import Home, HomeInUseError
from peer.home.identity import SignIn
from peer.page.server import PageServer
from peer.session import control_socket, verbs
from peer.session.accounts import AccountSession
from peer.session.engine import Engine
from peer.session.remote import remote_session
from peer.sharing.connections import raise_descriptor_limit
from peer.tracker.saved_rights import forget_saved_rights
from peer.tracker.trackers import Trackers
from state_machine.hints import command_line

OPEN_SECONDS_MAX: Final = 5.0
OPEN_RETRY_SECONDS: Final = 0.05
GC_THRESHOLD: Final = 20_000  # new objects between garbage collections; Python's default is 700

# The one call through the control socket that is no method of `PeerSession`: whether `trimaran peer run` answers.
_IS_PEER_RUN: Final = "hello"


async def open_session(
    settings: PeerSettings, make: Callable[[PeerSettings, Home], LocalSession] | None = None
) -> PeerSession:
    """Return a `RemoteSession` if another process runs the peer of this home. Otherwise lock the home, and return a
    `LocalSession`, or what `make` returns. Raises TrimaranError."""
    home = Home(settings.home)
    deadline = asyncio.get_running_loop().time() + OPEN_SECONDS_MAX
    while True:
        with contextlib.suppress(ConnectionError, TrimaranError):  # no process answers, or it is stopping
            is_peer_run = await control_socket.call(home.control_socket, _IS_PEER_RUN, {}, bool)
            return remote_session(home, is_peer_run=is_peer_run, reopen=partial(open_session, settings, make))
        try:
            home.lock()
        except HomeInUseError:
            # The process that locked the home ends soon, or does not answer calls yet. Try again.
            if asyncio.get_running_loop().time() >= deadline:
                raise
            await asyncio.sleep(OPEN_RETRY_SECONDS)
            continue
        try:
            return await asyncio.to_thread(make or LocalSession, settings, home)
        except BaseException:
            home.unlock()
            raise


async def is_peer_run_alive(home: Path) -> bool:
    """Whether a `trimaran peer run` answers in this home."""
    with contextlib.suppress(ConnectionError, TrimaranError):
        return await control_socket.call(Home(home).control_socket, _IS_PEER_RUN, {}, bool)
    return False


class LocalSession(AccountSession):
    """Implements `PeerSession` in the process that runs the peer. The home must be locked."""

    is_remote = False

    def __init__(self, settings: PeerSettings, home: Home) -> None:
        super().__init__(settings, home)
        self._user_client: TrackerClient | None = None  # of the running engine
        self.engine: Engine | None = None  # while it runs; see `start_engine`
        self._control_server = control_socket.ControlServer(home, self._answer_call)
        self._engine_lock = asyncio.Lock()
        self._limits_lock = asyncio.Lock()
        self._page = PageServer(self, self._answer_call)
        self.is_peer_run = False
        self._is_serving = False  # whether `serve_forever` was called
        self._is_closing = False

    async def close(self) -> None:
        self._is_closing = True
        await self._control_server.stop()
        await self._page.stop()
        await self._stop_engine()
        if self._client is not None:
            await self._client.close()
        await asyncio.to_thread(self.database.close)
        self._home.unlock()

    async def _answer_call(self, verb: str, arguments: dict[str, Any], on_progress: OnProgress) -> Any:
        """Answer a call from another process."""
        if verb == _IS_PEER_RUN:
            return self.is_peer_run
        return await verbs.perform(self, verb, arguments, on_progress)

    # --- engine ---------------------------------------------------------------------------------

    @property
    def listen_address(self) -> str:
        return self.engine.listen_address if self.engine is not None else ""

    async def start_engine(self, *, resume: bool = False) -> Engine:
        """Return the running engine; start one if none runs. With `resume`, a new engine also continues unfinished
        downloads. Raises TrimaranError."""
        async with self._engine_lock:
            if self.engine is None:
                trackers = self._trackers_for_engine()
                engine = Engine(self._settings, self._home, self.database, self.identity, trackers)
                engine.on_session_ended = self._page.end_access
                try:
                    await engine.start(resume=resume)
                except BaseException:
                    await engine.stop()
                    raise
                self.engine = engine
                await self._control_server.start()
            return self.engine

    async def _stop_engine(self) -> None:
        async with self._engine_lock:
            engine, self.engine = self.engine, None
            if engine is not None:
                await engine.stop()

    async def _set_sign_in(self, sign_in: SignIn | None) -> None:
        """Restart the engine if it runs, because an engine belongs to one sign-in. So do the page's tokens."""
        was_running = self.engine is not None or self._is_serving
        self._page.end_access()
        await self._stop_engine()
        await super()._set_sign_in(sign_in)
        if sign_in is None:
            await asyncio.to_thread(forget_saved_rights, self.database)
        elif was_running:
            await self.start_engine(resume=True)

    # --- trackers -------------------------------------------------------------------------------

    def _trackers_for_engine(self) -> Trackers:
        """Return the client of the signed-in user. Raises TrimaranError if nobody is signed in."""
        session = self._require_sign_in().session
        self._user_client = self._tracker_client().as_session(session)
        return self._user_client

    async def account(self) -> Account:
        """Return the signed-in user, with the client of the running engine. Raises TrimaranError."""
        engine = await self.start_engine()
        assert self._user_client is not None
        return Account(engine.user, self._user_client, self._settings.ca, self._pending_writes)

    # --- sharing --------------------------------------------------------------------------------

    async def share(
        self,
        path: Path,
        group: str,
        name: str | None,
        *,
        replace: bool,
        algorithm: str | None,
        exclude: tuple[str, ...] = (),
        takes_secrets: bool | None = None,
        watch: bool | None = None,
        on_progress: OnProgress,
    ) -> ShareReport:
        engine = await self.start_engine()
        return await engine.publisher.share(
            path,
            group,
            name,
            replace=replace,
            algorithm=algorithm,
            exclude=exclude,
            takes_secrets=takes_secrets,
            watch=watch,
            on_progress=on_progress,
        )

    async def unshare(self, group: str, name: str) -> int:
        engine = await self.start_engine()
        revision = await engine.publisher.unshare(group, name)
        engine.guest_links.check()
        return revision

    async def forget_group(self, group: str) -> int:
        engine = await self.start_engine()
        trackers = self._tracker_client().as_session(self._require_sign_in().session)
        try:
            own = (await trackers.list_own_groups()).groups
            is_member = any(each.name == group and each.role for each in own)
            token = await trackers.issue_token(group, engine.peer_id) if is_member else None
        except TrackerError as error:
            raise translate_tracker_error(error) from error
        count = await engine.forget(group, lambda group_id: token is None or group_id != token.group_id)
        if not count:
            raise TrimaranError(
                f"{group} is no lost group with rows on this peer. Nothing was changed.",
                exit_code=Exit.USAGE,
                code="usage",
                hint=f"Name one file, as GROUP/NAME. To list them: {command_line('ps')}",
            )
        return count

    # --- downloading ----------------------------------------------------------------------------

    async def get(
        self,
        group: str,
        name: str,
        target_folder: Path,
        *,
        down_bytes_per_second: int,
        checksum: bool,
        replace: bool = False,
        umask: int | None = None,
        only: tuple[str, ...] = (),
        on_progress: OnProgress,
    ) -> GetReport:
        engine = await self.start_engine()
        try:
            return await engine.downloads.get(
                group,
                name,
                target_folder,
                down_bytes_per_second=down_bytes_per_second,
                checksum=checksum,
                replace=replace,
                umask=umask,
                only=only,
                on_progress=on_progress,
                foreground=not self._is_serving,
            )
        except asyncio.CancelledError:
            # The user interrupted the command, so the download is paused. But if the session is closing, the download
            # continues at the next start.
            if not self._is_closing:
                await engine.downloads.interrupt(group, name)
            raise

    async def list_folder(self, group: str, name: str) -> list[FolderFile]:
        engine = await self.start_engine()
        return await engine.downloads.list_folder(group, name, foreground=not self._is_serving)

    async def pause(self, group: str, name: str) -> None:
        await (await self.start_engine()).downloads.pause(group, name)

    async def resume(self, group: str, name: str) -> None:
        await (await self.start_engine()).downloads.resume(group, name)

    async def cancel(self, group: str, name: str) -> None:
        await (await self.start_engine()).downloads.cancel(group, name)

    async def verify(self, group: str, name: str, on_progress: OnProgress) -> PsRow:
        return await (await self.start_engine()).downloads.verify(group, name)

    async def ps(self) -> list[PsRow]:
        if self.engine is not None:
            return self.engine.downloads.rows()
        return await asyncio.to_thread(saved_rows, self._home, self.database)

    async def status(self) -> StatusReport:
        if self.engine is None:
            return StatusReport(peer_id=self.identity.peer_id)
        mapping = self.engine.port_mapping
        reports = (
            self.engine.serving_report(),
            mapping.report if mapping else "",
            self.engine.settings.tracker_report(),
        )
        return StatusReport(
            peer_id=self.identity.peer_id,
            listen=self.listen_address,
            reachable=self.engine.agent.reachability.is_reachable,
            reachability=" ".join(filter(None, reports)),
        )

    async def limits(self, change: LimitsChange | None) -> Limits:
        async with self._limits_lock:  # otherwise two changes at once could undo each other
            saved = await asyncio.to_thread(self.database.limits)
            limits = self.engine.limits() if self.engine is not None else saved or Limits()
            if change is not None:
                limits = change.apply_to(limits)
                await asyncio.to_thread(self.database.put_limits, limits)
                if self.engine is not None:
                    self.engine.set_limits(limits)
            return limits

    # --- followed groups ------------------------------------------------------------------------

    async def follow(self, group: str, folder: Path, options: FollowOptions) -> FollowReport:
        return await (await self.start_engine()).follower.follow(group, folder, options)

    async def unfollow(self, group: str) -> None:
        await (await self.start_engine()).follower.unfollow(group)

    async def followed(self) -> list[FollowReport]:
        if self.engine is not None:
            return await self.engine.follower.reports()
        return await asyncio.to_thread(saved_reports, self.database, self._require_sign_in().user)

    # --- guest links ----------------------------------------------------------------------------

    async def make_guest_link(
        self,
        group: str,
        name: str,
        valid_seconds: int,
        *,
        torrent: Path | None = None,
        metalink: Path | None = None,
        seed: bool = False,
        on_progress: OnProgress = ignore_progress,
    ) -> GuestLinkReport:
        engine = await self.start_engine()
        link = await engine.guest_links.make(group, name, valid_seconds)
        try:
            await engine.guest_server.open()
            await engine.guest_server.descriptions.write(
                link, torrent, metalink, seed=seed, on_progress=on_progress
            )
        except BaseException:
            with contextlib.suppress(TrimaranError):
                await engine.guest_links.end(link.link_id)
            raise
        return engine.guest_links.report(link)

    async def guest_links(self) -> list[GuestLinkReport]:
        if self.engine is None:
            return await asyncio.to_thread(saved_guest_links, self.database)
        return [self.engine.guest_links.report(link) for link in self.engine.guest_links]

    async def end_guest_link(self, link: str) -> GuestLinkReport:
        engine = await self.start_engine()
        return engine.guest_links.report(await engine.guest_links.end(link))

    # --- the page, and serving ------------------------------------------------------------------

    async def open_page(self) -> str:
        await self.start_engine()
        return await self._page.open()

    async def serve_forever(
        self, on_ready: Callable[[], None] | None = None, *, is_peer_run: bool = False
    ) -> None:
        self.is_peer_run = is_peer_run  # before `start_engine`, which lets other processes ask for it
        raise_descriptor_limit()
        engine = await self.start_engine(resume=True)
        self._is_serving = True
        _collect_garbage_rarely()
        await engine.downloads.resume_all()
        engine.follower.start()
        engine.run_in_background(engine.guest_server.keep_open())
        if on_ready is not None:
            on_ready()
        await asyncio.Event().wait()


def _collect_garbage_rarely() -> None:
    """Exclude all present objects from garbage collection, because most of them stay until the process ends. Otherwise
    a busy peer spends a fifteenth of its time on examining them, in pauses of tens of milliseconds."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(GC_THRESHOLD)
