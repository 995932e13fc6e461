"""The check before a command discards content: other devices must confirm that their disks have it now.

The trackers only say whom to ask, namely the online devices of members who may write and that have a whole version.
What those devices do is described in `Verifier`. A device that cannot be asked confirms nothing.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Final, NamedTuple

import msgspec

from cluster.api import types as t
from cluster.client.errors import TrackerError
from peer.errors import as_sentence
from peer.home.records import GroupKey
from peer.sharing.verifier import Verifier
from peer.strategy.events import RequestFailure
from peer.swarm.client import FetchError, PeerClient, PeerRequest, Response
from peer.swarm.connection_errors import describe_rejection
from peer.swarm.dialer import Endpoint
from peer.swarm.messages import VERIFIED_FILES_MAX, Verified, VerifyBody, swarm_path
from peer.tracker.agent import TrackerAgent
from trimaran.decoding import DECODE_ERRORS
from trimaran.errors import ConflictError
from trimaran.formatting import format_device, format_names
from trimaran.reports import Holder, OnProgress, Progress, State

DEVICES_MAX: Final = 8  # The most devices that one check asks.
DETAILS_MAX: Final = 50  # The most files that an error lists.
BUSY_SECONDS_MAX: Final = 60.0  # How long a busy device is asked again.
BUSY_PAUSE_SECONDS: Final = 0.5
VERIFIED_BYTES_PER_SECOND_MIN: Final = 2 << 20
FILE_OVERHEAD_BYTES: Final = 64 << 10  # Opening a file takes about as long as reading this much.
_RESPONSE_BYTES_MAX: Final = 16 * VERIFIED_FILES_MAX


class Content(NamedTuple):
    """A file that a command would discard."""

    path: str  # As the user knows it.
    size_bytes: int
    original: tuple[int, int] | None = None  # The inode and modification time of a file that would be erased.


@dataclass
class DiscardedContent:
    """What a command would discard of one share."""

    group: GroupKey
    name: str
    files: Mapping[bytes, Content]  # By file hash.
    # The number of a version with these files. Its holders are asked after those of the current version.
    version: int | None = None
    # Whether the error's details list the files. That tells erased files from those that are only no longer served.
    lists_files: bool = False


@dataclass
class Unconfirmed:
    """The files that no device has confirmed, and a sentence for each device that says why it has not."""

    files: dict[bytes, Content]
    reasons: list[str] = field(default_factory=list)


@dataclass(eq=False)
class CopyCheck:
    """Asks other devices to verify files. Use only from the event loop."""

    _agent: TrackerAgent
    _peer_client: PeerClient
    _verifier: Verifier

    @asynccontextmanager
    async def discarding(self, discard: DiscardedContent, on_progress: OnProgress) -> AsyncIterator[None]:
        """Enter a block that discards files, or raise `ConflictError` (`last-copy`) unless other devices confirm them all."""
        with self._verifier.discarding(discard.group, discard.files):
            left = Unconfirmed(_with_content(discard.files))
            await self._ask_others(discard, left, on_progress)
            if left.files:
                paths = sorted({file.path for file in left.files.values()})
                raise ConflictError(
                    f"This device may have the last copy of {format_names(paths)} in {discard.group.name}. "
                    f"{' '.join(left.reasons)} Nothing was changed.",
                    code="last-copy",
                    hint=f"Try again when another device has all of {discard.name}, and is online.",
                    details=tuple(paths[:DETAILS_MAX]) if discard.lists_files else (),
                )
            yield

    async def last_copies(self, discard: DiscardedContent, on_progress: OnProgress) -> set[bytes]:
        """Return those files of the trash or the cache of which no device, including this one, confirms a persistent copy."""
        left = Unconfirmed(_with_content(discard.files))

        async def verify_here(body: VerifyBody) -> Verified:
            seconds_max = self._agent.timings.piece_read_seconds
            return await asyncio.to_thread(self._verifier.verify, discard.group, body, seconds_max)

        await _confirm(discard, left, "this device", verify_here, on_progress)
        await self._ask_others(discard, left, on_progress)
        return set(left.files)

    async def _ask_others(
        self, discard: DiscardedContent, left: Unconfirmed, on_progress: OnProgress
    ) -> None:
        """Remove the files that other devices confirm from `left`."""
        asked = {self._agent.peer_id}
        for version in dict.fromkeys((None, discard.version)):
            try:
                manifest_id, holders = await self._find_holders(discard, version) if left.files else ("", [])
            except TrackerError as error:
                if not left.reasons:
                    left.reasons.append(f"No other device can be asked: {as_sentence(error.message)}")
                return
            for holder, endpoint in holders:
                if holder.peer_id in asked or len(asked) > DEVICES_MAX or not left.files:
                    continue
                asked.add(holder.peer_id)
                device = format_device(holder.user, holder.device)
                if endpoint is None:
                    left.reasons.append(f"{device} is not connected.")
                    continue
                try:
                    request = partial(self._request, discard.group, manifest_id, endpoint)
                    async with asyncio.timeout(_seconds_to_verify(left.files)):
                        await _confirm(discard, left, device, request, on_progress)
                    left.reasons.append(f"{device} has no intact copy, or is removing it too.")
                except TimeoutError:
                    left.reasons.append(f"{device} takes too long to verify its copy.")
                except FetchError as error:
                    left.reasons.append(f"{device} cannot confirm a copy: {error}.")
        if not left.reasons:
            left.reasons.append(f"No other device has all of {discard.name}.")

    async def _find_holders(
        self, discard: DiscardedContent, version: int | None
    ) -> tuple[str, list[tuple[Holder, Endpoint | None]]]:
        """Return a version's manifest id, and its holders, best first. Those that are offline have no endpoint."""
        agent, group, name = self._agent, discard.group.name, discard.name

        async def find() -> tuple[t.SwarmResponse, list[Holder]] | None:
            await agent.ensure_token(group)
            if agent.credentials.is_former_group(*discard.group):
                return None  # The members of the new group must not learn the hashes.
            manifest_id = (await agent.client.send(t.ShowFile(group, name, version))).file.manifest_id
            swarm = await agent.client.show_swarm(group, name, manifest_id=manifest_id, is_stuck=True)
            return swarm, (await agent.client.send(t.ListCopies(group, name, version))).holders

        if (found := await agent.fail_fast(find())) is None:
            return "", []
        swarm, holders = found
        online = {peer.peer_id: Endpoint(peer.peer_id, tuple(peer.addresses)) for peer in swarm.peers}
        holders.sort(key=lambda holder: (holder.peer_id not in online, not holder.is_in_replica))
        return swarm.manifest_id, [
            (holder, online.get(holder.peer_id)) for holder in holders if holder.counts
        ]

    async def _request(
        self, group: GroupKey, manifest_id: str, endpoint: Endpoint, body: VerifyBody
    ) -> Verified:
        """Send one request to a device, and repeat it while the device is busy. Raises FetchError."""
        path, encoded = swarm_path(manifest_id, "verify"), msgspec.msgpack.encode(body)
        deadline = time.monotonic() + BUSY_SECONDS_MAX
        while True:
            token = self._agent.credentials.token(group.name) or ""
            response = await self._peer_client.request(endpoint, PeerRequest(path, token, _buffer, encoded))
            if response.status != 429 or time.monotonic() >= deadline:
                break
            await asyncio.sleep(BUSY_PAUSE_SECONDS)
        if response.status != 200:
            raise FetchError(RequestFailure.MALFORMED, _describe_error(response))
        with suppress(*DECODE_ERRORS):
            verified = msgspec.msgpack.decode(response.body, type=Verified)
            if verified.advances(body):
                return verified
        raise FetchError(RequestFailure.MALFORMED, "its response is not understood")


