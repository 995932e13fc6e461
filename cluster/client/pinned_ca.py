"""Fetching the CA of a cluster by its pin, on a machine that trusts no certificate of the cluster yet.

`trimaran join` calls it. The request contains nothing that others may not know. An attacker between the two machines
could answer with the right certificate, but cannot answer the encrypted requests that follow.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

import aiohttp

from cluster.api.certificate_authority import pem_of
from cluster.api.certificates import CertificateError, parse_certificate
from cluster.api.invite_links import InviteLink, pin_of
from cluster.api.tasks import cancel_and_wait
from cluster.client.errors import Unavailable
from cluster.client.http_exchange import exact_timeout

ANSWER_BYTES_MAX = 64 << 10
SECONDS_MAX = 10.0


class WrongClusterError(Exception):
    """Another cluster, or something that is no tracker, answers at the address of the link."""


async def answering_address(link: InviteLink) -> str:
    """Return the URL of the link at which its cluster answers first; the first URL if it answers at none."""
    if not link.others:
        return link.tracker

    async def answering(url: str) -> str:
        await fetch_ca(link._replace(tracker=url))
        return url

    attempts = [asyncio.create_task(answering(url)) for url in (link.tracker, *link.others)]
    try:
        for attempt in asyncio.as_completed(attempts):
            with suppress(Unavailable, WrongClusterError):
                return await attempt
    finally:
        await cancel_and_wait(*attempts)
    return link.tracker


async def fetch_ca(link: InviteLink) -> bytes:
    """Return the CA's certificate in PEM. Raises `Unavailable` and `WrongClusterError`."""
    try:
        async with (
            aiohttp.ClientSession(
                timeout=exact_timeout(SECONDS_MAX),
                auto_decompress=False,
                skip_auto_headers=["Accept-Encoding"],
            ) as http,
            http.get(f"{link.tracker}/v1/ca", ssl=False, allow_redirects=False) as response,
        ):
            pem = b""
            while part := await response.content.read(ANSWER_BYTES_MAX - len(pem)):
                pem += part
    except (aiohttp.ClientSSLError, aiohttp.ServerDisconnectedError, aiohttp.ClientResponseError) as error:
        raise WrongClusterError from error
    except (aiohttp.ClientError, TimeoutError, OSError) as error:
        raise Unavailable(
            f"{link.tracker} does not answer",
            hint="Are you in the same network as the person who sent the link?",
        ) from error
    try:
        if response.status == 200 and pin_of(pem) == link.pin:
            return pem_of(parse_certificate(pem)).encode()  # the pin vouches for the first certificate only
    except CertificateError:
        pass
    raise WrongClusterError
