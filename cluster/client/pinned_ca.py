"""Trust bootstrap: fetches a cluster's CA certificate and verifies it against the pin in an invite link.

A joining device does not trust the cluster yet, so the request uses unverified TLS and contains no secrets. A
man in the middle can return the genuine certificate, but cannot serve the later requests, which are verified
against it.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

import aiohttp

from cluster.api.certificate_authority import certificate_to_pem
from cluster.api.certificates import CertificateError, parse_certificate
from cluster.api.invite_links import InviteLink, ca_pin_from_pem
from cluster.client.diagnosis import check_tracker, describe_failure
from cluster.client.errors import Unavailable
from cluster.client.http_exchange import exact_timeout
from trimaran.hints import SWITCH_LABEL
from trimaran.network.addresses import is_loopback_url, is_private_url
from trimaran.network.lifo_connector import LifoConnector, tracker_dialer
from trimaran.tasks import cancel_and_wait

RESPONSE_BYTES_MAX = 64 << 10
SECONDS_MAX = 10.0
DIAGNOSIS_SECONDS = 2.0
_LOCAL_INVITE_HINT = (
    "This invite works only in the tracker's own network, while the tracker is on. If you are elsewhere, ask its "
    f'sender to turn on "{SWITCH_LABEL}" on the tracker\'s device, and to send a new invite.'
)


class WrongClusterError(Exception):
    """The server at the link's address belongs to a different cluster, or is not a tracker."""


async def first_reachable_url(link: InviteLink) -> str:
    """Try the link's URLs in parallel, and return the first to serve the pinned CA; otherwise `link.tracker`."""
    if not link.other_trackers:
        return link.tracker

    async def probe(url: str) -> str:
        await fetch_ca(link._replace(tracker=url))
        return url

    attempts = [asyncio.create_task(probe(url)) for url in (link.tracker, *link.other_trackers)]
    try:
        for attempt in asyncio.as_completed(attempts):
            with suppress(Unavailable, WrongClusterError):
                return await attempt
    finally:
        await cancel_and_wait(*attempts)
    return link.tracker


async def fetch_ca(link: InviteLink) -> bytes:
    """Return the CA certificate in PEM if it matches the pin. Raises `Unavailable` or `WrongClusterError`."""
    try:
        async with (
            aiohttp.ClientSession(
                connector=LifoConnector(tracker_dialer()),
                timeout=exact_timeout(SECONDS_MAX),
                auto_decompress=False,
                skip_auto_headers=["Accept-Encoding"],
            ) as http,
            http.get(f"{link.tracker}/v1/ca", ssl=False, allow_redirects=False) as response,
        ):
            pem = b""
            while part := await response.content.read(RESPONSE_BYTES_MAX - len(pem)):
                pem += part
    except (aiohttp.ClientSSLError, aiohttp.ServerDisconnectedError, aiohttp.ClientResponseError) as error:
        raise WrongClusterError from error
    except (aiohttp.ClientError, TimeoutError, OSError) as error:
        if _is_for_one_network(link):
            raise Unavailable(f"{link.tracker} does not answer", hint=_LOCAL_INVITE_HINT) from error
        check = await check_tracker(link.tracker, None, DIAGNOSIS_SECONDS)
        cause = "Try again." if check.is_reachable else describe_failure(check)
        raise Unavailable(
            f"{link.tracker} does not answer",
            hint=f"{cause} If you know another address of the tracker, add --trackers HOST:PORT.",
        ) from error
    if response.status == 429 or response.status >= 500:
        raise Unavailable(f"{link.tracker} is busy or not ready", hint="Try again in a minute.")
    with suppress(CertificateError):
        if response.status == 200 and ca_pin_from_pem(pem) == link.pin:
            # The pin covers only the first certificate, so any others are dropped.
            return certificate_to_pem(parse_certificate(pem)).encode()
    raise WrongClusterError


def _is_for_one_network(link: InviteLink) -> bool:
    """Return whether a person's invite has only addresses of a local network. Servers use the other types."""
    urls = (link.tracker, *link.other_trackers)
    is_private = all(map(is_private_url, urls)) and not is_loopback_url(link.tracker)
    return is_private and link.type in ("group", "device")
