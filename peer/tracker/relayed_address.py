"""The relayed address: that of a tracker which passes connections on to this peer, while nobody can connect to it.

`reachability.py` says whether this peer needs one. The peer keeps a request open to one tracker, which reports each
connection on it. The peer then opens a connection to that tracker, and serves it like one that it has accepted. If the
tracker fails, another one takes its place (`cluster/service/peers/relay.py` is the other side).
"""

from __future__ import annotations

import asyncio
import logging
import random
import socket
from typing import Final
from urllib.parse import urlsplit

from cluster.api import types as t
from cluster.api.network.addresses import host_and_port
from cluster.api.network.backoff import backoff_seconds
from cluster.api.tasks import cancel_and_wait
from cluster.client.errors import TrackerError
from peer.tracker.announcer import Announcer
from peer.tracker.events import TrackerEvents
from peer.tracker.local_addresses import is_loopback
from peer.tracker.trackers import Trackers

log = logging.getLogger("trimaran.peer.trackers")

CONNECT_SECONDS: Final = 5.0
RETRY_SECONDS: Final = 0.5
RETRY_SECONDS_MAX: Final = 60.0
# The relay is needed soon after the user has joined a group, and after a tracker has returned.
SOON_CODES: Final = ("denied", "cluster-unavailable")
SOON_SECONDS_MAX: Final = 5.0


class RelayedAddress:
    """For the event loop only. `want` it or not, and `stop` it at the end."""

    def __init__(self, client: Trackers, peer_id: str, announcer: Announcer, events: TrackerEvents) -> None:
        self._client = client
        self._peer_id = peer_id
        self._announcer = announcer
        self._events = events
        self._keeping: asyncio.Task[None] | None = None
        self._answering: set[asyncio.Task[None]] = set()
        self._retry_seconds_max = RETRY_SECONDS_MAX
        self.error: str | None = None  # why no tracker passes connections on, and what to do

    @property
    def url(self) -> str | None:
        return next(iter(self._announcer.relayed_addresses), None)

    def want(self, is_wanted: bool) -> None:
        """Get an address and keep it, or give it up."""
        if is_wanted and self._keeping is None:
            self._keeping = asyncio.create_task(self._keep())
        elif not is_wanted and self._keeping is not None:
            self._keeping.cancel()
            self._keeping = None
            self._announcer.set_relayed_addresses([])
            self._events.relay_ended()

    async def stop(self) -> None:
        await cancel_and_wait(*self._answering, self._keeping)

    async def _keep(self) -> None:
        """Use one tracker after the other, each for as long as it answers."""
        failures = 0
        last = None  # the tracker that failed last is asked last
        while True:
            trackers = self._client.trackers
            random.shuffle(trackers)
            for tracker in sorted(trackers, key=lambda each: each == last):
                if await self._use(tracker):
                    failures, last = 0, tracker
                    break
            else:
                self._announcer.set_relayed_addresses([])
                failures += 1
                await asyncio.sleep(backoff_seconds(failures, RETRY_SECONDS, self._retry_seconds_max))

    async def _use(self, tracker: str) -> bool:
        """Have a tracker pass connections on, until it fails. Return whether it ever did."""
        is_used = False
        try:
            async for message in self._client.relay_peer(tracker, self._peer_id):
                if message.address:
                    is_used, self.error = True, None
                    log.info("%s passes the connections of other peers on to this one", message.address)
                    # A tracker behind a router has one address outside, and another in its own network.
                    dialled = [] if is_loopback(urlsplit(tracker).hostname or "") else [tracker]
                    self._announcer.set_relayed_addresses(list(dict.fromkeys([*dialled, message.address])))
                if message.ticket:
                    answering = asyncio.create_task(self._answer(tracker, message))
                    self._answering.add(answering)
                    answering.add_done_callback(self._answering.discard)
        except TrackerError as error:
            self.error = f"{error.message} {error.hint}".strip()
            self._retry_seconds_max = SOON_SECONDS_MAX if error.code in SOON_CODES else RETRY_SECONDS_MAX
            log.info("a tracker passes no connections on: %s", error.message)
        return is_used

    async def _answer(self, tracker: str, message: t.RelayMessage) -> None:
        """Open a connection for one that the tracker has reported, and serve it."""
        try:
            host, port = host_and_port(tracker)
            opened = await asyncio.to_thread(socket.create_connection, (host, port), CONNECT_SECONDS)
            opened.sendall(message.ticket.encode())  # fits into the buffer of a new connection
        except (OSError, ValueError) as error:
            log.info("a connection from the relay %s failed: %s", tracker, error)
            return
        opened.setblocking(False)
        self._events.relayed(opened, message.caller)
