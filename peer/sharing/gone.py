"""Decides whether content is *gone*: no device of the group has it, whether online or offline.

The trackers name the devices that may have each version of a share. Those that are online are asked, and so is this one
(`LocalContent`). A device that does not answer is assumed to have all versions that the trackers name for it. Without
an answer from the trackers, nothing is gone.

A file is gone if one of its chunks is. Each device says how far back from an offset it has the file, and the lowest
answer is the next offset. An offset from which no device gets further is the end of a chunk that none has.

A device can deny only its own copies. A verdict is never saved or published, and nothing is deleted because of one, so
content that turns up later is fetched like any other.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from itertools import batched
from typing import Final

import msgspec

from cluster.api import types as t
from cluster.client.errors import TrackerError
from peer.home.records import GroupKey
from peer.manifest import FileEntry
from peer.sharing.local_content import LocalContent
from peer.sharing.offer_rules import hashes_missing_from
from peer.storage.store import Store
from peer.strategy.events import RequestFailure
from peer.swarm.client import FetchError, PeerClient, PeerRequest, Response
from peer.swarm.dialer import Endpoint
from peer.swarm.messages import HOLDINGS_MAX, HOLDINGS_PATH, Holdings, HoldingsBody
from peer.tracker.agent import TrackerAgent
from trimaran.decoding import DECODE_ERRORS
from trimaran.errors import UnfinishedError
from trimaran.formatting import format_names
from trimaran.hints import command_line

GONE: Final = "content-gone"  # The code of the error, of a path's issue and of a status.
ANSWER_SECONDS: Final = 4.0  # The timeout of each request.
ROUNDS_MAX: Final = 8  # A file that is still undecided after this many requests is not gone.
POLL_SECONDS: Final = 0.5  # A wait is checked first after this time. The pause then doubles.
PAUSE_SECONDS_MAX: Final = 60.0
_RESPONSE_BYTES_MAX: Final = 16 * HOLDINGS_MAX


class ContentGoneError(UnfinishedError):
    """No device has some `files` of a share's version. If there are none, no device has its manifest."""

    def __init__(self, group: str, name: str, files: Sequence[FileEntry] = ()) -> None:
        paths = sorted(file.path for file in files if file.path)
        what = f"{format_names(paths)} in this version" if paths else "this version"
        super().__init__(
            f"The content of {what} of {group}/{name} is gone: no device has it.",
            code=GONE,
            hint=f"To choose another version: {command_line('log', f'{group}/{name}')}",
        )
        self.files = files
        self.file_hashes = {file.file_hash for file in files}


@dataclass(eq=False)
class GoneContent:
    """Use only from the event loop."""

    _agent: TrackerAgent
    _store: Store
    _peer_client: PeerClient
    _local: LocalContent

    async def files(self, group: GroupKey, name: str, files: Iterable[FileEntry]) -> set[bytes]:
        """Return the hashes of those files of a share's listed versions that are gone. `files` is read in a thread."""
        sizes = await asyncio.to_thread(_sizes_by_hash, files)
        inquiry = await self._begin(group, name) if sizes else None
        return await inquiry.gone_files(sizes) if inquiry else set()

    async def manifests(self, group: GroupKey, name: str, manifest_ids: Collection[str]) -> set[str]:
        """Return those manifests of a share's listed versions that no device offers."""
        inquiry = await self._begin(group, name) if manifest_ids else None
        return await inquiry.gone_manifests(manifest_ids) if inquiry else set()

    async def require_files(self, group: GroupKey, name: str, files: Sequence[FileEntry]) -> None:
        """Raise `ContentGoneError` if one of the files is gone."""
        if gone := await self.files(group, name, files):
            raise ContentGoneError(group.name, name, [file for file in files if file.file_hash in gone])

    async def require_manifest(self, group: GroupKey, name: str, manifest_id: str) -> None:
        """Raise `ContentGoneError` if a manifest is gone."""
        if await self.manifests(group, name, [manifest_id]):
            raise ContentGoneError(group.name, name)

    async def _begin(self, group: GroupKey, name: str) -> _Inquiry | None:
        agent = self._agent
        if not group.name:
            return None  # A send link has no trackers that know its devices.
        try:
            async with asyncio.timeout(ANSWER_SECONDS):
                listed = await agent.fail_fast(agent.client.send(t.ListSources(group.name, name)))
        except TrackerError, TimeoutError:
            return None
        # The members of a new group with this name must not learn the hashes.
        if listed.sources is None or agent.credentials.is_former_group(*group):
            return None
        others = [source for source in listed.sources if source.peer_id != agent.peer_id]
        token = agent.credentials.token(group.name) or ""
        return _Inquiry(self._store, self._peer_client, self._local, group, token, listed, others)


