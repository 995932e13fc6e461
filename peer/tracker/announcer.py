"""The announcer: tells the trackers which files this peer offers, and how many of their pieces it has.

Sharing and downloads report changes with `announce` and `withdraw`. The announcer sends several changes together in one
announcement. Without changes it sends an empty announcement from time to time, because the trackers forget a peer that
is silent for too long (its lease ends). The tracker agent (`agent.py`) runs it; the engine and the relay set its addresses.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from collections.abc import Callable
from typing import Final

from msgspec import Struct

from cluster.api import types as t
from cluster.api.computer import machine_id
from cluster.api.network.backoff import backoff_seconds
from cluster.api.tasks import cancel_and_wait
from cluster.client.errors import TrackerError, Unavailable
from peer.errors import is_refusal
from peer.home.records import ShareKey
from peer.tracker.credentials import Credentials
from peer.tracker.events import TrackerEvents
from peer.tracker.local_addresses import LocalAddresses
from peer.tracker.trackers import Trackers
from state_machine import limits

log = logging.getLogger("trimaran.peer.trackers")

GATHER_SECONDS: Final = 0.05  # changes within this time go into one announcement
PROGRESS_SECONDS: Final = 15.0  # between announcements of a running download's progress
RETRY_SECONDS: Final = 0.5
RETRY_SECONDS_MAX: Final = 10.0
GOODBYE_SECONDS_MAX: Final = 2.0


class HeldPieces(Struct, frozen=True):
    """How much of one version of a file this peer has."""

    pieces: int
    complete: bool
    kept: bool = False  # all of it is in the folder of this peer's keeper


class Announcer:
    """Call `start`, and `stop` at the end. Calls `on_answer` when a tracker has answered. For the event loop only."""

    def __init__(
        self,
        client: Trackers,
        peer_id: str,
        credentials: Credentials,
        events: TrackerEvents,
        on_answer: Callable[[], None],
    ) -> None:
        self._client = client
        self._peer_id = peer_id
        self.machine = machine_id()
        self._credentials = credentials
        self._events = events
        self._on_answer = on_answer
        self.own_addresses: list[str] = []  # URLs from the settings, or of this machine
        self._mapped_address: str | None = None  # URL of the port that the router forwards to this peer
        self.relayed_addresses: list[str] = []  # URLs of the tracker that passes connections on to this peer
        self._local_addresses: LocalAddresses | None = None  # None if the settings name the addresses
        self.revision = 0  # of the last announcement
        self.on_announced: Callable[[t.AnnounceAnswer], None] = lambda answer: None
        self._offered: dict[ShareKey, HeldPieces] = {}
        self._announced: dict[ShareKey, HeldPieces] = {}  # known to the trackers
        # Known to the trackers as soon as they answer the present announcement.
        self._announcing: dict[ShareKey, HeldPieces] = {}
        self._withdrawn: set[ShareKey] = set()  # no longer offered, but the trackers do not know that yet
        self._full_list_wanted = True  # the next announcement must list all shares, not only changes
        self._may_be_listed = False  # whether any announcement was sent; it may count even without an answer
        self._due = asyncio.Event()
        self._flushes: list[asyncio.Future[None]] = []  # one for each call of `flush` that waits
        self._task: asyncio.Task[None] | None = None

    @property
    def offered_count(self) -> int:
        return len(self._offered)

    def start(self) -> None:
        self._task = asyncio.create_task(self._keep_announcing())

    async def stop(self, *, leaving: bool) -> None:
        """Stop announcing. With `leaving`, tell the trackers that this peer offers nothing any more."""
        await cancel_and_wait(self._task)
        if leaving and self._may_be_listed:
            goodbye = t.AnnounceBody(addresses=[], facts=[], whole=True, leaving=True)
            with contextlib.suppress(TrackerError, TimeoutError):
                async with asyncio.timeout(GOODBYE_SECONDS_MAX):
                    await self._client.within(GOODBYE_SECONDS_MAX).announce(self._peer_id, goodbye)

    # --- addresses ------------------------------------------------------------------------------

    @property
    def addresses(self) -> list[str]:
        """The URLs under which other peers reach this one. They try them in this order."""
        room = limits.ADDRESSES_PER_PEER_MAX - len(self.relayed_addresses)
        if not self.relayed_addresses:
            return self.direct_addresses
        return [*self.direct_addresses[:room], *self.relayed_addresses]

    @property
    def direct_addresses(self) -> list[str]:
        """The URLs that need no relay."""
        if not self._mapped_address:
            return self.own_addresses
        addresses = list(dict.fromkeys([self._mapped_address, *self.own_addresses]))
        return addresses[: limits.ADDRESSES_PER_PEER_MAX]

    def set_mapped_address(self, address: str | None) -> None:
        if address != self._mapped_address:
            self._mapped_address = address
            self._due.set()

    def set_relayed_addresses(self, addresses: list[str]) -> None:
        """Announce the addresses of a relay at once, or that there is none any more."""
        if addresses != self.relayed_addresses:
            self.relayed_addresses = addresses
            self._due.set()

    async def follow_addresses(self, local_addresses: LocalAddresses) -> None:
        """Announce the local addresses of this machine, as they are at each announcement."""
        self._local_addresses = local_addresses
        await self._update_addresses()

    async def _update_addresses(self) -> None:
        if self._local_addresses is None:
            return
        addresses = await asyncio.to_thread(self._local_addresses.urls)
        if addresses != self.own_addresses:
            log.info("other peers can reach this one at: %s", ", ".join(addresses) or "no address")
            self.own_addresses = addresses

    # --- what is offered ------------------------------------------------------------------------

    def announce(self, key: ShareKey, pieces: int, *, complete: bool, kept: bool = False) -> None:
        """Announce a share, or that this peer has more pieces of it. Progress is announced with
        the next announcement, and all else at once."""
        before = self._offered.get(key)
        self._offered[key] = HeldPieces(pieces, complete, kept)
        self._withdrawn.discard(key)
        if before is None or (complete, kept) != (before.complete, before.kept) or key not in self._announced:
            self._due.set()

    def withdraw(self, key: ShareKey) -> None:
        """Tell the trackers that this peer does not offer a share any more."""
        if key in self._offered:
            self._forget(key)
            self._withdrawn.add(key)
            self._due.set()

    def forget_group(self, group: str) -> None:
        """Stop announcing the shares of a group. The trackers have removed them already."""
        for key in [key for key in self._offered if key.group == group]:
            self._forget(key)

    def _forget(self, key: ShareKey) -> None:
        # Also from the present announcement: if the share is offered again, it must be announced again.
        for shares in (self._offered, self._announced, self._announcing):
            shares.pop(key, None)

    def confirm(self, key: ShareKey) -> None:
        """Send an announcement soon if this peer offers the share, because the trackers reported that it left."""
        if key in self._offered:
            self._due.set()

    async def flush(self) -> None:
        """Return when all changes until now have been announced. Raises TrackerError if the trackers refuse the next
        announcement or do not answer it, or if the announcer has stopped."""
        assert self._task is not None, "call start first"
        announced: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._flushes.append(announced)
        self._due.set()
        try:
            await asyncio.wait({announced, self._task}, return_when=asyncio.FIRST_COMPLETED)
            if not announced.done():
                raise self._credentials.session_error or Unavailable(
                    "this peer has stopped its announcements"
                )
            announced.result()
        finally:
            announced.cancel()

    # --- announcing -----------------------------------------------------------------------------

    async def _keep_announcing(self) -> None:
        """Announce until the session ends."""
        failures, interval_seconds = 0, 0.0
        while True:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(interval_seconds):
                    await self._due.wait()
            await asyncio.sleep(GATHER_SECONDS)
            self._due.clear()
            flushes, self._flushes = self._flushes, []
            try:
                interval_seconds = await self._announce()
            except TrackerError as error:
                _resolve(flushes, error)
                if self._credentials.ended_session(error):
                    return
                if is_refusal(error):
                    log.warning("an announcement was refused: %s", error.message)
                    self._full_list_wanted = True
                    await self._credentials.try_to_certify()
                failures += 1
                if self._local_addresses is not None:
                    self._local_addresses.forget_trackers()
                interval_seconds = backoff_seconds(failures, RETRY_SECONDS, RETRY_SECONDS_MAX, _random)
            else:
                failures = 0
                _resolve(flushes, None)

    async def _announce(self) -> float:
        """Send one announcement, with all changes or with the full list. Return the seconds until the next
        announcement, if nothing changes before."""
        await self._update_addresses()
        full_list = self._full_list_wanted
        announcing = self._announcing = dict(self._offered)
        withdrawn = set(self._withdrawn)
        facts = [
            _fact(key, held)
            for key, held in announcing.items()
            if full_list or self._announced.get(key) != held
        ]
        if not full_list:
            facts += [_fact(key, HeldPieces(0, False), gone=True) for key in withdrawn]
        self._may_be_listed = True
        # At least one announcement, even without changes: it renews the lease.
        for start in range(0, max(len(facts), 1), limits.FACTS_PER_ANNOUNCE_MAX):
            body = t.AnnounceBody(
                addresses=self.addresses,
                facts=facts[start : start + limits.FACTS_PER_ANNOUNCE_MAX],
                whole=full_list and start == 0,
            )
            answer = await self._client.announce(self._peer_id, body, self.machine)
            for dropped in answer.dropped:
                key = ShareKey(dropped.group, dropped.name, dropped.manifest_id)
                if key in announcing:
                    self._forget(key)
                    self._events.share_rejected(key, dropped.reason)
        self.revision = max(self.revision, answer.revision)
        self._on_answer()
        self.on_announced(answer)
        self._announced = announcing
        self._withdrawn -= withdrawn
        self._full_list_wanted = answer.whole_wanted
        if self._full_list_wanted:
            return 0.0
        interval_seconds = answer.announce_seconds * _random.uniform(0.7, 1.0)
        if any(not held.complete or self._announced.get(key) != held for key, held in self._offered.items()):
            return min(interval_seconds, PROGRESS_SECONDS)
        return interval_seconds


_random = random.Random()  # noqa: S311 - jitter


def _fact(key: ShareKey, held: HeldPieces, *, gone: bool = False) -> t.FactBody:
    group, name, manifest_id = key
    return t.FactBody(
        group=group,
        name=name,
        manifest_id=manifest_id,
        pieces=held.pieces,
        complete=held.complete,
        gone=gone,
        kept=held.kept,
    )


def _resolve(flushes: list[asyncio.Future[None]], error: TrackerError | None) -> None:
    for flush in flushes:
        if flush.done():
            continue
        if error is None:
            flush.set_result(None)
        else:
            flush.set_exception(error)
