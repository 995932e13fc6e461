"""Which addresses from a router count as external addresses."""

from __future__ import annotations

import tracemalloc
from contextlib import suppress
from unittest.mock import AsyncMock

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from peer.router import nat_pmp, upnp
from peer.router.mapping import Mapping
from peer.router.port_mapping import PortMapping


@pytest.mark.parametrize(
    ("host", "outside"),
    [("11.1.1.1", "11.1.1.1:9"), ("192.168.1.2", ""), ("100.64.0.9", ""), ("0.0.0.0", "")],
)
async def test_a_private_address_of_the_router_is_not_announced(
    monkeypatch: pytest.MonkeyPatch, host: str, outside: str
) -> None:
    monkeypatch.setattr("peer.router.nat_pmp._request_mapping", lambda *_: Mapping(host, 9, 60))
    told: list[str] = []
    await PortMapping(7300, told.append).renew()
    assert told == [outside]


async def test_a_mapping_to_port_zero_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    """An invalid address of this peer would end the DHT and LAN discovery of a send link."""
    responses = iter([[bytes([11, 1, 1, 1])], [0, 60]])
    monkeypatch.setattr("peer.router.nat_pmp.default_gateway", lambda: "127.0.0.1")
    monkeypatch.setattr("peer.router.nat_pmp._exchange", lambda *_: next(responses))
    with pytest.raises(OSError, match="no port"):
        await nat_pmp.request_mapping(7300, 7300, 60)


def upnp_description(device: str) -> str:
    return f'<root xmlns="urn:schemas-upnp-org:device-1-0"><device>{device}</device></root>'


@pytest.mark.parametrize("attack", ["nested", "endless", "other host", "long namespace"])
async def test_a_hostile_upnp_gateway_causes_only_an_error(
    attack: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    hosts, sent_bytes = [], 0

    async def respond(request: web.Request) -> web.StreamResponse:
        nonlocal sent_bytes
        hosts.append(request.url.host)
        if attack == "nested":
            nested = "<deviceList><device>" * 1500 + "</device></deviceList>" * 1500
            return web.Response(text=upnp_description(nested))
        if attack == "long namespace":
            tags = "".join(f"<a{number}/>" for number in range(2000))
            return web.Response(text=upnp_description(f'<x xmlns="{"x" * 100_000}">{tags}</x>'))
        if attack == "other host":
            service = f"<service><SCPDURL>http://localhost:{request.url.port}/</SCPDURL></service>"
            return web.Response(text=upnp_description(f"<serviceList>{service}</serviceList>"))
        response = web.StreamResponse()
        await response.prepare(request)
        with suppress(ConnectionError):
            while sent_bytes < 100 << 20:
                await response.write(bytes(1 << 16))
                sent_bytes += 1 << 16
        return response

    app = web.Application()
    app.router.add_get("/", respond)
    async with TestServer(app) as server:
        monkeypatch.setattr(upnp, "default_gateway", lambda: "127.0.0.1")
        monkeypatch.setattr(upnp, "_find_description", AsyncMock(return_value=str(server.make_url("/"))))
        tracemalloc.start()
        try:
            with pytest.raises(OSError, match="UPnP"):
                await upnp.request_mapping(7300, 7300, 60)
            assert tracemalloc.get_traced_memory()[1] < 50 << 20
        finally:
            tracemalloc.stop()
    assert hosts == ["127.0.0.1"] and sent_bytes < 50 << 20
