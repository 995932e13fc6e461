"""The requests that spread a tracker's new addresses after they change.

The tracker pushes its addresses to peers with a PUT, and peers that cannot reach a tracker ask each other
with a GET. The addresses are untrusted hints: a peer adopts them only after a node has authenticated itself
at one of them (`fetch_node_statuses`).
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Final

import aiohttp
import msgspec

from cluster.api.types import Status, StatusResponse
from cluster.client.http_exchange import Exchange, Succeeded, encode_request, exact_timeout
from cluster.client.latest_position import LatestPosition
from cluster.client.trusted_ca import TrustedCa
from trimaran.decoding import DECODE_ERRORS
from trimaran.network.addresses import host_and_port
from trimaran.network.peer_session import peer_session

TRACKERS_PATH: Final = "/v1/trackers"  # Served by peers.
URLS_MAX: Final = 16
BODY_BYTES_MAX: Final = 8 << 10
CONNECT_SECONDS: Final = 3.0
STATUS_SECONDS_MAX: Final = 6.0  # A status takes three round trips.
# The timeout for all addresses of one peer, which may query the trackers before it responds.
PEER_SECONDS_MAX: Final = 12.0


class TrackerUrls(msgspec.Struct, frozen=True):
    """The request and response body at `TRACKERS_PATH`."""

    trackers: Annotated[list[str], msgspec.Meta(max_length=URLS_MAX)]
    handover: str = ""  # In a node's update, as in its status.


async def call_daemon(
    tls: ssl.SSLContext, peer_id: str, addresses: Iterable[str], update: TrackerUrls | None = None
) -> list[str] | None:
    """Send `update` to a peer or, without one, only query the peer. Its addresses are tried in order.

    `tls` must come from `peer_client_context`, which checks `peer_id` against the remote key.
    Return the tracker URLs that the peer knows, or None if the peer is unreachable or rejects the request.
    """
    method, body = ("GET", None) if update is None else ("PUT", msgspec.json.encode(update))
    timeout = exact_timeout(PEER_SECONDS_MAX, CONNECT_SECONDS)
    with suppress(TimeoutError):
        async with (
            asyncio.timeout(PEER_SECONDS_MAX),
            peer_session(timeout=timeout) as http,
        ):
            for address in addresses:
                with suppress(aiohttp.ClientError, OSError, ValueError):
                    host_and_port(address)  # Validates the untrusted address.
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
                        return (await read_urls(response.content, response.content_length)).trackers
    return None


async def read_urls(content: aiohttp.StreamReader, size_bytes: int | None) -> TrackerUrls:
    """Read a `TrackerUrls` body. Raises ValueError if the body is too large or contains an invalid address."""
    if size_bytes is None or size_bytes > BODY_BYTES_MAX:
        raise ValueError("the list of trackers is too long, or has no length")
    try:
        body = msgspec.json.decode(await content.readexactly(size_bytes), type=TrackerUrls)
    except (*DECODE_ERRORS, asyncio.IncompleteReadError) as error:
        raise ValueError("invalid list of trackers") from error
    for url in body.trackers:
        host_and_port(url)
    return body


async def fetch_node_statuses(
    urls: Collection[str], ca: Path, node_keys: Collection[str], is_successor: Callable[[str, str], bool]
) -> list[StatusResponse]:
    """Query all URLs, and return the statuses from the nodes with these keys, or else from their successors.

    `is_successor` is called with the key fingerprint and the handover of an unknown node.
    """
    statuses = await _fetch_statuses(urls, ca, node_keys)
    if not statuses:
        # A removed node can answer too, so these responses count only for their signatures.
        successors = [
            key
            for status in await _fetch_statuses(urls, ca, None)
            if is_successor(key := _key_of_sender(status), status.handover)
        ]
        statuses = await _fetch_statuses(urls, ca, successors) if successors else []
    return statuses


def _key_of_sender(status: StatusResponse) -> str:
    return next((node.key_fingerprint for node in status.nodes if node.id == status.node), "")


async def _fetch_statuses(
    urls: Iterable[str], ca: Path, node_keys: Collection[str] | None
) -> list[StatusResponse]:
    tls = await asyncio.to_thread(TrustedCa, ca, None, node_keys)
    async with peer_session() as http:
        attempts = [
            Exchange(http, tls, LatestPosition()).send(
                url,
                encode_request(Status()),
                connect_seconds=CONNECT_SECONDS,
                total_seconds=STATUS_SECONDS_MAX,
            )
            for url in urls
        ]
        results = await asyncio.gather(*attempts)
    values = [result.value for result in results if isinstance(result, Succeeded)]
    return [value for value in values if isinstance(value, StatusResponse)]