async def _confirm(
    discard: DiscardedContent,
    left: Unconfirmed,
    device: str,
    verify: Callable[[VerifyBody], Awaitable[Verified]],
    on_progress: OnProgress,
) -> None:
    """Have one device verify the files in `left`, in as many calls as it needs, and remove those that are intact."""
    waiting = iter([(key, file.size_bytes) for key, file in left.files.items()])
    total_bytes = sum(file.size_bytes for file in left.files.values())
    batch: list[tuple[bytes, int]] = []
    done_bytes = offset = 0
    while batch := [*batch, *islice(waiting, VERIFIED_FILES_MAX - len(batch))]:
        on_progress(
            Progress(
                group=discard.group.name,
                name=discard.name,
                state=State.VERIFYING,
                done_bytes=done_bytes + offset,
                size_bytes=total_bytes,
                message=f"{device} is verifying its copy",
            )
        )
        originals = frozenset(filter(None, (left.files[file_hash].original for file_hash, _ in batch)))
        verified = await verify(VerifyBody(batch, offset, originals))
        for (file_hash, size_bytes), is_intact in zip(batch, verified.intact, strict=False):
            done_bytes += size_bytes
            if is_intact:
                del left.files[file_hash]
        batch, offset = batch[len(verified.intact) :], verified.offset


def _seconds_to_verify(files: Mapping[bytes, Content]) -> float:
    """Return how long one device may take, so that it cannot keep the others from being asked."""
    size_bytes = sum(file.size_bytes + FILE_OVERHEAD_BYTES for file in files.values())
    return 2 * BUSY_SECONDS_MAX + size_bytes / VERIFIED_BYTES_PER_SECOND_MIN


def _with_content(files: Mapping[bytes, Content]) -> dict[bytes, Content]:
    """Leave out the empty files, which their manifest describes in full."""
    return {file_hash: file for file_hash, file in files.items() if file.size_bytes}


def _buffer(response: Response) -> memoryview:
    if response.length > _RESPONSE_BYTES_MAX:
        raise FetchError(RequestFailure.MALFORMED, "the response is too large")
    return memoryview(bytearray(response.length))


class _ErrorBody(msgspec.Struct):
    code: str


def _describe_error(response: Response) -> str:
    with suppress(*DECODE_ERRORS):
        if msgspec.json.decode(response.body, type=_ErrorBody).code == "no-such-path":
            return "it must be upgraded to release 1.3 or later"
    return describe_rejection(response.status)
