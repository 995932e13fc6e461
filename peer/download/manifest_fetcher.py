"""The manifest fetcher: gets the manifest of a file from the peers that have it.

The preparation of a download (`preparation.py`) calls it. It asks several peers at once, because some may not answer. A
peer may also send a wrong manifest, so each answer is limited in size, and compared with the manifest's id and with the
file's entry in the group. `manifest.py` defines what a manifest is.
"""

from __future__ import annotations

import asyncio
import hashlib
import random
from collections.abc import Callable
from typing import Final

from msgspec import Struct

from cluster.api import types as t
from cluster.api.tasks import cancel_and_wait
from cluster.client.errors import TrackerError
from peer.download import errors
from peer.download.driver import FAILURES_SHOWN_MAX, NOBODY_RUNS
from peer.errors import is_refusal, translate_tracker_error
from peer.home.home import Home
from peer.manifest import DIGEST_BYTES, MANIFEST_BYTES_MAX, Manifest
from peer.strategy.events import WaitReason
from peer.swarm.client import Endpoint, FetchError, PeerClient, Request, Response
from peer.swarm.connection_errors import refusal
from peer.swarm.messages import swarm_path
from peer.tracker.trackers import Trackers

ASKED_AT_ONCE: Final = 3  # peers
RETRY_SECONDS: Final = 1.0
NAMES_BYTES_MAX: Final = 64 << 20  # for the files' names and sizes in a manifest


class ManifestResult(Struct, frozen=True):
    """A manifest, the peers of its swarm, and the ids of the peers that answered. Without peers if it was saved."""

    manifest: Manifest
    peers: list[t.SwarmPeer]
    answered_by: set[str]

    def seeders_that_answered(self) -> list[t.SwarmPeer]:
        return [peer for peer in self.peers if peer.complete and peer.peer_id in self.answered_by]


