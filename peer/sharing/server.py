"""The piece server: the requests of other peers for manifests, chunk lists, pieces and swarm connections (`docs/reference/peer-protocol.md`).

The engine (`session/engine.py`) starts it. It owns the routes and the order of the checks. The token is checked first,
and only then whether this peer has the content, so that peers outside the group learn nothing. A request for a piece
waits for an upload slot (`strategy/upload_slots.py`). `swarm/authorization.py` checks the token,
`strategy/seed_picker.py` picks pieces, `uploads.py` sends the bytes, and `listener.py` limits the connections.
"""

from __future__ import annotations

import asyncio
import itertools
import socket
import ssl
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import Executor
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final, TypeVar

import msgspec
import orjson
from aiohttp import web

from cluster.api.network.abort import abort
from cluster.api.network.addresses import HELLO_PATH
from cluster.api.tokens import Claims
from peer.bitfield import BitfieldError, from_wire
from peer.settings import Compress
from peer.sharing.listener import LimitedServer
from peer.sharing.uploads import Uploads, reset
from peer.storage.store import Store
from peer.strategy.head_start import LISTS, MANIFEST, RETRY_AFTER_SECONDS
from peer.strategy.upload_slots import Busy, UploadSlots
from peer.swarm.authorization import AccessRefusedError, Authorizer
from peer.swarm.messages import SWARM_PATH, ListsBody, NextBody, PieceBody
from peer.swarm.pieces import read_lists, read_piece
from peer.swarm.swarm import Swarm, Swarms
from state_machine.names import is_key_user

QUEUE_SECONDS_MAX: Final = 8.0
PREEMPT_SECONDS: Final = 4.0  # After this wait, a user without a slot takes one from a user who has several.
NAMED_SECONDS: Final = 0.5  # from the choice of a piece until its upload begins, as the seed picker counts it
BODY_SECONDS_MAX: Final = 10.0
IDLE_SECONDS_MAX: Final = 90.0  # then a connection without requests is closed
MANIFESTS_MAX: Final = (
    32  # or chunk lists, sent at once; they need no slot, so a new downloader does not wait behind pieces
)
MANIFESTS_PER_USER_MAX: Final = 8
MANIFESTS_PER_KEY_MAX: Final = 24  # an access key stands for a fleet
HEAD_START_BYTES_MIN: Final = 32 << 10  # a smaller manifest or list is not worth a wait

