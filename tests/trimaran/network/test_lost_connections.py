"""Aborting a connection that is already lost."""

from __future__ import annotations

import asyncio
from asyncio import sslproto

from trimaran.network.abort import abort


def test_aborting_a_lost_tls_connection_does_not_raise() -> None:
    async def lost() -> None:
        abort(sslproto._SSLProtocolTransport(asyncio.get_running_loop(), None))

    asyncio.run(lost())
