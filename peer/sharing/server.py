"""The piece server: the requests of other peers for manifests, pieces and swarm connections (`docs/reference/peer-protocol.md`).

The engine (`session/engine.py`) starts it. It owns the routes and the order of the checks. The token is checked first,
and only then whether this peer has the content, so that peers outside the group learn nothing. A request for a piece
waits for an upload slot (`strategy/upload_slots.py`). `swarm/authorization.py` checks the token,
`strategy/seed_picker.py` picks pieces, `uploads.py` sends the bytes, and `listener.py` limits the connections.
"""

from __future__ import annotations

import asyncio
import itertools
import re
import socket
import ssl
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import Executor
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import msgspec
import orjson
from aiohttp import web

from cluster.api.network.abort import abort
from cluster.api.network.addresses import HELLO_PATH
from cluster.api.tokens import Claims
from peer.bitfield import BitfieldError, PieceSet, from_wire
from peer.sharing.listener import LimitedServer
from peer.sharing.uploads import Uploads
from peer.storage.content import SourceChangedError
from peer.strategy.upload_slots import Busy, UploadSlots
from peer.swarm.authorization import AccessRefusedError, Authorizer
from peer.swarm.messages import SWARM_PATH, NextBody
from peer.swarm.swarm import Swarm, Swarms

QUEUE_SECONDS_MAX: Final = 8.0
BODY_SECONDS_MAX: Final = 10.0
IDLE_SECONDS_MAX: Final = 90.0  # then a connection without requests is closed
MANIFESTS_MAX: Final = 32  # sent at once; they need no slot, so a new downloader does not wait behind pieces
MANIFESTS_PER_USER_MAX: Final = 8
DOUBTS_MAX: Final = 2  # pieces that are hashed at once because other peers received them wrong
DOUBTS_PER_USER_MAX: Final = 4  # waiting included
_RANGE: Final = re.compile(r"bytes=(\d{1,12})-(\d{1,12})?")

_Route = Callable[[web.BaseRequest, str, int], Awaitable[web.StreamResponse]]


class _Refusal(Exception):
    """An answer other than success. `queue`: how many requests wait for a slot."""

    def __init__(
        self, status: int, code: str, message: str, retry_after_seconds: float | None = None, queue: int = 0
    ) -> None:
        super().__init__(message)
        self.status = status
        self.code = code
        self.message = message
        self.retry_after_seconds = retry_after_seconds
        self.queue = queue


