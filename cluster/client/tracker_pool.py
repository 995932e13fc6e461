"""The trackers that a client knows, and the connections to them.

`TrackerClient` (`client.py`) sends its requests through a pool. A pool begins with the trackers that the user named,
and learns the cluster's other nodes from `GET /v1/status`. A client and the clients made from it by `as_session` and
`within` share one pool. `failover.py` decides which tracker gets a request.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from contextlib import aclosing, suppress
from pathlib import Path
from typing import Any, BinaryIO
from urllib.parse import urlsplit

import aiohttp
from yarl import URL

from cluster.api.tasks import cancel_and_wait
from cluster.api.types import Status, StatusAnswer, WatchMessage
from cluster.client.candidates import Candidates
from cluster.client.errors import ApiProblem, TrackerError, Unavailable
from cluster.client.failover import Failover
from cluster.client.http_exchange import (
    Exchange,
    Failed,
    Refused,
    Request,
    encode_request,
    failure_of,
    parse_problem,
    rests_on_one_node,
)
from cluster.client.trusted_ca import TrustedCa
from cluster.client.watch_stream import Heartbeat, WatchStream

LEARN_SECONDS = 300.0
"""The pool asks for the cluster's nodes this often, and when the event stream hints at a change."""
LEARN_DEADLINE_SECONDS = 10.0


def tracker_url(text: str, *, insecure: bool) -> str:
    """Return a tracker's URL in the form `https://HOST:PORT`. Raises `Unavailable` when the text is no such URL."""
    url = text if "://" in text else f"{'http' if insecure else 'https'}://{text}"
    parts = urlsplit(url.strip())
    try:
        is_valid = parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid:
        raise Unavailable(
            f"{text!r} is not a tracker's URL", code="bad-tracker-url", hint="like https://host:7000"
        )
    if parts.scheme == "http" and not insecure:
        raise Unavailable(
            f"{text} is not encrypted", code="insecure-tracker", hint="use https, or allow it with --insecure"
        )
    return f"{parts.scheme}://{parts.netloc}"


class LatestFirstConnector(aiohttp.TCPConnector):
    """Uses the connection that was idle for the shortest time, so that spare ones close. aiohttp would use all by turns,
    and a peer's announcements would keep three open at its tracker.

    aiohttp has no public way to choose. If its private parts change, its own order applies, and `test_tracker_pool.py` fails.
    """

    def _get(self, *arguments: Any, **options: Any) -> Any:
        with suppress(AttributeError, LookupError, TypeError):
            if idle := self._conns.get(arguments[0]):
                idle.rotate()
        return super()._get(*arguments, **options)


