"""`Account`: the logged-in user together with an authenticated tracker client.

RPC handlers should use `Host.account`, which reuses the connections of a running daemon and converts tracker
errors. `signed_in` opens a new client for any home, and leaves `TrackerError` to the caller. Nothing here
needs the home's lock.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from cluster.client.client import TrackerClient
from cluster.client.latest_position import LatestPosition
from peer.errors import not_signed_in_error
from peer.home.home import Home, discovered_trackers, former_tracker_urls
from peer.home.identity import SignIn, load_sign_in
from peer.home.pending_writes import PendingWrites
from peer.home.saved_login import load_login
from peer.home.state_db import StateDatabase
from peer.settings import peer_settings
from trimaran.settings import HomeOptions


@dataclass(frozen=True, slots=True)
class Account:
    """A user name, and a tracker client that presents this device's login."""

    user: str
    trackers: TrackerClient
    ca: Path | None  # The certificate of the cluster's CA.
    _pending: PendingWrites

    async def write[A](self, action: tuple[str, ...], call: Callable[[str], Awaitable[A]]) -> A:
        """Run `call` with an idempotency key for `action`, which is the name and arguments of the write.

        The key is saved in the home first. If this process is killed, a repeated command reuses the key, and
        the trackers apply the write only once.
        """
        return await self._pending.run_once("/".join((self.user, *action)), call)


def signed_in_user(home: Path) -> str | None:
    """Return the user who is logged in on the home, or None. An operator's home on a server usually has none."""
    sign_in = load_sign_in(home)
    return None if sign_in is None else sign_in.user


def stored_sign_in(options: HomeOptions) -> SignIn:
    """Return the login that is saved in the home. Raises `TrimaranError` if no user is logged in."""
    sign_in = load_sign_in(peer_settings(options).home)
    if sign_in is None:
        raise not_signed_in_error()
    return sign_in


@asynccontextmanager
async def signed_in(options: HomeOptions) -> AsyncIterator[Account]:
    """Yield the home's logged-in account, with a new client. Raises `TrimaranError` if no user is logged in."""
    sign_in = stored_sign_in(options)
    database = await asyncio.to_thread(StateDatabase, Home(options.home_folder).state_file)
    try:
        async with tracker_client(options, position=database.tracker_position) as client:
            trackers = client.with_login(load_login(options.home_folder))
            yield Account(sign_in.user, trackers, options.ca_file, PendingWrites(database))
    finally:
        await asyncio.to_thread(database.close)


@asynccontextmanager
async def tracker_client(
    options: HomeOptions, *, certificate: tuple[Path, Path] | None = None, position: str = ""
) -> AsyncIterator[TrackerClient]:
    """Yield a tracker client without a login.

    `certificate` is the certificate file and key file of an operator, who administers the cluster itself.
    `position` is the latest position of the trackers that the home has saved.
    """
    settings = peer_settings(options)
    async with TrackerClient(
        settings.trackers,
        ca=settings.ca,
        client_certificate=certificate,
        discovered=discovered_trackers(settings.home, settings.trackers),
        position=LatestPosition(position),
    ) as client:
        client.avoid(former_tracker_urls(settings.home))
        yield client