class PieceServer:
    """Serves the swarms of this peer. `source_changed` is called when a file of a swarm has changed since it was shared.
    `find_damage` hashes a piece on the disk, and returns whether it is wrong. `connect` opens a swarm connection."""

    def __init__(
        self,
        *,
        peer_id: str,
        swarms: Swarms,
        authorizer: Authorizer,
        executor: Executor,
        manifest_file: Callable[[str], Path],
        source_changed: Callable[[Swarm, SourceChangedError], None],
        find_damage: Callable[[Swarm, int], Awaitable[bool]],
        connect: Callable[[web.BaseRequest, Swarm, Claims], Awaitable[web.StreamResponse]],
    ) -> None:
        self.slots = UploadSlots()
        self.uploads = Uploads(
            seconds_left=authorizer.seconds_left,
            executor=executor,
            source_changed=source_changed,
            slots=self.slots,
        )
        self._peer_id = peer_id
        self._swarms = swarms
        self._authorizer = authorizer
        self._manifest_file = manifest_file
        self._connect = connect
        self._find_damage = find_damage
        self._doubts: Counter[str] = Counter()  # pieces to hash, by the user who received them wrong
        self._doubt_turns = asyncio.Semaphore(DOUBTS_MAX)
        self._loop = asyncio.get_running_loop()
        self._tickets = itertools.count(1)
        self._waiting: dict[int, asyncio.Future[None]] = {}  # requests that wait for a slot, by ticket
        self._manifests_sent: Counter[str] = Counter()  # now, by user
        # By method, resource of the swarm, and whether a piece's index follows.
        self.routes: dict[tuple[str, str, bool], _Route] = {
            ("GET", "manifest", False): self._send_manifest,
            ("GET", "pieces", True): self._send_piece,
            ("POST", "next", False): self._send_next,
            ("GET", "link", False): self._open_connection,
            ("POST", "wrong", True): self._hear_of_wrong_piece,
        }
        self._runner: web.ServerRunner | None = None
        self._http: LimitedServer | None = None

    async def start(self, host: str, port: int, tls: ssl.SSLContext | None) -> tuple[str, int]:
        """Listen; returns the address in use. Raises OSError."""
        # aiohttp's server without its application, which is slower, and not needed for so few routes.
        self._http = LimitedServer(
            self._answer,
            tls=tls,
            handler_cancellation=True,
            access_log=None,
            keepalive_timeout=IDLE_SECONDS_MAX,
        )
        self._runner = web.ServerRunner(self._http, shutdown_timeout=0.5)
        await self._runner.setup()
        return await self._http.listen(host, port)

    def serve_relayed(self, opened: socket.socket, caller: str) -> None:
        """Serve a connection that a relay passes on. `caller` is the IP address of the other side."""
        if self._http is not None:
            self._http.add_relayed(opened, caller)

    def close_relayed(self) -> None:
        """Close the connections through a relay, each after its present answer. The other peers then connect directly."""
        if self._http is not None:
            self._http.close_relayed()

    async def stop(self) -> None:
        if self._http is not None:
            await self._http.stop_listening()
        # Cancel these requests before the uploads end, which would free slots for them.
        for waiting in self._waiting.values():
            waiting.cancel()
        self.uploads.stop()
        if self._runner is not None:
            await self._runner.cleanup()

    @property
    def connections(self) -> list[web.RequestHandler]:
        """The open connections."""
        return self._http.connections if self._http is not None else []

    # --- rights ---------------------------------------------------------------------------------

    def recheck(self) -> None:
        """End every upload whose right was withdrawn."""
        self.uploads.recheck(self._is_allowed)

    def _is_allowed(self, claims: Claims, manifest_id: str) -> bool:
        """Whether a request that was admitted would still be."""
        swarm = self._swarms.offered_to(claims, manifest_id)
        return (
            swarm is not None
            and claims.peer_id not in swarm.banned
            and self._authorizer.allows(claims, manifest_id)
        )

    def _authenticate(self, request: web.BaseRequest) -> Claims:
        """Return the claims of a request's token, which must belong to the peer that TLS proved. Raises _Refusal."""
        assert self._http is not None
        peer_id = self._http.peer_id_of(request.protocol)
        if peer_id == "":
            raise _Refusal(403, "not-a-peer", "The certificate is not a peer's.")
        header = request.headers.get("Authorization", "")
        token = header.removeprefix("Bearer ") if header.startswith("Bearer ") else None
        try:
            claims = self._authorizer.check(token, peer_id)
        except AccessRefusedError as refused:
            raise _Refusal(refused.status, refused.code, refused.message) from refused
        self._http.prove(request.protocol, claims.user)
        return claims

    def _admit(self, request: web.BaseRequest, manifest_id: str) -> tuple[Claims, Swarm]:
        """Return the claims of a request's sender, and the swarm. Raises _Refusal if the sender may not have it."""
        claims = self._authenticate(request)
        swarm = self._swarms.offered_to(claims, manifest_id)
        if swarm is None:
            raise _not_held()
        if not self._authorizer.allows(claims, manifest_id):
            raise _Refusal(403, "withdrawn", "The right was withdrawn.")
        if claims.peer_id in swarm.banned:
            raise _Refusal(403, "banned", "This peer sent wrong pieces.")
        if swarm.withdrawn_reason:
            raise _source_changed()
        return claims, swarm

    # --- routes ---------------------------------------------------------------------------------

    async def _answer(self, request: web.BaseRequest) -> web.StreamResponse:
        """Handle a request: aiohttp calls this."""
        try:
            return await self._route(request)
        except _Refusal as refusal:
            return _refuse(refusal)
        except SourceChangedError:
            return _refuse(_piece_not_held())  # the catalog finds out which pieces are left
        except (TimeoutError, OSError):
            if request.transport is not None:
                abort(request.transport)
            return web.Response(status=503)

    async def _route(self, request: web.BaseRequest) -> web.StreamResponse:
        match = SWARM_PATH.fullmatch(request.raw_path)
        if match is not None:
            manifest_id, resource, index = match.groups()
            route = self.routes.get((request.method, resource, index is not None))
            if route is not None:
                await self._authorizer.wait_while_held(self._authenticate(request).group)
                return await route(request, manifest_id, int(index or 0))
        elif (request.method, request.raw_path) == ("GET", HELLO_PATH):
            return _json(200, {"peer_id": self._peer_id})
        self._authenticate(request)  # only members of a group learn which paths exist
        raise _Refusal(404, "no-such-path", "There is nothing here.")

    async def _send_manifest(
        self, request: web.BaseRequest, manifest_id: str, index: int
    ) -> web.StreamResponse:
        claims, swarm = self._admit(request, manifest_id)
        file = self._manifest_file(swarm.manifest_id)
        if not file.is_file():
            raise _not_held()
        user = claims.user
        if (
            self._manifests_sent[user] >= MANIFESTS_PER_USER_MAX
            or self._manifests_sent.total() >= MANIFESTS_MAX
        ):
            raise _Refusal(429, "busy", "Too many manifests are being sent.", 1.0)
        self._manifests_sent[user] += 1
        try:
            return await self.uploads.send_manifest(request, claims, manifest_id, file)
        finally:
            self._manifests_sent[user] -= 1
            self._manifests_sent += Counter()  # removes zeros

    async def _send_piece(self, request: web.BaseRequest, manifest_id: str, index: int) -> web.StreamResponse:
        claims, swarm = self._admit(request, manifest_id)
        _check_piece(swarm, index)
        start, length, status = _range(request, swarm.manifest.layout.piece_length(index))
        async with self._slot(claims):
            # Check again: rights may have changed while the request waited.
            claims, swarm = self._admit(request, manifest_id)
            _check_piece(swarm, index)
            return await self.uploads.send_piece(request, claims, swarm, index, (start, length), status)

    async def _send_next(self, request: web.BaseRequest, manifest_id: str, _: int) -> web.StreamResponse:
        """Send one piece of those that the other peer wants. This peer picks it."""
        claims, swarm = self._admit(request, manifest_id)
        async with asyncio.timeout(BODY_SECONDS_MAX):
            body = await request.read()
        wanted_mask = _decode_next(body, swarm)
        async with self._slot(claims):
            # Check again: rights may have changed while the request waited.
            claims, swarm = self._admit(request, manifest_id)
            index = swarm.seed_picker.pick(claims.peer_id, wanted_mask, self._loop.time())
            if index is None:
                return web.Response(status=204)
            length = swarm.manifest.layout.piece_length(index)
            return await self.uploads.send_piece(request, claims, swarm, index, (0, length), 200)

    async def _open_connection(
        self, request: web.BaseRequest, manifest_id: str, _: int
    ) -> web.StreamResponse:
        claims, swarm = self._admit(request, manifest_id)
        return await self._connect(request, swarm, claims)

    async def _hear_of_wrong_piece(
        self, request: web.BaseRequest, manifest_id: str, index: int
    ) -> web.StreamResponse:
        """Hash a piece that the other peer received wrong. Answer 204 if this peer's disk is at fault, else 409."""
        claims, swarm = self._admit(request, manifest_id)
        if index >= swarm.manifest.pieces:
            raise _piece_not_held()
        if not swarm.has(index):
            return web.Response(status=204)  # found already
        user = claims.user
        if self._doubts[user] >= DOUBTS_PER_USER_MAX:
            raise _Refusal(429, "busy", "Too many pieces are being checked.", 1.0)
        self._doubts[user] += 1
        try:
            async with self._doubt_turns:
                if swarm.has(index) and not await self._find_damage(swarm, index):
                    raise _Refusal(409, "piece-right", "The piece is right on this peer's disk.")
        finally:
            self._doubts[user] -= 1
            self._doubts += Counter()  # removes zeros
        return web.Response(status=204)

    # --- slots ----------------------------------------------------------------------------------

    @asynccontextmanager
    async def _slot(self, claims: Claims) -> AsyncIterator[None]:
        """Context manager for an upload slot; waits until it is granted. Raises _Refusal (429)."""
        ticket = next(self._tickets)
        granted = self.slots.request(claims.peer_id, ticket, self._loop.time(), user=claims.user)
        if isinstance(granted, Busy):
            raise _busy(granted)
        try:
            if not granted:
                waiting = self._waiting[ticket] = self._loop.create_future()
                try:
                    async with asyncio.timeout(QUEUE_SECONDS_MAX):
                        await waiting
                except TimeoutError:
                    retry_after_seconds = self.slots.retry_after_seconds(claims.peer_id, self._loop.time())
                    raise _busy(Busy(retry_after_seconds, 0)) from None
            yield
        finally:
            self._waiting.pop(ticket, None)
            self.release_slot(ticket)

    def release_slot(self, ticket: int) -> None:
        """Give the slot of a ticket to the next request."""
        for granted in self.slots.release(ticket, self._loop.time()):
            if not self._waiting[granted].done():  # a cancelled request releases its slot itself
                self._waiting[granted].set_result(None)