@dataclass(eq=False)
class _Inquiry:
    """The questions of one verdict."""

    _store: Store
    _peer_client: PeerClient
    _local: LocalContent
    _group: GroupKey
    _token: str
    _listed: t.SourcesResponse
    _others: list[t.SourceView]

    def __post_init__(self) -> None:
        self._silent = {source.peer_id for source in self._others if not source.addresses}

    async def gone_manifests(self, manifest_ids: Collection[str]) -> set[str]:
        gone = set(manifest_ids).intersection(self._listed.manifest_ids) - self._out_of_reach()
        for batch in batched(sorted(gone), HOLDINGS_MAX):
            for answer in await self._ask_all(HoldingsBody(self._listed.file_id, manifest_ids=list(batch))):
                gone -= {one for one, is_held in zip(batch, answer.manifests, strict=True) if is_held}
        return gone - self._out_of_reach()

    async def gone_files(self, sizes: Mapping[bytes, int]) -> set[bytes]:
        gone = set()
        for batch in batched(sorted(await asyncio.to_thread(self._within_reach, set(sizes))), HOLDINGS_MAX):
            files = [(file_hash, sizes[file_hash], sizes[file_hash]) for file_hash in batch]
            for _ in range(ROUNDS_MAX):
                if not files:
                    break
                answers = await self._ask_all(HoldingsBody(self._listed.file_id, files))
                undecided = []
                for index, (file_hash, size_bytes, end) in enumerate(files):
                    start = min(answer.starts[index] for answer in answers)
                    if start >= end:
                        gone.add(file_hash)
                    elif start:
                        undecided.append((file_hash, size_bytes, start))
                files = undecided
        return await asyncio.to_thread(self._within_reach, gone)

    def _out_of_reach(self) -> set[str]:
        """Return the manifest ids of the versions that a device may have which has not answered."""
        silent = (source for source in self._others if source.peer_id in self._silent)
        return {self._listed.manifest_ids[index] for source in silent for index in source.versions}

    def _within_reach(self, file_hashes: set[bytes]) -> set[bytes]:
        """Return those of the files that are in no version which is out of reach. Blocks."""
        manifest_ids = sorted(self._out_of_reach())
        if not file_hashes or any(self._store.manifest(one) is None for one in manifest_ids):
            return set()
        return hashes_missing_from(self._store, file_hashes, manifest_ids)

    async def _ask_all(self, body: HoldingsBody) -> list[Holdings]:
        """Return the answers of this device, and of those that answer in time."""
        try:
            own = await self._local.answer(self._group, body)
        except OSError:
            return [Holdings([0] * len(body.files), [True] * len(body.manifest_ids))]
        if not any(own.starts) and all(own.manifests):
            return [own]
        asked = [source for source in self._others if source.peer_id not in self._silent]
        answers = await asyncio.gather(*(self._ask(source, body) for source in asked))
        return [own, *filter(None, answers)]

    async def _ask(self, source: t.SourceView, body: HoldingsBody) -> Holdings | None:
        endpoint = Endpoint(source.peer_id, tuple(source.addresses))
        request = PeerRequest(HOLDINGS_PATH, self._token, _buffer, msgspec.msgpack.encode(body))
        with suppress(FetchError, TimeoutError, *DECODE_ERRORS):
            async with asyncio.timeout(ANSWER_SECONDS):
                response = await self._peer_client.request(endpoint, request)
            if response.status == 200:
                answer = msgspec.msgpack.decode(response.body, type=Holdings)
                if (len(answer.starts), len(answer.manifests)) == (len(body.files), len(body.manifest_ids)):
                    return answer
        self._silent.add(source.peer_id)
        return None


def _sizes_by_hash(files: Iterable[FileEntry]) -> dict[bytes, int]:
    """Leave out empty files, and a hash with several sizes, because a false size must not condemn the real file."""
    sizes: dict[bytes, int] = {}
    for file in files:
        if sizes.setdefault(file.file_hash, file.size_bytes) != file.size_bytes:
            sizes[file.file_hash] = 0
    return {file_hash: size_bytes for file_hash, size_bytes in sizes.items() if size_bytes}


@asynccontextmanager
async def failing_if_gone(
    check: Callable[[], Awaitable[None]], is_waiting: Callable[[], bool]
) -> AsyncIterator[None]:
    """Cancel the block and raise `ContentGoneError` if `check` does. It runs beside the block while that `is_waiting`."""

    async def watch() -> ContentGoneError:
        pause_seconds = POLL_SECONDS
        while True:
            await asyncio.sleep(pause_seconds)
            while not is_waiting():  # noqa: ASYNC110 - a wait has no event
                await asyncio.sleep(POLL_SECONDS)
            try:
                await check()
            except ContentGoneError as error:
                interruption.reschedule(0)
                return error
            pause_seconds = min(2 * pause_seconds, PAUSE_SECONDS_MAX)

    try:
        async with asyncio.timeout(None) as interruption:
            watcher = asyncio.create_task(watch())
            try:
                yield
            finally:
                watcher.cancel()
    except TimeoutError:
        if interruption.expired():
            raise watcher.result() from None
        raise


def _buffer(response: Response) -> memoryview:
    if response.length > _RESPONSE_BYTES_MAX:
        raise FetchError(RequestFailure.MALFORMED, "the response is too large")
    return memoryview(bytearray(response.length))
