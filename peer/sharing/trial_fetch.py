"""The trial fetch: this peer fetches one piece of one share from its own piece server, as another member would.

The engine (`session/engine.py`) runs it, and `ps`, `status` and the log show the result. The dial-back of a tracker
(`tracker/reachability.py`) tries the network. The trial fetch tries the rest: the certificate, the token, and the disk. A tracker cannot do that, because it has no right to any file.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import ssl
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus
from typing import Final, NamedTuple

import msgspec
import orjson

from peer.home.records import Offer
from peer.sharing.catalog import Holding, SharingContext
from peer.swarm.client import Endpoint, FetchError, PeerClient, Request
from peer.swarm.messages import PieceBody, swarm_path

log = logging.getLogger("trimaran.peer.sharing")

RETRY_SECONDS: Final = 30.0  # before the first trial, so that short commands make none; and after a failure
AGAIN_SECONDS: Final = 6 * 3600.0  # after a success; a trial wakes a sleeping disk
_LOOPBACK: Final = {"0.0.0.0": "127.0.0.1", "[::]": "[::1]"}  # noqa: S104 - by the host that means all addresses


class _Trial(NamedTuple):
    offer: Offer
    fault: str  # "" after a success

    def __str__(self) -> str:
        result = f"failed: {self.fault}" if self.fault else "succeeded"
        return f"This peer has tested itself: sending one piece of {self.offer.group.name}/{self.offer.name} {result}."


class TrialFetch:
    """For the event loop only. `tls` returns the context for connections to peers; None in an insecure cluster."""

    def __init__(self, context: SharingContext, tls: Callable[[], ssl.SSLContext] | None) -> None:
        self._context = context
        self._catalog = context.catalog
        self._tls = tls
        self._last: _Trial | None = None

    @property
    def report(self) -> str:
        """The result of the last trial, as a sentence for the user; "" if its share is no longer offered."""
        if self._last is None or not self._is_offered(self._last.offer):
            return ""
        return str(self._last)

    async def run(self, listen_address: str) -> None:
        """Make trials until cancelled. `listen_address` is the `HOST:PORT` of the piece server."""
        host, _, port = listen_address.rpartition(":")
        url = f"{'https' if self._tls else 'http'}://{_LOOPBACK.get(host, host)}:{port}"
        while True:
            await asyncio.sleep(RETRY_SECONDS)
            if await self._try_one_share(url):
                await asyncio.sleep(AGAIN_SECONDS)

    async def _try_one_share(self, url: str) -> bool:
        """Return whether a piece arrived right."""
        if len(self._context.server.uploads):  # they keep the whole upload limit, and show that serving works
            self._last = None
            return False
        offered = list(filter(self._is_offered, self._catalog.all_offers()))
        if not offered:
            return False
        offer = secrets.choice(offered)
        fault = await self._fetch(url, offer)
        if fault is None:
            return False
        if (trial := _Trial(offer, fault)) != self._last:
            log.log(logging.WARNING if fault else logging.INFO, "%s", trial)
        self._last = trial
        return not fault

    def _is_offered(self, offer: Offer) -> bool:
        """Whether members should be able to get a piece of this version now."""
        credentials = self._context.agent.credentials
        return (
            offer in self._catalog.offers(offer.group, offer.name)
            and self._catalog.holding(offer) is Holding.WHOLE
            and offer.pieces > 0
            and credentials.token(offer.group.name) is not None
            and credentials.session_error is None
        )

    async def _fetch(self, url: str, offer: Offer) -> str | None:
        """Fetch a piece over a new connection. Return what went wrong, or ""; None if it is not offered any more.

        The server hashes what it reads. If it finds damage, the catalog inspects the copy, and `ps` shows the result.
        """
        request = Request(
            swarm_path(offer.manifest_id, f"pieces/{secrets.randbelow(offer.pieces)}"),
            self._context.agent.credentials.token(offer.group.name) or "",
            lambda answer: memoryview(bytearray(answer.length)),
            msgspec.msgpack.encode(PieceBody(compress=False)),
        )
        client = PeerClient(tls=self._tls)
        try:
            answer = await client.request(Endpoint(self._context.peer_id, (url,)), request)
        except FetchError as error:
            return str(error)
        finally:
            await client.close()
        if answer.status == HTTPStatus.NOT_FOUND:
            return None
        if answer.status != HTTPStatus.OK:
            with suppress(orjson.JSONDecodeError):
                return str(orjson.loads(answer.body)["detail"]).removesuffix(".")
            return f"the piece server answered with status {answer.status}"
        return ""