class ManifestFetcher:
    """`tracker_client` returns the client to ask for peers. While no tracker answers, `cached_peers(group,
    manifest_id)` returns the peers that trackers named earlier. `clock_error()` says how wrong this machine's clock is."""

    def __init__(
        self,
        peer_client: PeerClient,
        tracker_client: Callable[[], Trackers],
        home: Home,
        peer_id: str,
        cached_peers: Callable[[str, str], list[t.SwarmPeer]],
        clock_error: Callable[[], str],
    ) -> None:
        self._peer_client = peer_client
        self._tracker_client = tracker_client
        self._cached_peers = cached_peers
        self._clock_error = clock_error
        self._home = home
        self._peer_id = peer_id

    async def fetch(
        self,
        file: t.FileView,
        token: Callable[[str], str | None],
        on_waiting: Callable[[str], None],
        *,
        patience_seconds: float | None,
        is_known_in_group: bool,
    ) -> ManifestResult:
        """Return the manifest of a group's file, from the home or from a peer, and save it in the home.
        The home has the manifests of all groups, so a saved one counts only if it `is_known_in_group`.

        While no peer sends it, call `on_waiting` with the reason before each new attempt; `on_waiting` may raise to end
        the wait. After `patience_seconds` give up; None: never. `token` returns the token for a group.

        Raises TrimaranError, and ManifestError if the manifest cannot be used or contradicts the group's entry.
        """
        if is_known_in_group and (
            saved := await asyncio.to_thread(self._home.load_manifest, file.manifest_id, renew=True)
        ):
            _check_entry(saved, file)
            return ManifestResult(saved, [], set())
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        answered_by: set[str] = set()
        while True:
            others = [peer for peer in await self._find_peers(file) if peer.peer_id != self._peer_id]
            peers = [peer for peer in others if not peer.quarantined]
            failures: dict[str, str] = {}  # by user
            manifest = await self._ask_peers(file, peers, token(file.group), answered_by, failures)
            if manifest is not None:
                _check_entry(manifest, file)
                await asyncio.to_thread(self._home.save_manifest, manifest)
                return ManifestResult(manifest, peers, answered_by)
            if patience_seconds is not None and loop.time() - started_at > patience_seconds:
                raise errors.no_peers(file, _reason(others, failures), self._clock_error())
            on_waiting(_reason(others, failures))
            await asyncio.sleep(RETRY_SECONDS * random.uniform(0.75, 1.25))  # noqa: S311 - jitter

    async def _find_peers(self, file: t.FileView) -> list[t.SwarmPeer]:
        """Return the peers that have pieces of the file. Raises TrimaranError if the trackers refuse to name them."""
        try:
            answer = await self._tracker_client().show_swarm(
                file.group, file.name, manifest_id=file.manifest_id
            )
        except TrackerError as error:
            if is_refusal(error):
                raise translate_tracker_error(error) from error
            return self._cached_peers(file.group, file.manifest_id)
        return answer.peers

    async def _ask_peers(
        self,
        file: t.FileView,
        peers: list[t.SwarmPeer],
        token: str | None,
        answered_by: set[str],
        failures: dict[str, str],
    ) -> Manifest | None:
        """Ask the peers, a few at once and seeders first, until one sends the manifest. Add the peers that answered to
        `answered_by`, and the reasons of the others to `failures`. Return None if no peer has sent it."""
        if token is None:
            return None
        random.shuffle(peers)
        peers.sort(key=lambda peer: not peer.complete)
        not_asked = list(peers)
        requests: set[asyncio.Task[Manifest | None]] = set()
        try:
            while not_asked or requests:
                while not_asked and len(requests) < ASKED_AT_ONCE:
                    request = self._ask_peer(file, not_asked.pop(0), token, answered_by, failures)
                    requests.add(asyncio.create_task(request))
                done, requests = await asyncio.wait(requests, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    if (manifest := task.result()) is not None:
                        return manifest
        finally:
            await cancel_and_wait(*requests)
        return None

    async def _ask_peer(
        self,
        file: t.FileView,
        peer: t.SwarmPeer,
        token: str,
        answered_by: set[str],
        failures: dict[str, str],
    ) -> Manifest | None:
        bytes_max = min(MANIFEST_BYTES_MAX, file.pieces * DIGEST_BYTES + NAMES_BYTES_MAX)

        def buffer(answer: Response) -> memoryview:
            return memoryview(bytearray(min(answer.length, bytes_max)))

        endpoint = Endpoint(peer.peer_id, tuple(peer.addresses))
        request = Request(swarm_path(file.manifest_id, "manifest"), token, buffer)
        try:
            answer = await self._peer_client.request(endpoint, request)
        except FetchError as error:
            failures[peer.user] = str(error)
            return None
        if answer.status != 200:
            failures[peer.user] = refusal(answer.status)
            return None
        answered_by.add(peer.peer_id)
        return await asyncio.to_thread(_decode, bytes(answer.body), file.manifest_id)


def _reason(peers: list[t.SwarmPeer], failures: dict[str, str]) -> str:
    """Return why none of the peers that the trackers name has sent the manifest."""
    if not peers:
        return NOBODY_RUNS
    if all(peer.quarantined for peer in peers):
        return "every peer that has this file is in quarantine, because members reported wrong pieces"
    details = "; ".join(f"{user}: {reason}" for user, reason in list(failures.items())[:FAILURES_SHOWN_MAX])
    return f"{WaitReason.NO_PEERS.value} ({details})" if details else WaitReason.NO_PEERS.value


def _check_entry(manifest: Manifest, file: t.FileView) -> None:
    """Raise ManifestError if the manifest contradicts the file's entry in the group."""
    manifest.check_entry(
        kind=file.kind,
        size_bytes=file.size_bytes,
        pieces=file.pieces,
        piece_bytes=file.piece_bytes,
        algorithm=file.algorithm,
    )


def _decode(body: bytes, manifest_id: str) -> Manifest | None:
    """Return the manifest that a peer sent; None if the bytes do not have the id: another peer may send the right ones.
    Raises ManifestError if the bytes have the id but are no valid manifest: then every peer would send the same."""
    if hashlib.sha256(body).hexdigest() != manifest_id:
        return None
    return Manifest.decode(body, manifest_id)
