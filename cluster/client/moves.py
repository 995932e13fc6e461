"""The requests with which news of a tracker's move travels (decision 407).

A tracker that has moved tells the peers (`cluster/node/moves.py`), and peers ask each other
(`peer/tracker/tracker_search.py`). What they say is only a claim: it counts when a node proves its key at that address.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Final

import aiohttp
import msgspec

from cluster.api.network.addresses import host_and_port
from cluster.api.types import Status, StatusAnswer
from cluster.client.http_exchange import Answered, Exchange, encode_request, exact_timeout
from cluster.client.trusted_ca import TrustedCa

TRACKERS_PATH: Final = "/v1/trackers"  # at a peer
URLS_MAX: Final = 16
BODY_BYTES_MAX: Final = 8 << 10
CONNECT_SECONDS: Final = 3.0
PEER_SECONDS_MAX: Final = 12.0  # for all addresses of one peer; it may ask the trackers before it answers


class TrackerUrls(msgspec.Struct, frozen=True):
    """The body of the requests and answers at `TRACKERS_PATH`."""

    trackers: Annotated[list[str], msgspec.Meta(max_length=URLS_MAX)]


async def call_peer(
    tls: ssl.SSLContext, peer_id: str, addresses: Iterable[str], news: TrackerUrls | None = None
) -> list[str] | None:
    """Tell a peer the `news`, or only ask it. Return the trackers that it knows; None if it refuses or is not reached."""
    method, body = ("GET", None) if news is None else ("PUT", msgspec.json.encode(news))
    timeout = exact_timeout(PEER_SECONDS_MAX, CONNECT_SECONDS)
    with suppress(TimeoutError):
        async with (
            asyncio.timeout(PEER_SECONDS_MAX),
            aiohttp.ClientSession(timeout=timeout, auto_decompress=False) as http,
        ):
            for address in addresses:
                with suppress(aiohttp.ClientError, OSError, ValueError):
                    host_and_port(address)
                    async with http.request(
                        method,
                        address + TRACKERS_PATH,
                        data=body,
                        ssl=tls,
                        server_hostname=peer_id,
                        allow_redirects=False,
                    ) as response:
                        if response.status != 200:
                            return None
                        return await read_urls(response.content, response.content_length)
    return None


async def read_urls(content: aiohttp.StreamReader, size_bytes: int | None) -> list[str]:
    """Read a `TrackerUrls`. Raises ValueError unless it is short, and has nothing but addresses."""
    if size_bytes is None or size_bytes > BODY_BYTES_MAX:
        raise ValueError("the list of trackers is too long, or has no length")
    try:
        urls = msgspec.json.decode(await content.readexactly(size_bytes), type=TrackerUrls).trackers
    except (msgspec.DecodeError, asyncio.IncompleteReadError) as error:
        raise ValueError("this is no list of trackers") from error
    for url in urls:
        host_and_port(url)
    return urls


async def status_of_node(urls: Iterable[str], ca: Path, node_keys: Collection[str]) -> StatusAnswer | None:
    """Return the status from a node that answers at one of the URLs, and has one of these keys; None if none does."""
    connector = aiohttp.TCPConnector(ssl=await asyncio.to_thread(TrustedCa, ca, None, node_keys))
    async with aiohttp.ClientSession(connector=connector) as http:
        attempts = [
            Exchange(http).perform(
                url,
                encode_request(Status()),
                connect_seconds=CONNECT_SECONDS,
                total_seconds=CONNECT_SECONDS,
            )
            for url in urls
        ]
        ends = await asyncio.gather(*attempts)
    answers = (end.value for end in ends if isinstance(end, Answered))
    return next((answer for answer in answers if isinstance(answer, StatusAnswer)), None)