class TrackerPool:
    """Create it inside a running event loop, and `close` it."""

    def __init__(
        self,
        trackers: Sequence[str],
        *,
        ca: Path | None,
        insecure: bool,
        client_certificate: tuple[Path, Path] | None,
        learnt: Sequence[str],
        on_learnt: Callable[[list[str], StatusAnswer], Awaitable[None]] | None,
        clock: Callable[[], float],
        jitter: random.Random,
    ) -> None:
        """Raises `Unavailable` when no tracker is given, or one has no valid URL."""
        urls = list(dict.fromkeys(tracker_url(url, insecure=insecure) for url in trackers))
        if not urls:
            raise Unavailable(
                "no tracker is known",
                code="no-trackers",
                hint="name them with --trackers or TRIMARAN_TRACKERS",
            )
        self._insecure = insecure
        self._on_learnt = on_learnt
        self._clock = clock
        self._jitter = jitter
        self._candidates = Candidates(urls, jitter)
        self._learn(learnt)
        is_encrypted = any(url.startswith("https:") for url in urls)
        self._trusted_ca = TrustedCa(ca, client_certificate) if is_encrypted else None
        self._http = aiohttp.ClientSession(
            connector=LatestFirstConnector(
                ssl=self._trusted_ca or True,
                limit=0,
                keepalive_timeout=30.0,
            ),
            cookie_jar=aiohttp.DummyCookieJar(),
            auto_decompress=True,
            read_bufsize=1 << 20,
            trust_env=False,
        )
        # By default aiohttp repeats GET, PUT and DELETE when a connection breaks. Then `failover.py` could not tell
        # whether the first attempt took effect, so `failover.py` alone repeats requests.
        self._http._retry_connection = False
        self._exchange = Exchange(self._http)
        self._failover = Failover(self._exchange, self._candidates, clock=clock, jitter=jitter)
        self._learn_at = float("-inf")
        self._learning: asyncio.Task[None] | None = None

    @property
    def urls(self) -> list[str]:
        """All known trackers. Those that the user named come first."""
        return self._candidates.urls()

    def spread(self) -> None:
        self._candidates.spread()

    async def close(self) -> None:
        self._learn_at = float("inf")
        await cancel_and_wait(self._learning)
        await self._http.close()

    async def call(self, request: Request, deadline_seconds: float) -> object:
        """Return the answer of any tracker. Raises a `TrackerError`, at the deadline at the latest; only the first
        refusal that rests on one node can take a second round, after the pool has learnt the other nodes."""
        try:
            answer = await self._failover.call(request, deadline_seconds)
        except ApiProblem as error:
            if not rests_on_one_node(error.problem) or self._candidates.node_count is not None:
                raise
            await self._learn_from_status()
            if (self._candidates.node_count or 1) == 1:
                raise
            answer = await self._failover.call(request, deadline_seconds)
        if self._clock() >= self._learn_at:
            self._start_learning()
        return answer

    async def call_one(self, tracker: str, request: Request, deadline_seconds: float) -> object:
        """Return the answer of this tracker. Does not ask another one. Raises a `TrackerError`."""
        url = tracker_url(tracker, insecure=self._insecure)
        end = await self._exchange.perform(
            url, request, connect_seconds=deadline_seconds, total_seconds=deadline_seconds
        )
        if isinstance(end, Failed):
            raise Unavailable(f"{url}: {end.message}", code=end.code, hint=end.hint)
        if isinstance(end, Refused):
            raise ApiProblem(end.problem)
        return end.value

    async def lines(self, tracker: str, request: Request, silence_seconds: float) -> AsyncIterator[bytes]:
        """Yield the lines of this tracker's answer as they come. Raises a `TrackerError` when it ends."""
        url = tracker_url(tracker, insecure=self._insecure)
        timeout = aiohttp.ClientTimeout(sock_connect=silence_seconds, sock_read=silence_seconds)
        try:
            async with self._http.request(
                request.route.method,
                URL(url + request.path, encoded=True),
                headers=request.headers(),
                timeout=timeout,
                allow_redirects=False,
            ) as response:
                if response.status != 200:
                    body = await response.content.read(1 << 16)
                    problem = parse_problem(response.status, response.content_type, body)
                    if problem is not None:
                        raise ApiProblem(problem)
                    raise Unavailable(f"{url}: it answers {response.status}, but not as a tracker does")
                async for line in response.content:
                    yield line
        except (aiohttp.ClientError, TimeoutError, OSError, ValueError) as error:
            raise Unavailable(f"{url}: {failure_of(error).message}") from error
        raise Unavailable(f"{url}: the tracker ended the answer")

    async def download(self, request: Request, file: BinaryIO) -> None:
        """Write the answer of the first tracker that gives all of it to `file`. Raises a `TrackerError`."""
        failures = []
        for url in self.urls:
            end = await self._exchange.download(url, request, file)
            if isinstance(end, Refused):
                raise ApiProblem(end.problem)
            if not isinstance(end, Failed):
                return
            failures.append(f"{url}: {end.message}")
        raise Unavailable(f"no tracker could answer: {'; '.join(failures)}")

    async def status(self, deadline_seconds: float) -> StatusAnswer:
        """Return the cluster's status, and learn its nodes and its CA from it. Raises a `TrackerError`."""
        answer = await self._failover.call(encode_request(Status()), deadline_seconds)
        assert isinstance(answer, StatusAnswer)
        await self.learn(answer)
        return answer

    async def learn(self, answer: StatusAnswer) -> None:
        """Take the cluster's nodes and its CA from the status that a node has given."""
        self._learn_at = self._clock() + LEARN_SECONDS
        self._candidates.node_count = len(answer.nodes)
        self._learn([*answer.addresses, *(node.address for node in answer.nodes)])
        if self._on_learnt is not None:
            await self._on_learnt(self.urls, answer)
        if self._trusted_ca is not None and not self._insecure:
            await asyncio.to_thread(self._trusted_ca.follow, answer.ca_pem)

    async def follow(
        self, request: Callable[[int], Request], since: int, silence_seconds: float
    ) -> AsyncIterator[WatchMessage | Heartbeat]:
        """Follow the event stream after revision `since` (`watch_stream.py`)."""
        watch = WatchStream(
            self._exchange,
            self._candidates,
            clock=self._clock,
            jitter=self._jitter,
            silence_seconds=silence_seconds,
        )
        async with aclosing(watch.follow(request, since)) as stream:
            async for item in stream:
                # A new node adds its signing key first of all. Soon it may be the only node that is left.
                # The keys of a removed node are retired, and it must not announce a move any more.
                if isinstance(item, WatchMessage) and any(
                    event.type in ("key.added", "key.retired") for event in item.events
                ):
                    self._start_learning()
                yield item

    def _start_learning(self) -> None:
        if self._learning is not None:
            self._learning.cancel()  # its answer may be out of date
        self._learn_at = self._clock() + LEARN_SECONDS
        self._learning = asyncio.create_task(self._learn_from_status())

    def _learn(self, addresses: Iterable[str]) -> None:
        urls = []
        for address in addresses:
            with suppress(Unavailable):
                urls.append(tracker_url(address, insecure=self._insecure))
        self._candidates.learn(urls)

    async def _learn_from_status(self) -> None:
        with suppress(TrackerError):
            await self.status(LEARN_DEADLINE_SECONDS)
