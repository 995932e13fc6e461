"""`LinkTrackers`: answers what a running peer asks the trackers, where a file link takes the place of a cluster.

`LinkSession` (`peer/session/by_link.py`) gives it to the engine. The peers of a link are all in one group, `GROUP`,
which has one file. A group that has lost its cluster keeps its name and its files (`fallback.py`).

The peers are found at the addresses in the link, and at the meeting places (`meeting.py`). Each address is
connected to first: TLS proves that the peer there has the link, too, and tells its id.
"""

from __future__ import annotations

import asyncio
import base64
import ssl
import time
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import suppress
from typing import Final, Self

import msgspec
from cryptography.hazmat.primitives import serialization
from msgspec import structs

from cluster.api import problems
from cluster.api import types as t
from cluster.api.certificates import peer_id_of
from cluster.api.network.addresses import host_and_port
from cluster.api.tokens import Claims, sign_token
from cluster.client.errors import ApiProblem
from cluster.client.watch_stream import Heartbeat
from peer.home.state_db import ShareRecord
from peer.manifest import piece_bytes_for
from peer.trackerless.file_link import FileLink
from peer.trackerless.keys import LinkKeys
from peer.trackerless.meeting import MeetingPlace

GROUP: Final = ""  # so commands print the name alone
KEY_ID: Final = "link"
TOKEN_MS: Final = 30 * 60_000
# The peers of a link have no common clock, so their tokens are valid from a day before until a day after.
CLOCK_DIFFERENCE_MS_MAX: Final = 86_400_000
CONNECT_SECONDS_MAX: Final = 4.0
SEARCH_SECONDS_MAX: Final = 20.0  # for the first peer at the meeting places
HEARTBEAT_SECONDS: Final = 0.5
# That have proved nothing, because a stranger can leave any address at a meeting place.
ADDRESSES_MAX: Final = 64


class KnownSwarms(msgspec.Struct, frozen=True, kw_only=True):
    """What a peer knows when it starts without trackers."""

    group: str = GROUP
    files: Sequence[t.FileView] = ()
    addresses: Sequence[str] = ()  # URLs of other peers
    shares: Sequence[ShareRecord] = ()  # complete files in the user's own home

    @classmethod
    def of_link(cls, link: FileLink) -> KnownSwarms:
        return cls(files=[_file_view(link)], addresses=link.addresses)


