"""The trial fetch: this peer fetches one piece of one share from its own piece server, as another member would.

The engine (`session/engine.py`) runs it, and `ps`, `status` and the log show the result. The dial-back of a tracker
(`tracker/reachability.py`) tries the network. The trial fetch tries the rest: the certificate, the token, the disk and
the hash. A tracker cannot do that, because it has no right to any file.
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

import orjson

from peer.home.state_db import ShareKey
from peer.manifest import piece_digest
from peer.sharing.catalog import ShareCatalog, SharingContext
from peer.swarm.client import Endpoint, FetchError, PeerClient, Request
from peer.swarm.messages import swarm_path
from peer.swarm.swarm import Swarm
from trimaran.reports import State

log = logging.getLogger("trimaran.peer.sharing")

RETRY_SECONDS: Final = 30.0  # before the first trial, so that short commands make none; and after a failure
AGAIN_SECONDS: Final = 6 * 3600.0  # after a success; a trial wakes a sleeping disk
_LOOPBACK: Final = {"0.0.0.0": "127.0.0.1", "[::]": "[::1]"}  # noqa: S104 - by the host that means all addresses


class _Trial(NamedTuple):
    key: ShareKey
    fault: str  # "" after a success

    def __str__(self) -> str:
        result = f"failed: {self.fault}" if self.fault else "succeeded"
        return f"This peer has tested itself: sending one piece of {self.key.group}/{self.key.name} {result}."


class TrialFetch:
    """For the event loop only. `tls` returns the context for connections to peers; None in an insecure cluster."""

    def __init__(
        self, context: SharingContext, catalog: ShareCatalog, tls: Callable[[], ssl.SSLContext] | None
    ) -> None:
        self._context = context
        self._catalog = catalog
        self._tls = tls
        self._last: _Trial | None = None

    @property
    def report(self) -> str:
        """The result of the last trial, as a sentence for the user; "" if its share is no longer offered."""
        if self._last is None or not self._is_offered(self._last.key):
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
        offered = list(filter(self._is_offered, self._catalog.records))
        if not offered:
            return False
        key = secrets.choice(offered)
        swarm = self._context.swarms.get(self._catalog.records[key].swarm_key)
        assert swarm is not None
        index = secrets.randbelow(swarm.manifest.pieces)
        fault = await self._fetch(url, swarm, index, self._context.agent.credentials.token(key.group) or "")
        if fault is None:
            return False
        if (trial := _Trial(key, fault)) != self._last:
            log.log(logging.WARNING if fault else logging.INFO, "%s", trial)
        self._last = trial
        if fault:
            with suppress(OSError):  # this process cannot open more files now
                await self._catalog.find_damage(swarm, index)
        return not fault

    def _is_offered(self, key: ShareKey) -> bool:
        """Whether members should be able to get a piece of this share now."""
        record, credentials = self._catalog.records.get(key), self._context.agent.credentials
        return (
            record is not None
            and record.state is State.COMPLETE
            and record.size_bytes > 0
            and self._context.swarms.get(record.swarm_key) is not None
            and credentials.token(record.group) is not None
            and credentials.session_error is None
        )

    async def _fetch(self, url: str, swarm: Swarm, index: int, token: str) -> str | None:
        """Fetch a piece over a new connection. Return what went wrong, or "".

        Return None if the piece was withdrawn meanwhile. The catalog then inspects the share, and `ps` shows its result.
        """
        layout = swarm.manifest.layout
        piece = memoryview(bytearray(layout.piece_length(index)))
        request = Request(swarm_path(swarm.manifest_id, f"pieces/{index}"), token, lambda _: piece)
        client = PeerClient(tls=self._tls)
        try:
            answer = await client.request(Endpoint(self._context.peer_id, (url,)), request)
        except FetchError as error:
            return str(error)
        finally:
            await client.close()
        if answer.status in (HTTPStatus.NOT_FOUND, HTTPStatus.GONE):
            return None
        if answer.status != HTTPStatus.OK:
            with suppress(orjson.JSONDecodeError):
                return str(orjson.loads(answer.body)["detail"]).removesuffix(".")
            return f"the piece server answered with status {answer.status}"
        digest = await asyncio.to_thread(piece_digest(layout.algorithm), piece)
        return "" if digest == swarm.manifest.digest(index) else "its bytes were wrong"
