"""`ServingHost`, which answers other processes and the page while its engine runs; and the peer that stays, `run_peer`."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from cluster.api.tasks import cancel_and_wait
from cluster.api.types import AnnounceAnswer
from peer.background.tracker import running_tracker
from peer.errors import is_session_unknown
from peer.home.home import Home, HomeInUseError
from peer.home.kept_account import sign_in_if_needed
from peer.page.server import PageServer
from peer.process.control_server import ControlServer
from peer.process.copied_home import CopyCheck
from peer.session.local import LocalSession
from peer.verbs.accounts import kept_password
from peer.verbs.groups import list_groups, waiting_requests
from peer.verbs.host import Host
from state_machine.names import is_key_user
from trimaran.connection import peer_lifetime
from trimaran.errors import ConflictError, DeniedError, TrimaranError
from trimaran.hints import command_line
from trimaran.home import CONTROL_SOCKET
from trimaran.protocol import Lifetime
from trimaran.reports import WaitingRequest
from trimaran.settings import HomeOptions, is_cluster_of_home

log = logging.getLogger("trimaran.peer")

LOCK_SECONDS_MAX: Final = 10.0  # how long a starting peer waits for a command, or for a peer that is ending
IDLE_SECONDS: Final = 10.0  # a peer on demand ends after one whole such period without calls
RETRY_SECONDS: Final = 10.0


class ServingHost(Host):
    def __init__(self, options: HomeOptions) -> None:
        super().__init__(options)
        self.control = ControlServer(self)
        self.page = PageServer(self)
        self._copy_check = CopyCheck(self)
        self._signing_in: asyncio.Task[bool] | None = None
        self._sign_in_at = 0.0  # not earlier

    async def open_page(self) -> str:
        await self.engine()
        return await self.page.open()

    async def engine_started(self) -> None:
        await self.control.listen(self.home.folder / CONTROL_SOCKET)

    def access_ended(self) -> None:
        self.page.end_access()
        if self._signing_in is not None and self._signing_in is not asyncio.current_task():
            self._signing_in.cancel()  # a user who signs out stays signed out

    def session_refused(self, refusal: Exception | None) -> None:
        self.page.end_access()
        if self._signing_in is None or self._signing_in.done():
            self._signing_in = asyncio.create_task(self.sign_in_again(refusal))

    async def sign_in_again(self, refusal: BaseException | None) -> bool:
        """Use the kept password if the trackers have only forgotten the session. Try until they accept or refuse it, and
        return whether they have accepted it.

        An access key is always tried. If it has ended, so does this peer, which must be started with a new key.
        """
        session = self.open_session
        if session is None or (sign_in := session.identity.sign_in) is None:
            return False
        if not is_key_user(sign_in.user) and not is_session_unknown(refusal):
            return False
        password = await asyncio.to_thread(kept_password, self.options, sign_in.user)
        while password is not None and not session.is_closing:
            await asyncio.sleep(self._sign_in_at - time.monotonic())
            self._sign_in_at = time.monotonic() + self.settings.timings.sign_in_retry_seconds
            try:
                await session.login(sign_in.user, password)
            except (TrimaranError, OSError) as error:
                log.warning("signing in again has failed: %s", error)
                if isinstance(error, DeniedError) and error.code != "rate-limited":
                    if is_key_user(sign_in.user):
                        session.end_serving(error)
                    break
            else:
                return True
        return False

    def announced(self, answer: AnnounceAnswer) -> None:
        self._copy_check.announced(answer)

    async def closing(self) -> None:
        await cancel_and_wait(self._signing_in)
        await self._copy_check.stop()
        await self.control.stop()
        await self.page.stop()


async def run_peer(
    options: HomeOptions,
    *,
    lifetime: Lifetime,
    on_ready: Callable[[str, str], None],
    on_request: Callable[[WaitingRequest], None],
) -> None:
    """Run the peer of a home, and its tracker if it has one, until cancelled. Raises what `user_error` translates.

    `on_ready` gets the peer's id and its HOST:PORT. `on_request` gets each new request to join a group of the user.
    """
    host = ServingHost(options)
    host.runs_as = lifetime
    settings, requests_changed = host.settings, asyncio.Event()
    await _lock(host.home)  # until the tracker has stopped, too
    try:
        async with running_tracker(options.home_folder, map_port=settings.map_port), host:
            host.settings = replace(settings, on_join_requests=requests_changed.set)
            session = await host.session()
            if is_cluster_of_home(host.options):  # no other cluster gets the kept password
                await sign_in_if_needed(session.login, session.register, settings.home)
            try:
                await session.whoami()
            except TrimaranError as error:
                if not await host.sign_in_again(error.__cause__):
                    raise
            peer_id = session.identity.peer_id
            notes = asyncio.create_task(_follow_groups(host, requests_changed, on_request))
            try:
                await session.serve_while(
                    lambda: _until_unneeded(host, session, lambda listen: on_ready(peer_id, listen))
                )
            finally:
                notes.cancel()
    except asyncio.CancelledError:
        pass  # Ctrl-C and SIGTERM are the usual end
    finally:
        host.home.unlock()


async def _lock(home: Home) -> None:
    deadline = time.monotonic() + LOCK_SECONDS_MAX
    while True:
        try:
            return home.lock()
        except HomeInUseError:
            if await asyncio.to_thread(peer_lifetime, home.folder) is not None or time.monotonic() > deadline:
                raise _runs_already(home.folder) from None
            await asyncio.sleep(0.05)


async def _until_unneeded(host: ServingHost, session: LocalSession, on_ready: Callable[[str], None]) -> None:
    on_ready(session.listen_address or "")
    while True:
        count, was_called = host.control.count, bool(host.control.calls)
        await asyncio.sleep(IDLE_SECONDS)
        is_used = was_called or host.control.count != count or host.page.has_tabs
        if not (is_used or session.has_work() or host.lifetime is Lifetime.LASTING):
            return


async def _follow_groups(
    host: Host, changed: asyncio.Event, on_request: Callable[[WaitingRequest], None]
) -> None:
    """Let the peer watch each group of the user, and report the new requests to join them."""
    noted: list[WaitingRequest] = []
    while True:
        await changed.wait()
        changed.clear()
        try:
            if engine := host.running_engine:
                engine.agent.watch_groups(await list_groups(host, own=True))
            waiting = await waiting_requests(host)
        except TrimaranError:  # no tracker answers, or the user has signed out
            await asyncio.sleep(RETRY_SECONDS)
            changed.set()
            continue
        for request in waiting:
            if request not in noted:
                on_request(request)
        noted = waiting


def _runs_already(home: Path) -> TrimaranError:
    return ConflictError(
        f"A peer already runs in the home {home}.",
        code="home-in-use",
        hint=f"Choose another home for this peer with --home, or stop the other one first: {command_line('stop')}",
    )
