"""Stand-ins for UPnP routers on the loopback interface. Each subclass of `Router` has one habit of real routers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from typing import Any, Final
from xml.etree import ElementTree

from aiohttp import web
from aiohttp.test_utils import RawTestServer

HOST: Final = "127.0.0.1"
PUBLIC_ADDRESS: Final = "11.1.1.1"
_CONNECTION: Final = "urn:schemas-upnp-org:service:WANIPConnection:1"
_ENTRY: Final = ["NewRemoteHost", "NewExternalPort", "NewProtocol"]
_TARGET: Final = [
    "NewInternalPort",
    "NewInternalClient",
    "NewEnabled",
    "NewPortMappingDescription",
    "NewLeaseDuration",
]
# The arguments of each action, in the order that WANIPConnection:1 prescribes.
_ARGUMENTS: Final = {
    "GetExternalIPAddress": [],
    "AddPortMapping": _ENTRY + _TARGET,
    "GetSpecificPortMappingEntry": _ENTRY,
    "DeletePortMapping": _ENTRY,
}


class ActionError(Exception):
    """Makes the router respond with the UPnP error code that is its argument."""


def tags(**values: object) -> str:
    return "".join(f"<{name}>{value}</{name}>" for name, value in values.items())


def service(control_url: str, kind: str = _CONNECTION) -> str:
    return tags(service=tags(serviceType=kind, SCPDURL=f"{control_url}.xml", controlURL=control_url))


def description(services: list[str], url_base: str = "") -> str:
    """Return a root description, with each service in an embedded device of its own."""
    devices = "".join(tags(device=tags(serviceList=service)) for service in services)
    content = (tags(URLBase=url_base) if url_base else "") + tags(device=tags(deviceList=devices))
    return f'<?xml version="1.0"?><root xmlns="urn:schemas-upnp-org:device-1-0">{content}</root>'


class Router:
    """Follows UPnP Device Architecture 1.0 and WANIPConnection:1, but serves no service descriptions."""

    def __init__(self) -> None:
        # The external address of each connection by its control path. Only "/wan" forwards ports.
        self.addresses = {"/wan": PUBLIC_ADDRESS}
        self.entries: dict[int, dict[str, str]] = {}  # The arguments of each mapping, by its external port.
        self.ports: list[int] = []  # The two HTTP ports. The search response names the first.

    def describe(self) -> str:
        return description([service(path) for path in self.addresses])

    def add(self, port: int, arguments: dict[str, str]) -> None:
        self.entries[port] = arguments

    def execute(self, path: str, action: str, arguments: dict[str, str]) -> dict[str, str]:
        if action == "GetExternalIPAddress":
            return {"NewExternalIPAddress": self.addresses[path]}
        if path != "/wan":
            raise ActionError(501)
        port = int(arguments["NewExternalPort"])
        if action == "AddPortMapping":
            self.add(port, arguments)
        elif port not in self.entries:
            raise ActionError(714)
        elif action == "DeletePortMapping":
            del self.entries[port]
        else:
            return {name: self.entries[port][name] for name in _TARGET}
        return {}

    def envelope(self, body: str) -> str:
        return f'<s:Envelope xmlns:s="http://schemas.xmlsoap.org/soap/envelope/"><s:Body>{body}</s:Body></s:Envelope>'

    async def respond(self, request: web.BaseRequest) -> web.StreamResponse:
        if request.path == "/root.xml":
            return web.Response(text=self.describe())
        if request.path not in self.addresses:
            return web.Response(status=404)
        kind, action = request.headers["SOAPAction"].strip('"').split("#")
        (call,) = ElementTree.fromstring(await request.text()).iter(f"{{{kind}}}{action}")
        arguments = {argument.tag: argument.text or "" for argument in call}
        assert (request.method, request.content_type, kind) == ("POST", "text/xml", _CONNECTION)
        assert list(arguments) == _ARGUMENTS[action]
        try:
            results = tags(**self.execute(request.path, action, arguments))
        except ActionError as error:
            detail = (
                f'<UPnPError xmlns="urn:schemas-upnp-org:control-1-0">{tags(errorCode=error)}</UPnPError>'
            )
            return web.Response(status=500, text=self.envelope(f"<s:Fault>{tags(detail=detail)}</s:Fault>"))
        return web.Response(
            text=self.envelope(f'<u:{action}Response xmlns:u="{kind}">{results}</u:{action}Response>')
        )

    @asynccontextmanager
    async def serve(self) -> AsyncIterator[tuple[str, int]]:
        """Run the router, and yield the UDP address at which it responds to SSDP searches."""
        async with RawTestServer(self.respond) as first, RawTestServer(self.respond) as second:
            self.ports = [server.make_url("/").port or 0 for server in (first, second)]
            ssdp, _ = await asyncio.get_running_loop().create_datagram_endpoint(
                lambda: _SearchResponder(self.ports[0]), local_addr=(HOST, 0)
            )
            with closing(ssdp):
                yield ssdp.get_extra_info("sockname")


class _SearchResponder(asyncio.DatagramProtocol):
    """Responds after another device of the network, which is not the gateway."""

    def __init__(self, http_port: int) -> None:
        self._http_port = http_port

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def datagram_received(self, data: bytes, addr: Any) -> None:
        if data.startswith(b"M-SEARCH * HTTP/1.1\r\n") and b"device:InternetGatewayDevice:1\r\n" in data:
            for host in ("localhost", HOST):
                response = f"HTTP/1.1 200 OK\r\nLocation: http://{host}:{self._http_port}/root.xml\r\n\r\n"
                self._transport.sendto(response.encode(), addr)


class SeveralConnections(Router):
    """Lists unused and private connections around the one to the internet.

    MikroTik lists several: https://github.com/tailscale/tailscale/issues/8364 and pull request 10489.
    """

    def __init__(self) -> None:
        super().__init__()
        self.addresses = {"/down": "", "/private": "10.0.0.2", "/wan": PUBLIC_ADDRESS, "/unused": "0.0.0.0"}

    def describe(self) -> str:
        return description([service(path) for path in ("/missing", *self.addresses)])


class OnlyPermanentLeases(Router):
    """Rejects a lease other than 0 with error 725, as WANIPConnection:1 allows in section 2.4.16."""

    code = 725

    def add(self, port: int, arguments: dict[str, str]) -> None:
        if arguments["NewLeaseDuration"] != "0":
            raise ActionError(self.code)
        super().add(port, arguments)


class LeaseIsInvalidArgument(OnlyPermanentLeases):
    """Rejects a lease other than 0 with error 402.

    The ARRIS NVG578LX does: https://github.com/tailscale/tailscale/issues/15223.
    """

    code = 402


class MissingServiceDescription(Router):
    """Lists an unrelated service, whose description gives 404.

    The Pace PX5001 gives 404 for a description: https://github.com/home-assistant/core/issues/68873.
    """

    def describe(self) -> str:
        unrelated = service("/forwarding", "urn:schemas-upnp-org:service:Layer3Forwarding:1")
        return description([unrelated, service("/wan")])


class UrlBaseOnAnotherPort(Router):
    """Accepts actions only at its `URLBase`, against which UPnP Device Architecture 1.0 resolves relative URLs."""

    def describe(self) -> str:
        return description([service("wan")], f"http://{HOST}:{self.ports[1]}/")

    async def respond(self, request: web.BaseRequest) -> web.StreamResponse:
        if request.method == "POST" and request.url.port != self.ports[1]:
            return web.Response(status=404)
        return await super().respond(request)


class RenewalIsConflict(Router):
    """Rejects the renewal of a mapping with error 718: https://github.com/lontivero/Open.NAT/issues/14."""

    def add(self, port: int, arguments: dict[str, str]) -> None:
        if port in self.entries:
            raise ActionError(718)
        super().add(port, arguments)


class SloppyXml(Router):
    """Declares no namespace for its prefix, and ends its documents with a null byte.

    The library async_upnp_client tolerates both in its module `client`, for the devices that need it.
    """

    def describe(self) -> str:
        return f"{super().describe()}\r\n\0"

    def envelope(self, body: str) -> str:
        return f"<s:Envelope><s:Body>{body}</s:Body></s:Envelope>\0"