T = TypeVar("T")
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
    """Serves the swarms of this peer. `on_lack` is called when the store lacks a chunk of a version that it should have
    whole. `connect` opens a swarm connection."""

    def __init__(
        self,
        *,
        peer_id: str,
        swarms: Swarms,
        authorizer: Authorizer,
        executor: Executor,
        store: Store,
        compress: Compress,
        manifest_file: Callable[[str], Path],
        on_lack: Callable[[Swarm], None],
        connect: Callable[[web.BaseRequest, Swarm, Claims], Awaitable[web.StreamResponse]],
    ) -> None:
        self.slots = UploadSlots()
        self.uploads = Uploads(seconds_left=authorizer.seconds_left, slots=self.slots)
        # Called with the recipient's peer id and the index of the piece.
        self.on_piece_sent: Callable[[str, int], None] = lambda peer_id, index: None
        self._peer_id = peer_id
        self._swarms = swarms
        self._authorizer = authorizer
        self._executor = executor
        self._store = store
        self._compress = compress
        self._manifest_file = manifest_file
        self._on_lack = on_lack
        self._connect = connect
        self._loop = asyncio.get_running_loop()
        self._tickets = itertools.count(1)
        self._waiting: dict[int, asyncio.Future[None]] = {}  # requests that wait for a slot, by ticket
        self._slot_requests: dict[int, web.BaseRequest] = {}  # granted or waiting, by ticket
        self._manifests_sent: Counter[str] = Counter()  # now, by user
        # By method, resource of the swarm, and whether a piece's index follows.
        self.routes: dict[tuple[str, str, bool], _Route] = {
            ("GET", "manifest", False): self._send_manifest,
            ("POST", "lists", False): self._send_lists,
            ("POST", "pieces", True): self._send_piece,
            ("POST", "next", False): self._send_next,
            ("GET", "link", False): self._open_connection,
        }
        # By method and path. They have nothing to do with a group.
        self.routes_without_token: dict[
            tuple[str, str], Callable[[web.BaseRequest], Awaitable[web.Response]]
        ] = {}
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
        self._http.prove(request.protocol, claims.user, is_link=request.raw_path.endswith("/link"))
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
        return claims, swarm

    # --- routes ---------------------------------------------------------------------------------

    async def _answer(self, request: web.BaseRequest) -> web.StreamResponse:
        """Handle a request: aiohttp calls this."""
        try:
            return await self._route(request)
        except _Refusal as refusal:
            return _refuse(refusal)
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
        elif handler := self.routes_without_token.get((request.method, request.raw_path)):
            return await handler(request)
        self._authenticate(request)  # only members of a group learn which paths exist
        raise _Refusal(404, "no-such-path", "There is nothing here.")

    async def _send_manifest(
        self, request: web.BaseRequest, manifest_id: str, index: int
    ) -> web.StreamResponse:
        claims, swarm = self._admit(request, manifest_id)
        swarm.head_start.count(claims.peer_id, self._loop.time())
        async with self._turn(claims):
            try:
                body = await asyncio.to_thread(self._manifest_file(swarm.manifest_id).read_bytes)
            except FileNotFoundError:
                raise _not_held() from None
            self._admit(request, manifest_id)  # again: rights may have changed meanwhile
            if len(body) >= HEAD_START_BYTES_MIN:
                self._give_head_start(swarm, claims, MANIFEST)
            return await self.uploads.send(request, claims, swarm, body, {"Content-Type": "application/zstd"})

    async def _send_lists(self, request: web.BaseRequest, manifest_id: str, _: int) -> web.StreamResponse:
        claims, swarm = self._admit(request, manifest_id)
        swarm.head_start.count(claims.peer_id, self._loop.time())
        async with self._turn(claims):
            asked = await _read_body(request, ListsBody)
            body = await asyncio.to_thread(read_lists, self._store, swarm.group, manifest_id, asked.files)
            self._admit(request, manifest_id)
            if len(body) >= HEAD_START_BYTES_MIN:
                self._give_head_start(swarm, claims, LISTS)
            return await self.uploads.send(
                request, claims, swarm, body, {"Content-Type": "application/msgpack"}
            )

    async def _send_piece(self, request: web.BaseRequest, manifest_id: str, index: int) -> web.StreamResponse:
        claims, swarm = self._admit(request, manifest_id)
        _check_piece(swarm, index)
        asked = await _read_body(request, PieceBody)
        async with self._slot(request, claims):
            return await self._upload_piece(request, manifest_id, index, asked)

    async def _send_next(self, request: web.BaseRequest, manifest_id: str, _: int) -> web.StreamResponse:
        """Send one piece of those that the other peer wants. This peer picks it."""
        claims, swarm = self._admit(request, manifest_id)
        asked = await _read_body(request, NextBody)
        try:
            wanted, in_part = from_wire(asked.want, swarm.pieces), from_wire(asked.in_part, swarm.pieces)
        except BitfieldError as error:
            raise _bad_body(error) from error
        async with self._slot(request, claims):
            index = swarm.seed_picker.pick(claims.peer_id, wanted, self._loop.time())
            if index is None:
                return web.Response(status=204)
            if not in_part >> index & 1:
                return await self._upload_piece(request, manifest_id, index, PieceBody(None, asked.compress))
            swarm.seed_picker.send_started(claims.peer_id, index, self._loop.time(), NAMED_SECONDS)
            return web.Response(headers={"Trimaran-Piece": str(index)})

    async def _upload_piece(
        self, request: web.BaseRequest, manifest_id: str, index: int, asked: PieceBody
    ) -> web.StreamResponse:
        claims, swarm = self._admit(
            request, manifest_id
        )  # again: rights may have changed while the request waited
        self._give_head_start(swarm, claims, index)
        wishes = {asked.compress, {"always": True, "never": False}.get(self._compress)}
        compresses = True in wishes and False not in wishes
        # At once, so that the piece is not picked for another peer while it is read.
        swarm.seed_picker.send_started(claims.peer_id, index, self._loop.time(), NAMED_SECONDS)
        try:
            piece = await self._loop.run_in_executor(
                self._executor, read_piece, self._store, swarm.key, index, asked.ranges, compresses
            )
            if piece.lacks_chunks and swarm.is_whole:
                self._on_lack(swarm)
            self._admit(request, manifest_id)
            seconds = self.uploads.seconds_for(len(piece.body))
            swarm.seed_picker.send_started(claims.peer_id, index, self._loop.time(), seconds)
            headers = {"Trimaran-Piece": str(index)} | (
                {"Content-Encoding": "zstd"} if piece.is_compressed else {}
            )
            response = await self.uploads.send(request, claims, swarm, piece.body, headers)
            self.on_piece_sent(claims.peer_id, index)
            return response
        except BaseException:
            swarm.seed_picker.send_failed(claims.peer_id, index)
            raise

    async def _open_connection(
        self, request: web.BaseRequest, manifest_id: str, _: int
    ) -> web.StreamResponse:
        claims, swarm = self._admit(request, manifest_id)
        return await self._connect(request, swarm, claims)

    # --- slots ----------------------------------------------------------------------------------

    def _give_head_start(self, swarm: Swarm, claims: Claims, part: int) -> None:
        """Raise _Refusal (429) while other peers should pass the part on."""
        if not swarm.is_whole:
            return
        if not swarm.head_start.may_send(claims.peer_id, part, self._loop.time()):
            raise _Refusal(429, "busy", "Another peer has just got this.", RETRY_AFTER_SECONDS)

    @asynccontextmanager
    async def _turn(self, claims: Claims) -> AsyncIterator[None]:
        """Context manager for sending a manifest or chunk lists. Raises _Refusal (429)."""
        user = claims.user
        sending = self._manifests_sent[user]
        user_limit = MANIFESTS_PER_KEY_MAX if is_key_user(user) else MANIFESTS_PER_USER_MAX
        # Every user may have one, so that a few slow readers cannot lock the others out.
        if sending >= user_limit or (sending and self._manifests_sent.total() >= MANIFESTS_MAX):
            raise _Refusal(429, "busy", "Too many manifests are being sent.", 1.0)
        self._manifests_sent[user] += 1
        try:
            yield
        finally:
            self._manifests_sent[user] -= 1
            self._manifests_sent += Counter()  # removes zeros

    @asynccontextmanager
    async def _slot(self, request: web.BaseRequest, claims: Claims) -> AsyncIterator[None]:
        """Context manager for an upload slot; waits until it is granted. Raises _Refusal (429)."""
        ticket = next(self._tickets)
        granted = self.slots.request(claims.peer_id, ticket, self._loop.time(), user=claims.user)
        if isinstance(granted, Busy):
            raise _busy(granted)
        self._slot_requests[ticket] = request
        try:
            if not granted:
                waiting = self._waiting[ticket] = self._loop.create_future()
                preemption = self._loop.call_later(PREEMPT_SECONDS, self._preempt_for, claims.user)
                try:
                    async with asyncio.timeout(QUEUE_SECONDS_MAX):
                        await waiting
                except TimeoutError:
                    retry_after_seconds = self.slots.retry_after_seconds(claims.peer_id, self._loop.time())
                    raise _busy(Busy(retry_after_seconds, 0)) from None
                finally:
                    preemption.cancel()
            yield
        finally:
            del self._slot_requests[ticket]
            self._waiting.pop(ticket, None)
            self.release_slot(ticket)

    def _preempt_for(self, user: str) -> None:
        """Abort an upload to free a slot. Otherwise one user could keep all slots by reading slowly."""
        ticket = self.slots.ticket_to_preempt(user)
        if ticket in self._slot_requests and (transport := self._slot_requests[ticket].transport) is not None:
            reset(transport)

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


def _check_piece(swarm: Swarm, index: int) -> None:
    """Raise _Refusal unless this peer has the piece."""
    if index >= swarm.pieces or not swarm.has(index):
        raise _piece_not_held()


async def _read_body(request: web.BaseRequest, kind: type[T]) -> T:
    """Raises _Refusal."""
    async with asyncio.timeout(BODY_SECONDS_MAX):
        body = await request.read()
    try:
        return msgspec.msgpack.decode(body, type=kind)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise _bad_body(error) from error


def _bad_body(error: Exception) -> _Refusal:
    return _Refusal(400, "bad-body", f"The body is not what it must be: {error}.")


def _json(status: int, body: object) -> web.Response:
    return web.Response(status=status, body=orjson.dumps(body), content_type="application/json")
