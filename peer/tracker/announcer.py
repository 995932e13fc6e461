"""The announcer: tells the trackers which files this peer offers, and whether it has all of each. Progress is not told.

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
from state_machine.outcomes import DROP_MESSAGES
from state_machine.state.rows import swarm_key

log = logging.getLogger("trimaran.peer.trackers")

GATHER_SECONDS: Final = 0.05  # changes within this time go into one announcement
RETRY_SECONDS: Final = 0.5
RETRY_SECONDS_MAX: Final = 10.0
GOODBYE_SECONDS_MAX: Final = 2.0


class Offered(Struct, frozen=True, gc=False):
    """What this peer has of one version of a file."""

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
        self.on_forgotten: Callable[[], None] = lambda: None  # the trackers had given this peer up
        self._offered: dict[ShareKey, Offered] = {}
        # Offered, changed or withdrawn since the last announcement began.
        self._changed: set[ShareKey] = set()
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

    def announce(self, key: ShareKey, *, complete: bool, kept: bool = False) -> None:
        """Announce a share, unless the trackers know it like this."""
        if self._offered.get(key) != (held := Offered(complete, kept)):
            self._offered[key] = held
            self._changed.add(key)
            self._due.set()

    def withdraw(self, key: ShareKey) -> None:
        """Tell the trackers that this peer does not offer a share any more."""
        if self._offered.pop(key, None) is not None:
            self._changed.add(key)
            self._due.set()

    def forget_group(self, group: str) -> None:
        """Stop announcing the shares of a group. The trackers have removed them already."""
        for key in [key for key in self._offered if key.group == group]:
            del self._offered[key]
            self._changed.discard(key)

    def confirm(self) -> None:
        """Send an announcement soon, because members have reported that they cannot reach this peer."""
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
        is_list, changed, self._changed = self._full_list_wanted, self._changed, set()
        self._may_be_listed = True
        try:
            answer = await self._send(list(self._offered if is_list else changed), is_list=is_list)
        except TrackerError:
            self._changed |= changed
            raise
        self.revision = max(self.revision, answer.revision)
        self._on_answer()
        self.on_announced(answer)
        if answer.whole_wanted:
            self.on_forgotten()
        self._full_list_wanted = answer.whole_wanted
        return 0.0 if answer.whole_wanted else answer.announce_seconds * _random.uniform(0.7, 1.0)

    async def _send(self, keys: list[ShareKey], *, is_list: bool) -> t.AnnounceAnswer:
        """Send what this peer has of these shares; see `AnnounceBody`. Without any, that still renews the lease."""
        size, after = limits.FACTS_PER_ANNOUNCE_MAX, ""
        if is_list and len(keys) > size:
            keys.sort(key=lambda key: swarm_key(*key))
        for start in range(0, max(len(keys), 1), size):
            part = keys[start : start + size]
            until = swarm_key(*part[-1]) if is_list and start + size < len(keys) else ""
            facts = [_fact(key, self._offered.get(key)) for key in part]
            body = t.AnnounceBody(
                addresses=self.addresses, facts=facts, whole=is_list and start == 0, machine=self.machine
            )
            answer = await self._client.announce(self._peer_id, body, after=after, until=until)
            after = until
            for dropped in answer.dropped:
                key = ShareKey(dropped.group, dropped.name, dropped.manifest_id)
                # What was offered again meanwhile is announced again.
                if key not in self._changed and self._offered.pop(key, None) is not None:
                    self._events.share_rejected(key, DROP_MESSAGES.get(dropped.reason, dropped.reason))
        return answer


_random = random.Random()  # noqa: S311 - jitter


def _fact(key: ShareKey, held: Offered | None) -> t.FactBody:
    group, name, manifest_id = key
    return t.FactBody(
        group=group,
        name=name,
        manifest_id=manifest_id,
        complete=held is not None and held.complete,
        gone=held is None,
        kept=held is not None and held.kept,
    )


def _resolve(flushes: list[asyncio.Future[None]], error: TrackerError | None) -> None:
    for flush in flushes:
        if flush.done():
            continue
        if error is None:
            flush.set_result(None)
        else:
            flush.set_exception(error)
