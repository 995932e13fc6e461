"""The connection pool and node discovery behind `TrackerClient`.

A client and all clients derived from it share one pool.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing, suppress
from pathlib import Path
from typing import BinaryIO
from urllib.parse import urlsplit

import aiohttp

from cluster.api.logins import Login
from cluster.api.types import NodeView, Status, StatusResponse, WatchMessage
from cluster.client.candidates import Candidates
from cluster.client.errors import ApiProblem, TrackerError, Unavailable, UnknownOutcome
from cluster.client.failover import Failover
from cluster.client.http_exchange import (
    EncodedRequest,
    Exchange,
    Failed,
    RejectedAttempt,
    classify_error,
    classify_failure,
    encode_request,
    is_node_local_rejection,
    read_body,
)
from cluster.client.latest_position import LatestPosition
from cluster.client.trusted_ca import TrustedCa
from cluster.client.watch_stream import Heartbeat, WatchStream
from trimaran.network.addresses import is_local_url
from trimaran.network.lifo_connector import LifoConnector, tracker_dialer
from trimaran.releases import OLDEST_RELEASE, is_outdated
from trimaran.tasks import cancel_and_wait

LEARN_SECONDS = 300.0
"""The interval between discoveries. Signing key events in the event stream also trigger a discovery."""
HOME_LEARN_SECONDS = 30.0  # The interval if a node is in a home, and so may move.
LEARN_DEADLINE_SECONDS = 10.0


def tracker_url(text: str) -> str:
    """Normalize a tracker address to `https://HOST:PORT`. Raises `Unavailable` if it is invalid."""
    url = text if "://" in text else f"https://{text}"
    parts = urlsplit(url.strip())
    try:
        is_valid = parts.scheme == "https" and bool(parts.hostname) and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid:
        raise Unavailable(
            f"{text!r} is not a tracker's URL", code="bad-tracker-url", hint="like https://host:7000"
        )
    return f"https://{parts.netloc}"


class TrackerPool:
    """The known trackers and the HTTP session for them.

    Create it inside a running event loop, and `close` it.
    """

    def __init__(
        self,
        trackers: Sequence[str],
        *,
        ca: Path | None,
        client_certificate: tuple[Path, Path] | None,
        discovered: Sequence[str],
        on_discovered: Callable[[list[str], StatusResponse], Awaitable[None]] | None,
        position: LatestPosition,
        clock: Callable[[], float],
        jitter: random.Random,
    ) -> None:
        """Raises `Unavailable` if `trackers` is empty or contains an invalid URL.

        `ca` is the CA file, which is overwritten after a CA rotation, or None for the system's CAs. `clock` returns
        monotonic seconds. `TrackerClient` describes the other arguments.
        """
        urls = list(dict.fromkeys(map(tracker_url, trackers)))
        if not urls:
            raise Unavailable(
                "no tracker is known",
                code="no-trackers",
                hint="name them with --trackers or TRIMARAN_TRACKERS",
            )
        self._on_discovered = on_discovered
        self._clock = clock
        self.candidates = Candidates(urls, jitter)
        self._set_discovered(discovered)
        self.public_urls_of_homes: dict[str, tuple[str, ...]] = {}
        self.has_homes = False  # Whether the latest status showed a node in a home.
        self.trusted_ca = TrustedCa(ca, client_certificate)
        self.connector = LifoConnector(tracker_dialer(), keepalive_timeout=30.0)
        self._http = aiohttp.ClientSession(
            connector=self.connector,
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=True,
            read_bufsize=1 << 20,
            trust_env=False,
        )
        # By default, aiohttp retries GET, PUT and DELETE when a connection breaks. That would hide whether
        # the first attempt may have taken effect, so only `Failover` retries.
        self._http._retry_connection = False
        self._exchange = Exchange(self._http, self.trusted_ca, position)
        self._failover = Failover(self._exchange, self.candidates, clock)
        # -inf makes the first successful call start a discovery. `close` sets inf, which means never.
        self._next_discovery_at = float("-inf")
        self._outdated_release = ""  # The release of the trackers, if their latest status was outdated.
        self._discovery_task: asyncio.Task[None] | None = None

    async def close(self) -> None:
        self._next_discovery_at = float("inf")
        await cancel_and_wait(self._discovery_task)
        await self._http.close()

    def ranked_urls(self) -> list[str]:
        return self.candidates.ranked(self._clock())

    async def call(self, request: EncodedRequest, deadline_seconds: float) -> object:
        """Return the response of any tracker, or raise `TrackerError` by the deadline.

        There is one exception to the deadline. If a node-local rejection arrives before the cluster size is
        known, the pool discovers the other nodes and repeats the call with a new deadline.
        """
        if self._outdated_release:
            await self.status(deadline_seconds, request.login)  # The trackers may have been upgraded since.
            self._reject_outdated_trackers()
        try:
            response = await self._failover.call(request, deadline_seconds)
        except ApiProblem as error:
            if not is_node_local_rejection(error.problem):
                raise
            if self.candidates.node_count is not None:
                raise  # `Failover` knew the cluster size, so it has asked a second node if there is one.
            await self._discover(request.login)
            if (self.candidates.node_count or 1) == 1:
                raise  # There is no second node to ask, or the discovery failed.
            response = await self._failover.call(request, deadline_seconds)
        if self._clock() >= self._next_discovery_at:
            self._start_discovery(request.login)
        return response

    def _reject_outdated_trackers(self) -> None:
        if self._outdated_release:
            raise Unavailable(
                f"the trackers run Trimaran {self._outdated_release}, but this device needs {OLDEST_RELEASE} or later",
                hint="Ask an operator to upgrade the trackers.",
            )

    async def call_one(self, tracker: str, request: EncodedRequest, deadline_seconds: float) -> object:
        """Return the response of one specific tracker, without retries. Raises `TrackerError`."""
        url = tracker_url(tracker)
        result = await self._exchange.send(
            url, request, connect_seconds=deadline_seconds, total_seconds=deadline_seconds
        )
        if isinstance(result, Failed) and result.is_indefinite and request.route.method != "GET":
            raise UnknownOutcome(
                f"{url}: {result.message}", hint="check whether it took effect before you retry"
            )
        if isinstance(result, Failed):
            raise Unavailable(f"{url}: {result.message}", code=result.code, hint=result.hint)
        if isinstance(result, RejectedAttempt):
            raise ApiProblem(result.problem)
        return result.value

    async def stream_lines(
        self, tracker: str, request: EncodedRequest, silence_seconds: float
    ) -> AsyncIterator[bytes]:
        """Yield the lines of a streaming response from one tracker.

        Raises `TrackerError` when the stream ends.
        """
        url = tracker_url(tracker)
        timeout = aiohttp.ClientTimeout(sock_connect=silence_seconds, sock_read=silence_seconds)
        try:
            async with self._exchange.open(url, request, timeout) as response:
                if response.status != 200:
                    result = classify_error(response, await read_body(response))
                    if result.problem is None:
                        raise Unavailable(f"{url}: {result.message}")
                    raise ApiProblem(result.problem)
                async for line in response.content:
                    yield line
        except (aiohttp.ClientError, TimeoutError, OSError, ValueError) as error:
            raise Unavailable(f"{url}: {classify_failure(error).message}") from error
        raise Unavailable(f"{url}: the tracker closed the stream")

    async def download(self, request: EncodedRequest, file: BinaryIO) -> None:
        """Download the response into `file`, trying each tracker until one succeeds. Raises `TrackerError`."""
        failures = []
        for url in self.candidates.urls():
            result = await self._exchange.download(url, request, file)
            if isinstance(result, RejectedAttempt):
                raise ApiProblem(result.problem)
            if not isinstance(result, Failed):
                return
            failures.append(f"{url}: {result.message}")
        raise Unavailable(f"no tracker is available: {'; '.join(failures)}")

    async def status(self, deadline_seconds: float, login: Login | None) -> StatusResponse:
        """Fetch the cluster status, and update the known nodes and the CA from it. Raises `TrackerError`.

        The route is open, but tells a device of the team more if it presents its `login`.
        """
        response = await self._failover.call(encode_request(Status(), login=login), deadline_seconds)
        assert isinstance(response, StatusResponse)
        await self.update_from_status(response)
        return response

    async def update_from_status(self, response: StatusResponse) -> None:
        """Update the known nodes and the trusted CA from an authenticated status response."""
        self.has_homes = bool(response.addresses) or any(node.addresses != [] for node in response.nodes)
        self._next_discovery_at = self._clock() + (HOME_LEARN_SECONDS if self.has_homes else LEARN_SECONDS)
        self.candidates.node_count = len(response.nodes)
        # An outdated node without a quorum serves nothing, and the others may have been upgraded.
        self._outdated_release = response.version if response.quorum and is_outdated(response.version) else ""
        urls = [*response.addresses, *(url for node in response.nodes for url in node.urls)]
        # A node in a home that has no quorum may know less than this client, and none tells everything to everyone.
        if (self.has_homes and not response.quorum) or any(node.addresses is None for node in response.nodes):
            urls += self.candidates.urls()
        self._set_discovered(urls)
        self.public_urls_of_homes = {
            node.id: self._public_urls(node) for node in response.nodes if len(response.nodes) > 1
        }
        if self._on_discovered is not None:
            await self._on_discovered(self.candidates.urls(), response)
        await asyncio.to_thread(self.trusted_ca.switch_to, response.ca_pem)

    def _public_urls(self, node: NodeView) -> tuple[str, ...]:
        if node.addresses is None:
            return self.public_urls_of_homes.get(node.id, ())
        return tuple(url for url in node.addresses if not is_local_url(url))

    async def watch(
        self, request: Callable[[int], EncodedRequest], since: int, silence_seconds: float, first_tracker: str
    ) -> AsyncIterator[WatchMessage | Heartbeat]:
        """Yield events after revision `since`, and heartbeats, failing over as needed. See `WatchStream`.

        `request` builds the request that resumes after a given revision. A tracker that sends no heartbeat or
        event for `silence_seconds` counts as failed. `first_tracker`, unless it is "", is tried first.
        """
        watch = WatchStream(self._exchange, self.candidates, self._clock, silence_seconds)
        async with aclosing(watch.messages(request, since, first_tracker)) as stream:
            async for item in stream:
                self._reject_outdated_trackers()
                # Key events signal membership changes. A new node first adds its signing key, and may soon be
                # the only node left. A removed node's keys are retired, and its address updates must no
                # longer be trusted.
                if isinstance(item, WatchMessage) and any(
                    event.type in ("key.added", "key.retired") for event in item.events
                ):
                    self._start_discovery(request(since).login)
                yield item

    def _start_discovery(self, login: Login | None) -> None:
        if self._discovery_task is not None:
            self._discovery_task.cancel()  # The response in flight may already be stale.
        self._next_discovery_at = self._clock() + LEARN_SECONDS
        self._discovery_task = asyncio.create_task(self._discover(login))

    def _set_discovered(self, addresses: Iterable[str]) -> None:
        urls = []
        for address in addresses:
            with suppress(Unavailable):
                urls.append(tracker_url(address))
        self.candidates.set_discovered(urls)

    async def _discover(self, login: Login | None) -> None:
        with suppress(TrackerError):
            await self.status(LEARN_DEADLINE_SECONDS, login)
