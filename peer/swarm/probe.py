"""Tests whether a connection to a peer carries data, for `netcheck`.

A handshake proves little: some filters cut a connection after a few kilobytes, and so does a relay without quota.
"""

from __future__ import annotations

import asyncio
import socket
import ssl
from typing import Final

import aiohttp

from peer.swarm.connection_errors import describe_rejection
from trimaran.network.peer_session import SingleUseConnector, peer_session

PROBE_PATH: Final = "/v2/probe"
PROBE_BYTES: Final = 128 << 10
SILENCE_SECONDS_MAX: Final = 8.0
SECONDS_MAX: Final = 20.0


class ProbeFailedError(OSError):
    """The peer has completed the TLS handshake, but has not sent the test data."""


async def probe(opened: socket.socket, peer_id: str, token: str, tls: ssl.SSLContext) -> bool:
    """Download test data on a new connection, before its TLS handshake. This takes over `opened`.

    Return False if the peer responds without test data, because it is busy. Raises `ProbeFailedError`, or
    another `OSError` if the handshake fails.
    """
    timeout = aiohttp.ClientTimeout(
        total=SECONDS_MAX, sock_connect=SILENCE_SECONDS_MAX, sock_read=SILENCE_SECONDS_MAX
    )
    try:
        async with (
            peer_session(SingleUseConnector(lambda _, handshake: handshake(opened)), timeout=timeout) as http,
            http.get(
                f"https://{peer_id}{PROBE_PATH}",
                headers={"Authorization": f"Bearer {token}"},
                ssl=tls,
                allow_redirects=False,
            ) as response,
        ):
            if response.status in (401, 403):
                raise ProbeFailedError(describe_rejection(response.status))
            if response.status == 200:
                await response.content.readexactly(PROBE_BYTES)
            return response.status == 200
    except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
        raise error.__cause__ or error from None
    except TimeoutError:
        raise ProbeFailedError("it connects, but the data stalls") from None
    except aiohttp.ClientError, asyncio.IncompleteReadError:
        raise ProbeFailedError("it connects, but the data is cut off") from None