def _refuse(refusal: _Refusal) -> web.Response:
    body: dict[str, object] = {"code": refusal.code, "detail": refusal.message}
    if refusal.retry_after_seconds is None:
        return _json(refusal.status, body)
    body |= {"retry_after_seconds": refusal.retry_after_seconds, "queue": refusal.queue}
    response = _json(refusal.status, body)
    response.headers["Retry-After"] = str(max(1, round(refusal.retry_after_seconds)))
    return response


def _busy(busy: Busy) -> _Refusal:
    return _Refusal(429, "busy", "All upload slots are taken.", busy.retry_after_seconds, busy.queue)


def _not_held() -> _Refusal:
    return _Refusal(404, "not-held", "This peer does not hold that for this group.")


def _piece_not_held() -> _Refusal:
    return _Refusal(404, "piece-not-held", "This peer does not have that piece.")


def _source_changed() -> _Refusal:
    return _Refusal(410, "withdrawn-source", "This share was withdrawn: its source changed or is gone.")


def _check_piece(swarm: Swarm, index: int) -> None:
    """Raise _Refusal unless this peer has the piece."""
    if index >= swarm.manifest.pieces or not swarm.has(index):
        raise _piece_not_held()


def _decode_next(body: bytes, swarm: Swarm) -> PieceSet:
    """Return the pieces that the body of `POST .../next` asks for. Raises _Refusal."""
    try:
        return from_wire(msgspec.msgpack.decode(body, type=NextBody).want, swarm.manifest.pieces)
    except (msgspec.DecodeError, BitfieldError) as error:
        raise _Refusal(400, "bad-body", f"The body is not what it must be: {error}.") from error


def _json(status: int, body: object) -> web.Response:
    return web.Response(status=status, body=orjson.dumps(body), content_type="application/json")


def _range(request: web.BaseRequest, piece_length: int) -> tuple[int, int, int]:
    """Return the start, length and HTTP status for the part of a piece that a request asks for (RFC 9110, section 14).
    A header that is not one simple range is ignored, as the RFC allows. Raises _Refusal."""
    match = _RANGE.fullmatch(request.headers.get("Range", ""))
    if match is None:
        return 0, piece_length, 200
    first, last = match.groups()
    start, end = int(first), min(int(last) + 1 if last else piece_length, piece_length)
    if start >= end:
        raise _Refusal(416, "bad-range", f"The piece has {piece_length} bytes.")
    return start, end - start, 206
