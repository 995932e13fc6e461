"""`Host`: a home as this process has opened it. Every verb gets one, and finds the trackers and the session through it."""

from __future__ import annotations

import asyncio
import functools
import socket
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from typing import Annotated, Any, Final, Self, TypeVar

from msgspec import Meta

from cluster.client.client import TrackerClient
from peer.errors import translated_errors
from peer.home.account import Account, signed_in, tracker_client
from peer.home.home import Home, HomeInUseError
from peer.session.engine import Engine
from peer.session.local import LocalSession, SessionEvents
from peer.settings import PeerSettings, peer_settings
from state_machine.operations import Operation
from trimaran.client import Client
from trimaran.clusters import Clusters
from trimaran.connection import Connection, connect_to_peer
from trimaran.home import is_kept_running
from trimaran.protocol import Lifetime
from trimaran.settings import HomeOptions
from trimaran.verbs.verb import Verb, name_of

Port = Annotated[int, Meta(ge=0, le=65_535)]
SendData = Callable[[bytes | memoryview], Awaitable[None]]  # `on_data`; it waits while the client is slow
R = TypeVar("R")
Performer = TypeVar("Performer", bound=Callable[..., Awaitable[Any]])
PERFORMERS: Final[dict[str, Callable[..., Awaitable[Any]]]] = {}  # by the name of the verb


def performs(declared: Callable[..., Any]) -> Callable[[Performer], Performer]:
    """Mark the function that performs a verb. After its `Host` it has the parameters of the verb, without defaults.

    It may return any struct that has the fields of the verb's report, and raise whatever `errors.py` translates.
    """

    def register(performer: Performer) -> Performer:
        PERFORMERS[name_of(declared)] = performer
        return performer

    return register


class Host(SessionEvents, ABC):
    """Locks the home only when a verb needs the session. `peer/process/serving.py` adds the control socket and the page."""

    def __init__(self, options: HomeOptions) -> None:
        self.options = options
        self.make_session: Callable[[PeerSettings, Home, SessionEvents], LocalSession] = LocalSession
        self.runs_as = Lifetime.COMMAND
        self.open_session: LocalSession | None = None  # see `session`
        self._opening = asyncio.Lock()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @functools.cached_property
    def settings(self) -> PeerSettings:
        """Raises TrimaranError if no tracker is known."""
        return peer_settings(self.options)

    @functools.cached_property
    def home(self) -> Home:
        return Home(self.options.home_folder)

    @property
    def lifetime(self) -> Lifetime:
        """`start` turns a peer that runs on demand into a lasting one."""
        is_kept = self.runs_as is Lifetime.ON_DEMAND and is_kept_running(self.options.home_folder)
        return Lifetime.LASTING if is_kept else self.runs_as

    def other(self, options: HomeOptions) -> Self:
        """Return a host for another home, or for other trackers. The caller closes it."""
        return type(self)(options)

    async def session(self) -> LocalSession:
        """Return the session; lock the home first. Raises `HomeInUseError`, on which a client tries the control socket."""
        async with self._opening:
            if self.open_session is None:
                settings = self.settings
                self.home.lock()
                try:
                    self.open_session = await asyncio.to_thread(self.make_session, settings, self.home, self)
                except BaseException:
                    self.home.unlock()
                    raise
            return self.open_session

    @property
    def running_engine(self) -> Engine | None:
        return self.open_session.engine if self.open_session is not None else None

    async def engine(self) -> Engine:
        """Return the running engine; start it first."""
        return await (await self.session()).start_engine()

    async def close(self) -> None:
        """Stop the engine, and unlock the home. A later verb opens it again."""
        if self.open_session is not None:
            await self.open_session.close()
            self.open_session = None

    @asynccontextmanager
    async def account(self) -> AsyncIterator[Account]:
        """The signed-in user. Needs no lock. Errors of the trackers leave the block as `TrimaranError`."""
        with translated_errors():
            if self.open_session is not None and self.open_session.engine is not None:
                yield await self.open_session.account()
            else:
                async with signed_in(self.options) as account:
                    yield account

    async def read(self, operation: Operation[R], *, timeout_seconds: float | None = None) -> R:
        """Send a query to the trackers as the logged-in user. Raises `TrimaranError`."""
        async with self.account() as account:
            trackers = account.trackers.within(timeout_seconds) if timeout_seconds else account.trackers
            return await trackers.send(operation)

    async def write(self, operation: Operation[R]) -> R:
        """Send a write to the trackers as the logged-in user. Raises `TrimaranError`.

        The idempotency key is saved with the operation until the outcome is known, so repeating the call after a crash
        applies the write only once. The operation must therefore contain no secret.
        """
        async with self.account() as account:
            return await account.write(
                (repr(operation),), lambda key: account.trackers.with_key(key).send(operation)
            )

    @asynccontextmanager
    async def trackers(self) -> AsyncIterator[TrackerClient]:
        """A client of the trackers without a user. Needs no lock."""
        if self.open_session is not None:
            yield self.open_session.tracker_client()
        else:
            async with tracker_client(self.options) as client:
                yield client

    async def here_or_in_peer(self, here: Callable[[], Awaitable[R]], there: Callable[[Client], R]) -> R:
        """Do something that needs the session. If another process has it, let that one do it; `there` runs in a thread."""
        try:
            return await here()
        except HomeInUseError as in_use:
            try:
                return await call_peer(self.options, there)
            except ConnectionRefusedError:
                raise in_use from None

    @abstractmethod
    async def open_page(self) -> str:
        """Serve the page, and return its address with a new code."""


class _ToRunningPeer(Connection):
    def _open(self, verb: Verb, *, is_first_attempt: bool) -> socket.socket:
        if (opened := connect_to_peer(self.options.home_folder)) is None:
            raise ConnectionRefusedError
        return opened


async def call_peer(options: HomeOptions, call: Callable[[Client], R]) -> R:
    """Call the process that has the session of a home. Raises ConnectionRefusedError if none answers."""
    thread = ThreadPoolExecutor(1)  # not one of the loop's few: a download takes long
    try:
        with Client(Clusters(_ToRunningPeer(options), has_others=False)) as client:
            return await asyncio.get_running_loop().run_in_executor(thread, call, client)
    finally:
        thread.shutdown(wait=False)
