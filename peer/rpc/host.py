"""`Host`, the context that every RPC handler receives, and the decorator that registers a handler.

A host is the daemon as handlers see it. It belongs to the event loop, and is not thread-safe. Its *session*
(`LocalSession`) is the home while it is locked and open. `engine` starts the engine, and `running_engine` does not.

Use `write` for a change at the trackers, because it saves an idempotency key. Use `read` for one query,
`account` for several queries or for a write that contains a secret, and `trackers` for requests that need no
login. Only `trackers` leaves a `TrackerError` unconverted. The trackers authorize every request.
"""

from __future__ import annotations

import asyncio
import functools
import logging
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, suppress
from typing import Annotated, Any, Final, Self

from msgspec import Meta
from msgspec.structs import asdict

from cluster.client.client import TrackerClient
from peer.errors import translated_errors
from peer.home.account import Account, signed_in, tracker_client
from peer.home.home import Home
from peer.session.engine import Engine
from peer.session.events import SessionEvents
from peer.session.local import LocalSession
from peer.settings import PeerSettings, Timings, peer_settings
from peer.supervision.watchdog import Watchdog
from state_machine.schema.operations import Operation
from trimaran.client import Client
from trimaran.daemon.connection import Connection
from trimaran.daemon.routing import Clusters
from trimaran.rpc.method import rpc_name
from trimaran.settings import HomeOptions
from trimaran.tasks import finish_even_if_cancelled

log = logging.getLogger("trimaran.peer")

Count = Annotated[int, Meta(ge=0)]
Seconds = Annotated[float, Meta(gt=0)]
Port = Annotated[int, Meta(ge=0, le=65_535)]
# The type of `on_data`. It waits while the client is slow to read.
SendData = Callable[[bytes | memoryview], Awaitable[None]]

HANDLERS: Final[dict[str, Callable[..., Awaitable[Any]]]] = {}  # By RPC method name.


def handles[Handler: Callable[..., Awaitable[Any]]](
    declared: Callable[..., Any],
) -> Callable[[Handler], Handler]:
    """Register the decorated function as the handler of the RPC method `declared`.

    The handler takes a `Host`, followed by the method's parameters without defaults. It may return any struct that
    has the fields of the method's result, and raise any exception that `user_error` converts.
    """

    def register(handler: Handler) -> Handler:
        HANDLERS[rpc_name(declared)] = handler
        return handler

    return register