class LinkTrackers:
    """`context` returns the TLS context for connections to peers whose id is not known yet. For the event loop only."""

    def __init__(
        self,
        keys: LinkKeys,
        peer_id: str,
        context: Callable[[], ssl.SSLContext],
        known: KnownSwarms,
        places: Sequence[MeetingPlace] = (),
    ) -> None:
        self._keys = keys
        self._peer_id = peer_id
        self._context = context
        self._link_addresses = list(known.addresses[:ADDRESSES_MAX])
        self.files = {file.name: file for file in known.files}
        self._wanted: set[str] = set()  # names of the files whose peers were asked for
        self._has_met = asyncio.Event()
        self._places = places
        self._own_addresses: list[str] = []
        self._peer_ids: dict[str, str] = dict.fromkeys(self._link_addresses, "")  # by address; "" if unknown
        self._peers: dict[str, t.SwarmPeer] = {}  # by peer id
        self._found = asyncio.Event()  # a peer was found since `watch` looked
        self._meetings: dict[str, asyncio.Task[None]] = {}  # by address
        self._visits: list[asyncio.Task[None]] = []  # one for each meeting place

    async def close(self) -> None:
        tasks = [*self._meetings.values(), *self._visits]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    # --- finding peers --------------------------------------------------------------------------

    def add_addresses(self, addresses: Iterable[str]) -> None:
        """Connect to the peers at these addresses, if they are not known yet."""
        for address in addresses:
            if address not in self._own_addresses:
                self._peer_ids.setdefault(address, "")
        unproved = [
            each
            for each, peer_id in self._peer_ids.items()
            if not peer_id and each not in self._link_addresses
        ]
        for oldest in unproved[:-ADDRESSES_MAX]:
            del self._peer_ids[oldest]
        for address, peer_id in self._peer_ids.items():
            if not peer_id and address not in self._meetings and len(self._meetings) < 2 * ADDRESSES_MAX:
                self._meetings[address] = asyncio.create_task(self._meet(address))

    async def _meet(self, address: str) -> None:
        """Learn which peer is at an address."""
        try:
            host, port = host_and_port(address)
            async with asyncio.timeout(CONNECT_SECONDS_MAX):
                _, writer = await asyncio.open_connection(host, port, ssl=self._context())
            peer_id = peer_id_of(writer.get_extra_info("ssl_object"))
            writer.close()
        except (OSError, ValueError, TimeoutError):  # it is away, or does not have the link
            return
        finally:
            del self._meetings[address]
        if peer_id is None or peer_id == self._peer_id:
            return
        self._peer_ids[address] = peer_id
        known = self._peers.get(peer_id)
        addresses = [*(known.addresses if known else ()), address]
        self._peers[peer_id] = t.SwarmPeer(
            peer_id=peer_id, user=user_of(peer_id), addresses=addresses, pieces=0, complete=False
        )
        self._found.set()
        self._has_met.set()

    async def show_swarm(self, group: str, name: str, *, manifest_id: str | None = None) -> t.SwarmAnswer:
        self.add_addresses(())
        if name in self.files:
            self._wanted.add(name)
        if self._places:
            with suppress(TimeoutError):
                async with asyncio.timeout(SEARCH_SECONDS_MAX):
                    await self._has_met.wait()
        while not self._peers and self._meetings:
            await asyncio.wait(self._meetings.values(), return_when=asyncio.FIRST_COMPLETED)
        return t.SwarmAnswer(
            group=group, name=name, manifest_id=manifest_id or "", peers=list(self._peers.values())
        )

    async def watch(self, prefixes: Sequence[str], since: int) -> AsyncIterator[t.WatchMessage | Heartbeat]:
        """Yield an event for each peer that is found, and heartbeats."""
        told: dict[str, t.SwarmPeer] = {}
        while True:
            self._found.clear()
            for peer_id, peer in list(self._peers.items()):
                if told.get(peer_id) != peer:
                    told[peer_id] = peer
                    yield t.WatchMessage(
                        revision=0, events=[_joined(self.files[name], peer) for name in self._wanted]
                    )
            yield Heartbeat("", time.monotonic())
            try:
                async with asyncio.timeout(HEARTBEAT_SECONDS):
                    await self._found.wait()
            except TimeoutError:
                continue

    async def report_peer(self, group: str, body: t.ReportBody, *, key: str | None = None) -> t.Done:
        """Forget a peer that cannot be reached. Its addresses are tried again: another peer may be there now."""
        if body.fault == "unreachable" and self._peers.pop(body.peer_id, None) is not None:
            for address, peer_id in self._peer_ids.items():
                if peer_id == body.peer_id:
                    self._peer_ids[address] = ""
        return t.Done()

    async def announce(self, peer_id: str, body: t.AnnounceBody) -> t.AnnounceAnswer:
        self._own_addresses = body.addresses
        if not self._visits and not body.leaving:
            self._visits = [
                asyncio.create_task(place.visit(self._keys, lambda: self._own_addresses, self.add_addresses))
                for place in self._places
            ]
        return t.AnnounceAnswer(lease_seconds=1800, announce_seconds=600, whole_wanted=False, dropped=[])

    async def check_peer(self, peer_id: str, addresses: Sequence[str]) -> t.PeerCheckAnswer:
        raise _refusal(problems.NO_SUCH_ROUTE, "nobody can check it without trackers")

    def relay_peer(self, tracker: str, peer_id: str) -> AsyncIterator[t.RelayMessage]:
        raise _refusal(problems.NO_SUCH_ROUTE, "without trackers, nobody passes connections on")

    @property
    def trackers(self) -> list[str]:
        """The addresses in the link. This peer announces the addresses from which it reaches them."""
        return self._link_addresses

    # --- the file -------------------------------------------------------------------------------

    async def publish_file(
        self, group: str, name: str, body: t.FileBody, *, key: str | None = None
    ) -> t.FileAnswer:
        fields = structs.asdict(body)
        del fields["replace"]
        self.files[name] = t.FileView(
            group=group, name=name, seeders=1, leechers=0, shared_by="", shared_at="", **fields
        )
        return t.FileAnswer(file=self.files[name])

    async def show_file(self, group: str, name: str) -> t.FileAnswer:
        if name not in self.files:
            raise _refusal(problems.NOT_FOUND, f"this peer has not heard of a file {name}")
        return t.FileAnswer(file=self.files[name])

    async def list_files(self, group: str) -> t.FilesAnswer:
        return t.FilesAnswer(files=list(self.files.values()))

    # --- rights: whoever has the link has them, until the last peer ends ------------------------

    async def put_peer(self, peer_id: str, csr_pem: str) -> t.PeerAnswer:
        certificate = self._keys.authority.certify(csr_pem, peer_id)
        return t.PeerAnswer(
            peer_id=peer_id, certificate_pem=certificate.pem, expires_at=certificate.expires_at.isoformat()
        )

    async def issue_token(self, group: str, peer_id: str) -> t.TokenAnswer:
        now_ms = time.time_ns() // 1_000_000
        claims = Claims(
            user=user_of(peer_id),
            peer_id=peer_id,
            group=group,
            epoch=1,
            issued_at_ms=now_ms - CLOCK_DIFFERENCE_MS_MAX,
            expires_at_ms=now_ms + TOKEN_MS + CLOCK_DIFFERENCE_MS_MAX,
        )
        token = sign_token(claims, self._keys.token_key, KEY_ID)
        return t.TokenAnswer(token=token, epoch=1, issued_at_ms=now_ms, expires_at_ms=now_ms + TOKEN_MS)

    async def list_keys(self) -> t.KeysAnswer:
        raw = self._keys.token_key.public_key().public_bytes(
            serialization.Encoding.Raw, serialization.PublicFormat.Raw
        )
        public_key = base64.urlsafe_b64encode(raw).decode()
        return t.KeysAnswer(
            keys=[t.SigningKeyView(key_id=KEY_ID, node_id="", public_key=public_key, valid_until_ms=None)]
        )

    async def list_revocations(self, group: str) -> t.RevocationsAnswer:
        return t.RevocationsAnswer(revocations=[])

    async def list_quarantine(self, group: str) -> t.QuarantineAnswer:
        return t.QuarantineAnswer(peers=[])

    def within(self, seconds: float) -> Self:
        return self

    def replace_session(self, session: str) -> None:
        """There are no sessions."""


def user_of(peer_id: str) -> str:
    """Return the user in the tokens of a peer. Each peer is a user of its own, so that all take turns."""
    return peer_id[:12]


def _joined(file: t.FileView, peer: t.SwarmPeer) -> t.WatchEvent:
    return t.WatchEvent(
        type="swarm.changed",
        path=f"/groups/{file.group}/files/{file.name}/swarm/{peer.peer_id}",
        value=msgspec.to_builtins(peer) | {"manifest_id": file.manifest_id},
    )


def _file_view(link: FileLink) -> t.FileView:
    piece_bytes = piece_bytes_for(link.size_bytes)
    return t.FileView(
        group=GROUP,
        name=link.name,
        kind=link.kind,
        size_bytes=link.size_bytes,
        pieces=-(-link.size_bytes // piece_bytes),
        piece_bytes=piece_bytes,
        algorithm="sha256",
        manifest_id=link.manifest_id,
        seeders=0,
        leechers=0,
        shared_by="",
        shared_at="",
    )


def _refusal(kind: problems.Kind, detail: str) -> ApiProblem:
    return ApiProblem(
        t.Problem(
            type=kind.type, title=kind.title, status=kind.status, detail=detail, outcome=kind.outcome, hint=""
        )
    )
