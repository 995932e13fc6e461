"""Connections of a command to this home's peer and to the trackers.

The commands, the menu and the demo open them. The functions import the peer and the client, so that `trimaran --help`
starts quickly.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING

from .common_options import CommonOptions, peer_settings

if TYPE_CHECKING:
    from cluster.client.client import TrackerClient
    from peer.api import PeerSession, PeerSettings
    from peer.home.account import Account
    from peer.home.identity import SignIn

REVISION_SECONDS_MAX = 1.0
GROUPS_SECONDS_MAX = 3.0


@asynccontextmanager
async def peer_session(
    common: CommonOptions, settings: PeerSettings | None = None
) -> AsyncIterator[PeerSession]:
    """The peer of this home: the one that `trimaran peer run` keeps running, else one inside this process."""
    settings = settings or peer_settings(common)
    from peer.session.local import open_session

    session = await open_session(settings)
    try:
        yield session
    finally:
        await session.close()


async def serve_until_stopped(
    session: PeerSession, on_ready: Callable[[], None] | None = None, *, is_peer_run: bool = False
) -> None:
    """Serve other peers until Ctrl-C or SIGTERM. Both are the usual end of serving, so they are not errors."""
    with suppress(asyncio.CancelledError):
        await session.serve_forever(on_ready, is_peer_run=is_peer_run)


def stored_sign_in(common: CommonOptions) -> SignIn:
    """The sign-in that this home stores. Raises `TrimaranError` when nobody is signed in."""
    from peer.errors import not_signed_in
    from peer.home.identity import load_sign_in

    sign_in = load_sign_in(peer_settings(common).home)
    if sign_in is None:
        raise not_signed_in()
    return sign_in


@asynccontextmanager
async def signed_in(common: CommonOptions) -> AsyncIterator[Account]:
    """The account that is signed in on this home. Raises `TrimaranError` when nobody is signed in."""
    from peer.home.account import Account
    from peer.home.home import Home
    from peer.home.pending_writes import PendingWrites
    from peer.home.state_db import StateDatabase

    sign_in = stored_sign_in(common)
    database = await asyncio.to_thread(StateDatabase, Home(common.home_folder).state_file)
    try:
        async with tracker_client(common) as client:
            trackers = client.as_session(sign_in.session)
            yield Account(sign_in.user, trackers, common.ca_file, PendingWrites(database))
    finally:
        await asyncio.to_thread(database.close)


@asynccontextmanager
async def tracker_client(
    common: CommonOptions, *, certificate: tuple[Path, Path] | None = None
) -> AsyncIterator[TrackerClient]:
    """A client of the trackers without a user. `certificate` is an operator's certificate and its key."""
    settings = peer_settings(common)
    from cluster.client.client import TrackerClient
    from peer.home.home import learnt_trackers

    async with TrackerClient(
        settings.trackers,
        ca=settings.ca,
        insecure=settings.insecure,
        client_certificate=certificate,
        learnt=learnt_trackers(settings.home, settings.trackers),
    ) as client:
        yield client


async def current_revision(common: CommonOptions) -> int | None:
    """The cluster's revision, for the answer of a command that changes only this peer. None if no tracker answers."""
    from cluster.client.errors import TrackerError

    with suppress(TrackerError, TimeoutError):
        async with asyncio.timeout(REVISION_SECONDS_MAX), tracker_client(common) as client:
            return (await client.status()).revision
    return None


async def has_group(common: CommonOptions, group: str) -> bool | None:
    """Whether the user is in a group of this name, or asks to join it. None if the trackers do not tell."""
    from cluster.client.errors import TrackerError
    from peer.api import TrimaranError

    with suppress(TrackerError, TrimaranError):
        async with signed_in(common) as account:
            own = await account.trackers.within(GROUPS_SECONDS_MAX).list_own_groups()
            return any(each.name == group for each in own.groups)
    return None