class Host(SessionEvents, ABC):
    """The state of a daemon that handlers use. The session opens, and the engine starts, when a handler needs them."""

    def __init__(self, options: HomeOptions, *, is_on_demand: bool = False) -> None:
        """`is_on_demand` is true for a daemon that a client has spawned, and false for a foreground or embedded one."""
        self.options = options
        self.is_on_demand = is_on_demand
        # The host of a send link replaces this factory before its session opens.
        self.make_session: Callable[[PeerSettings, Home, SessionEvents, Watchdog], LocalSession] = (
            LocalSession
        )
        self.open_session: LocalSession | None = None  # None until `session` is first called.
        self.watchdog = Watchdog(Timings().watchdog_seconds)  # The engine sets its own interval.
        self.needed_until = 0.0  # The daemon is not idle before this `time.monotonic()`.
        # Why this device's last offer to run a tracker has failed, and what to do.
        self.tracker_offer_failure = ""
        self.key_sign_in_lock = asyncio.Lock()  # Serializes logins with an access key.
        self.on_reconfigured: Callable[[], None] = lambda: (
            None
        )  # Called in a thread after `options` have changed.
        self._opening = asyncio.Lock()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    @functools.cached_property
    def settings(self) -> PeerSettings:
        """The parsed options. Raises `TrimaranError` if no tracker is configured."""
        return peer_settings(self.options)

    @functools.cached_property
    def home(self) -> Home:
        return Home(self.options.home_folder)

    @property
    def is_persistent(self) -> bool:
        """Whether the daemon serves until it is stopped, because it was started with `start`."""
        return self.open_session is not None and self.open_session.is_serving

    async def session(self) -> LocalSession:
        """Return the session. The first call locks the home. Raises `TrimaranError`, also if no tracker is
        configured.
        """
        async with self._opening:
            settings = self.settings
            if self.open_session is None:
                self.home.lock()
                try:
                    self.open_session = await asyncio.to_thread(
                        self.make_session, settings, self.home, self, self.watchdog
                    )
                except BaseException:
                    self.home.unlock()
                    raise
            return self.open_session

    async def current_session(self) -> LocalSession:
        """Like `session`, but without waiting for a change of settings. Status reports use this."""
        return self.open_session or await self.session()

    @property
    def is_resuming(self) -> bool:
        """Whether the daemon already accepts calls, but is still starting the work of its predecessor."""
        return False

    @property
    def running_engine(self) -> Engine | None:
        return self.open_session.engine if self.open_session is not None else None

    async def engine(self) -> Engine:
        """Return the engine, starting it if necessary."""
        return await (await self.session()).start_engine(resume=self.is_on_demand)

    async def reconfigure(self, options: HomeOptions) -> None:
        """Switch to new options, and restart a running engine if its settings change.

        If the new options fail, the previous settings are restored and `TrimaranError` is raised.
        """
        # Ctrl-C must not leave a serving daemon with its engine stopped.
        await finish_even_if_cancelled(self._reconfigure(options))

    async def _reconfigure(self, options: HomeOptions) -> None:
        async with self._opening:
            if self.open_session is not None and (options.trackers or self.running_engine):
                await self.open_session.reconfigure(peer_settings(options))
            self.options = options
            with suppress(AttributeError):  # Clear the cached property, if it was computed.
                del self.settings
        await asyncio.to_thread(self.on_reconfigured)

    async def close(self) -> None:
        """Stop the engine and unlock the home. A later call to `session` opens the home again."""
        if self.open_session is not None:
            await self.open_session.close()
            self.open_session = None

    @asynccontextmanager
    async def account(self) -> AsyncIterator[Account]:
        """Yield the logged-in account, without locking the home. Tracker errors in the block become `TrimaranError`."""
        with translated_errors():
            if self.open_session is not None and self.open_session.engine is not None:
                yield await self.open_session.account()
            else:
                async with signed_in(self.options) as account:
                    yield account

    async def read[R](self, operation: Operation[R], *, timeout_seconds: float | None = None) -> R:
        """Send a query to the trackers as the logged-in user. Raises `TrimaranError`."""
        async with self.account() as account:
            trackers = account.trackers.with_timeout(timeout_seconds) if timeout_seconds else account.trackers
            return await trackers.send(operation)

    async def write[R](self, operation: Operation[R]) -> R:
        """Send a write to the trackers as the logged-in user. Raises `TrimaranError`.

        The idempotency key is saved with the operation until the outcome is known, so repeating the call after a crash
        applies the write only once. The operation must therefore contain no secret.
        """
        async with self.account() as account:
            result = await account.write(
                (repr(operation),), lambda key: account.trackers.with_idempotency_key(key).send(operation)
            )
            if engine := self.running_engine:
                engine.downloads.written_revision = account.trackers.position.revision
        path = operation.route.path.format_map(asdict(operation))
        log.info(
            "the trackers have applied a command of this device's user: %s %r", operation.route.name, path
        )
        return result

    @asynccontextmanager
    async def trackers(self) -> AsyncIterator[TrackerClient]:
        """Yield an unauthenticated tracker client, without locking the home."""
        # While the settings change, the session's client is about to be closed.
        if self.open_session is not None and not self._opening.locked():
            yield self.open_session.tracker_client()
        else:
            async with tracker_client(self.options) as client:
                yield client

    @abstractmethod
    async def merge_options(self, caller: HomeOptions, *, is_alone: bool) -> None:
        """Merge the caller's options into the daemon's before a call. `is_alone` means that no other call is running."""

    @abstractmethod
    async def serve(self) -> bool:
        """Run the home's tracker and the engine until the daemon is stopped. Return False if it did so already."""

    @abstractmethod
    async def resume(self) -> None:
        """Resume the work of the previous on-demand daemon. Errors are only logged."""

    @abstractmethod
    async def run_tracker(self) -> None:
        """Run the home's tracker, if it has one, until the daemon exits. Raises `NodeError`."""

    @abstractmethod
    async def delete_tracker(self, node_id: str) -> None:
        """Stop the home's tracker, and delete its data. It must be no member of the cluster. Raises `OSError`."""

    @abstractmethod
    async def open_web_ui(self, operator_until: float | None = None) -> str:
        """Start the web UI if necessary, and return its URL with a new login code.

        `operator_until` is the Unix time until which the tab may act as an operator. None selects the default.
        """


async def call_daemon[R](options: HomeOptions, call: Callable[[Client], R]) -> R:
    """Run `call` with a client of a home's daemon, which may be this process. Starts the daemon if necessary."""
    thread = ThreadPoolExecutor(1)  # A long download must not occupy the loop's small default pool.
    try:
        with Client(Clusters(Connection(options), has_others=False)) as client:
            return await asyncio.get_running_loop().run_in_executor(thread, call, client)
    finally:
        thread.shutdown(wait=False)
