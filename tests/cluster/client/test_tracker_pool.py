"""Detects changes in the private parts of aiohttp that the connection pool depends on."""

from __future__ import annotations

import asyncio

import aiohttp
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from trimaran.network.lifo_connector import LifoConnector, tracker_dialer


async def test_spare_connections_stay_idle() -> None:
    ports: list[int] = []
    all_have_come = asyncio.Event()

    async def answer(request: web.BaseRequest) -> web.Response:
        assert request.transport is not None
        ports.append(request.transport.get_extra_info("peername")[1])
        if len(ports) == 3:
            all_have_come.set()
        await all_have_come.wait()
        return web.Response(text="ok")

    connector = LifoConnector(tracker_dialer(), keepalive_timeout=600)
    async with RawTestServer(answer) as server, aiohttp.ClientSession(connector=connector) as http:

        async def ask() -> None:
            async with http.get(server.make_url("/")) as response:
                await response.read()

        await asyncio.gather(ask(), ask(), ask())
        for _ in range(3):
            await ask()
    assert (len(set(ports[:3])), len(set(ports[3:]))) == (3, 1)
