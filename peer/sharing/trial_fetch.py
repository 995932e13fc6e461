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
from typing import Final

import orjson

from peer.api import State
from peer.home.state_db import ShareRecord
from peer.manifest import piece_digest
from peer.sharing.catalog import ShareCatalog, SharingContext
from peer.swarm.client import Endpoint, FetchError, PeerClient, Request
from peer.swarm.messages import swarm_path
from peer.swarm.swarm import Swarm

log = logging.getLogger("trimaran.peer.sharing")

RETRY_SECONDS: Final = 30.0  # before the first trial, so that short commands make none; and after a failure
AGAIN_SECONDS: Final = 6 * 3600.0  # after a success; a trial wakes a sleeping disk
_LOOPBACK: Final = {"0.0.0.0": "127.0.0.1", "[::]": "[::1]"}  # noqa: S104 - by the host that means all addresses


class TrialFetch:
    """For the event loop only. `tls` returns the context for connections to peers; None in an insecure cluster."""

    def __init__(
        self, context: SharingContext, catalog: ShareCatalog, tls: Callable[[], ssl.SSLContext] | None
    ) -> None:
        self._context = context
        self._catalog = catalog
        self._tls = tls
        self.report = ""  # the result of the last trial, as a sentence for the user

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
        offered = self._offered()
        if not offered or len(self._context.server.uploads):  # running uploads keep the whole upload limit
            self.report = ""
            return False
        record, swarm, token = secrets.choice(offered)
        index = secrets.randbelow(swarm.manifest.pieces)
        fault = await self._fetch(url, swarm, index, token)
        result = f"failed: {fault}" if fault else "succeeded"
        report = f"A trial fetch of one piece of {record.group}/{record.name} {result}."
        if report != self.report:
            log.log(logging.WARNING if fault else logging.INFO, "%s", report)
        self.report = report
        if fault:
            with suppress(OSError):  # this process cannot open more files now
                await self._catalog.find_damage(swarm, index)
        return not fault

    def _offered(self) -> list[tuple[ShareRecord, Swarm, str]]:
        """Return the complete shares that have a piece, each with its swarm and the token of its group."""
        return [
            (record, swarm, token)
            for record in self._catalog.records.values()
            if record.state is State.COMPLETE
            and record.size_bytes
            and (swarm := self._context.swarms.get(record.manifest_id))
            and (token := self._context.agent.credentials.token(record.group))
        ]

    async def _fetch(self, url: str, swarm: Swarm, index: int, token: str) -> str:
        """Fetch a piece over a new connection. Return what went wrong, or ""."""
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
        if answer.status != HTTPStatus.OK:
            with suppress(orjson.JSONDecodeError):
                return str(orjson.loads(answer.body)["detail"]).removesuffix(".")
            return f"the piece server answered with status {answer.status}"
        digest = await asyncio.to_thread(piece_digest(layout.algorithm), piece)
        return "" if digest == swarm.manifest.digest(index) else "its bytes were wrong"
