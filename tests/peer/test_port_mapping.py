"""Port mapping with routers that are well-behaved, have the habits of real ones, or are hostile."""

from __future__ import annotations

import tracemalloc
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from unittest.mock import AsyncMock

import pytest
from aiohttp import web

from peer.router import nat_pmp, upnp
from peer.router.mapping import Mapping
from peer.router.port_mapping import PortMapping
from testkit.network import upnp_routers as routers
from testkit.network.upnp_routers import PUBLIC_ADDRESS, ActionError, Router, description, service
from trimaran.reports import Fault

type Connect = Callable[[Router], Awaitable[PortMapping]]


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


@pytest.fixture
async def connect(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Connect]:
    """Return a function that makes a stand-in this device's gateway, and asks it once to forward port 7300."""
    monkeypatch.setattr(upnp, "default_gateway", lambda: routers.HOST)
    monkeypatch.setattr(nat_pmp, "request_mapping", AsyncMock(side_effect=OSError("no NAT-PMP")))
    async with AsyncExitStack() as stack:

        async def connect(router: Router) -> PortMapping:
            monkeypatch.setattr(upnp, "SSDP_ADDRESS", await stack.enter_async_context(router.serve()))
            mapping = PortMapping(7300)
            await mapping.renew()
            return mapping

        yield connect


class PermanentWithoutRenewal(routers.LeaseIsInvalidArgument, routers.RenewalIsConflict):
    pass


class UrlBaseOnAnotherHost(Router):
    def describe(self) -> str:
        return description([service("/wan")], "http://localhost:0/")


@pytest.mark.parametrize(
    "habit",
    [
        Router,
        routers.SeveralConnections,
        routers.OnlyPermanentLeases,
        routers.LeaseIsInvalidArgument,
        routers.MissingServiceDescription,
        routers.UrlBaseOnAnotherPort,
        routers.RenewalIsConflict,
        routers.SloppyXml,
        PermanentWithoutRenewal,
        UrlBaseOnAnotherHost,
    ],
)
async def test_a_router_forwards_one_stable_port_until_it_is_closed(
    habit: type[Router], connect: Connect
) -> None:
    router = habit()
    mapping = await connect(router)
    for _ in range(2):
        assert mapping.address == f"{PUBLIC_ADDRESS}:7300", mapping.report
        ((port, entry),) = router.entries.items()
        assert (port, entry["NewInternalClient"], entry["NewInternalPort"]) == (7300, routers.HOST, "7300")
        assert (entry["NewLeaseDuration"] == "0") == isinstance(router, routers.OnlyPermanentLeases)
        await mapping.renew()
    await mapping.close()
    assert not router.entries


@pytest.mark.parametrize(("seconds_left", "seconds_after"), [("3000", "3000"), ("60", "3600"), ("0", "0")])
async def test_a_mapping_that_cannot_be_renewed_is_replaced_only_before_it_expires(
    seconds_left: str, seconds_after: str, connect: Connect
) -> None:
    router = routers.RenewalIsConflict()
    mapping = await connect(router)
    router.entries[7300]["NewLeaseDuration"] = seconds_left
    await mapping.renew()
    assert mapping.address == f"{PUBLIC_ADDRESS}:7300"
    assert router.entries[7300]["NewLeaseDuration"] == seconds_after


async def test_the_ports_of_others_are_left_alone(connect: Connect) -> None:
    class HidesAnEntry(Router):
        def add(self, port: int, arguments: dict[str, str]) -> None:
            if port == 7301:
                raise ActionError(718)
            super().add(port, arguments)

    router = HidesAnEntry()
    await connect(router)
    router.entries[7300]["NewInternalPort"] = "22"
    assert (await connect(router)).address == f"{PUBLIC_ADDRESS}:7302"
    assert router.entries[7300]["NewInternalPort"] == "22"


@pytest.mark.parametrize(
    ("failing_action", "code"),
    [
        ("AddPortMapping", 606),
        ("AddPortMapping", 402),
        ("AddPortMapping", 501),
        ("AddPortMapping", 718),
        ("GetExternalIPAddress", 501),
    ],
)
async def test_the_error_code_is_logged_and_only_a_denial_is_called_one(
    failing_action: str, code: int, connect: Connect, caplog: pytest.LogCaptureFixture
) -> None:
    class Failing(Router):
        def execute(self, path: str, action: str, arguments: dict[str, str]) -> dict[str, str]:
            if (path, action) == ("/wan", failing_action):
                raise ActionError(code)
            return super().execute(path, action, arguments)

    router = Failing()
    router.addresses["/unused"] = "0.0.0.0"
    problem = (await connect(router)).problem
    assert problem is not None and problem.code == Fault.ROUTER_REJECTS
    assert f"{failing_action} with error {code}" in caplog.text
    assert ("refuses" in problem.cause) == ("Allow" in problem.remedy) == (code == 606)


@pytest.mark.parametrize(
    ("addresses", "code"),
    [
        ({"/wan": ""}, Fault.ROUTER_BEHIND_NAT),
        ({"/unused": "0.0.0.0", "/wan": "100.64.0.9"}, Fault.ROUTER_BEHIND_NAT),
        ({"/wan": "not an address"}, Fault.ROUTER_REJECTS),
        ({}, Fault.ROUTER_REJECTS),
    ],
)
async def test_the_provider_is_named_only_if_the_router_reports_no_public_address(
    addresses: dict[str, str], code: Fault, connect: Connect
) -> None:
    router = Router()
    router.addresses = addresses
    problem = (await connect(router)).problem
    assert problem is not None and problem.code == code
    assert "refuses" not in problem.text


@pytest.mark.parametrize(
    "attack",
    [
        "nested",
        "endless",
        "other host",
        "redirect",
        "long namespace",
        "entity",
        "entity in UTF-16",
        "bad URL",
    ],
)
async def test_a_hostile_upnp_gateway_causes_only_an_error(attack: str, connect: Connect) -> None:
    hosts, sent_bytes = [], 0

    class Hostile(Router):
        async def respond(self, request: web.BaseRequest) -> web.StreamResponse:
            nonlocal sent_bytes
            hosts.append(request.url.host)
            other_host = f"http://localhost:{request.url.port}/"
            tags = "".join(f"<a{number}/>" for number in range(2000))
            entity = f'<!DOCTYPE root [<!ENTITY wan "/wan">]><root>{service("&wan;")}</root>'
            documents = {
                "nested": description(["<deviceList><device>" * 1500 + "</device></deviceList>" * 1500]),
                "other host": description([service(other_host)]),
                "long namespace": description([f'<x xmlns="{"x" * 100_000}">{tags}</x>']),
                "entity": entity,
                "bad URL": "<root><URLBase>//[]..[@</URLBase></root>",
                "entity in UTF-16": entity.encode("utf-16-le").decode(),
            }
            if attack in documents:
                return web.Response(text=documents[attack])
            if attack == "redirect":
                return web.Response(status=302, headers={"Location": other_host})
            response = web.StreamResponse()
            await response.prepare(request)
            with suppress(ConnectionError):
                while sent_bytes < 100 << 20:
                    await response.write(bytes(1 << 16))
                    sent_bytes += 1 << 16
            return response

    tracemalloc.start()
    try:
        problem = (await connect(Hostile())).problem
        assert tracemalloc.get_traced_memory()[1] < 50 << 20
    finally:
        tracemalloc.stop()
    assert problem is not None and "UPnP" in problem.details[0] and "refuses" not in problem.text
    assert hosts == ["127.0.0.1"] and sent_bytes < 50 << 20
