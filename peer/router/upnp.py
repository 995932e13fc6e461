"""Port mapping with UPnP's Internet Gateway Device protocol (UPnP Device Architecture 1.0 and WANIPConnection:1).

Only the root description is read. The actions are standard, and some routers list service descriptions that they lack.
Anyone in the local network can pose as the gateway, so all responses are untrusted.
"""

from __future__ import annotations

import asyncio
import re
import socket
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from ipaddress import IPv4Address
from typing import Final
from xml.etree.ElementTree import Element, TreeBuilder
from xml.parsers import expat

import aiohttp
from yarl import URL

from peer.router.mapping import DeniedError, Mapping, NoPublicAddressError, RejectedError
from trimaran.network.own_addresses import source_address_for
from trimaran.system.machine import default_gateway

# Calls an action of one WAN connection, with the arguments in their standard order. Raises `RejectedError`.
type _Call = Callable[[str, dict[str, str | int]], Awaitable[Element]]

SSDP_ADDRESS: Final = ("239.255.255.250", 1900)
SEARCHES_MAX: Final = 2
SEARCH_SECONDS: Final = 1.2
SECONDS_MAX: Final = 15.0
RECEIVED_BYTES_MAX: Final = 512 << 10  # For all responses together. They are parsed on the event loop.
CONNECTIONS_MAX: Final = 16
PORTS_MAX: Final = 8  # Ports to try, because other devices behind the router may hold the first few.
# Later versions of the device respond to a search for the first one too. MX is the longest delay in seconds.
_SEARCH: Final = (
    b'M-SEARCH * HTTP/1.1\r\nHOST: 239.255.255.250:1900\r\nMAN: "ssdp:discover"\r\nMX: 1\r\n'
    b"ST: urn:schemas-upnp-org:device:InternetGatewayDevice:1\r\n\r\n"
)
_CONNECTION_TYPE: Final = re.compile(r"urn:schemas-upnp-org:service:WAN(IP|PPP)Connection:[0-9]")
_ENVELOPE: Final = (
    '<?xml version="1.0"?><s:Envelope xmlns:s="http://schemas.xmlsoap.org/soap/envelope/" '
    's:encodingStyle="http://schemas.xmlsoap.org/soap/encoding/">'
    '<s:Body><u:{action} xmlns:u="{service_type}">{arguments}</u:{action}></s:Body></s:Envelope>'
)
# Error codes of WANIPConnection.
_NOT_AUTHORIZED: Final = 606
_PORT_IS_TAKEN: Final = 718
_ONLY_PERMANENT_LEASES: Final = (725, 402)  # Some routers report a lease as an invalid argument.


class _ActionError(RejectedError):
    """The router has responded to an action with a UPnP error code."""

    def __init__(self, action: str, code: int) -> None:
        super().__init__(f"it responded to UPnP's {action} with error {code}")
        self.code = code


async def request_mapping(port: int, external_port: int, seconds: int) -> Mapping:
    """Forward the first available port from `external_port` upwards. With 0 `seconds`, remove that mapping instead.

    Raises `OSError` with a reason for the user.
    """
    gateway = await asyncio.to_thread(default_gateway)
    own_address = source_address_for(gateway)
    location = await asyncio.to_thread(_find_description, gateway, own_address)
    try:
        async with (
            asyncio.timeout(SECONDS_MAX),
            aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(force_close=True),  # Many routers drop a reused connection.
                auto_decompress=False,
                skip_auto_headers=["Accept-Encoding"],
            ) as http,
        ):
            call, host = await _Gateway(http, gateway).find_connection(URL(location))
            if seconds:
                external_port = await _add_first_available(call, (own_address, port), external_port, seconds)
            else:
                await call("DeletePortMapping", _entry(external_port))
    except _ActionError as error:
        if error.code == _NOT_AUTHORIZED:
            raise DeniedError(str(error)) from error
        raise
    except TimeoutError as error:
        raise RejectedError("its UPnP response took too long") from error
    except (ValueError, IndexError) as error:  # yarl raises either for a malformed URL.
        raise RejectedError("its UPnP response is not understood") from error
    return Mapping(host, external_port, seconds)


def _find_description(gateway: str, own_address: str) -> str:
    """Return the URL of the gateway's description, from an SSDP search. Blocks, and raises `OSError`."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as udp:
        udp.bind((own_address, 0))
        udp.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(own_address))
        for _ in range(SEARCHES_MAX):
            udp.sendto(_SEARCH, SSDP_ADDRESS)
            deadline = time.monotonic() + SEARCH_SECONDS
            while (seconds_left := deadline - time.monotonic()) > 0:
                udp.settimeout(seconds_left)
                with suppress(TimeoutError):
                    found = re.search(r"(?im)^location: *(\S+)", udp.recv(1 << 16).decode(errors="replace"))
                    if found and found[1].startswith((f"http://{gateway}:", f"http://{gateway}/")):
                        return found[1]
    raise OSError("it does not answer UPnP")


class _Gateway:
    """Sends the HTTP requests for one mapping. Its methods raise `RejectedError` and `ValueError`."""

    def __init__(self, http: aiohttp.ClientSession, host: str) -> None:
        self._http = http
        self._host = host
        self._received_bytes = 0

    async def find_connection(self, location: URL) -> tuple[_Call, str]:
        """Return a WAN connection and its external address, which is public if any connection has a public one."""
        root = await self._request("request for the description", location)
        url_base = URL(_text(root, "URLBase"))
        base = url_base if url_base.host == self._host else location
        services = [
            (service_type, _text(service, "controlURL"))
            for service in root.iter("service")
            if _CONNECTION_TYPE.fullmatch(service_type := _text(service, "serviceType"))
        ]
        if not services:
            raise RejectedError("its UPnP description lists no WAN connection")
        private: list[tuple[_Call, str]] = []
        errors: list[Exception] = []
        for service_type, control_url in services[:CONNECTIONS_MAX]:
            try:
                call = partial(self._call, service_type, base.join(URL(control_url)))
                response = await call("GetExternalIPAddress", {})
                address = IPv4Address(_text(response, ".//NewExternalIPAddress") or 0)
            except (RejectedError, ValueError) as error:
                errors.append(error)
                continue
            if address.is_global:
                return call, str(address)
            if not address.is_unspecified:
                private.append((call, str(address)))
        if private:
            return private[0]
        # A connection that has failed may be the one with the public address.
        raise errors[0] if errors else NoPublicAddressError("it reports no external address by UPnP")

    async def _call(
        self, service_type: str, url: URL, action: str, arguments: dict[str, str | int]
    ) -> Element:
        elements = "".join(f"<{name}>{value}</{name}>" for name, value in arguments.items())
        body = _ENVELOPE.format(action=action, service_type=service_type, arguments=elements)
        headers = {"SOAPAction": f'"{service_type}#{action}"', "Content-Type": 'text/xml; charset="utf-8"'}
        response = await self._request(action, url, headers, body)
        if response.find(f".//{action}Response") is None:
            raise RejectedError(f"its response to UPnP's {action} is not understood")
        return response

    async def _request(
        self, what: str, url: URL, headers: dict[str, str] | None = None, body: str | None = None
    ) -> Element:
        """POST the body, or GET if there is none, and return the parsed response. `what` names the request in errors."""
        # The router's documents name further URLs, which must not lead to other hosts or to this one.
        if url.host != self._host:
            raise RejectedError("its UPnP description names another host")
        content = b""
        try:
            async with self._http.request(
                "POST" if body else "GET", url, headers=headers, data=body, allow_redirects=False
            ) as response:
                async for part in response.content.iter_any():
                    self._received_bytes += len(part)
                    if self._received_bytes > RECEIVED_BYTES_MAX:
                        raise RejectedError("its UPnP responses are too large")
                    content += part
        except aiohttp.ClientError as error:
            raise RejectedError(f"UPnP's {what} failed with {type(error).__name__}") from error
        with suppress(expat.ExpatError, ValueError):
            document = _parse(content)
            if code := _text(document, ".//errorCode"):
                raise _ActionError(what, int(code))
            if response.status == 200:
                return document
        raise RejectedError(
            f"its response to UPnP's {what} is not understood (HTTP status {response.status})"
        )


def _parse(content: bytes) -> Element:
    """Parse XML into elements without prefixes or attributes. Raises `ExpatError` and `ValueError`.

    Document types are rejected and namespaces are not expanded, because either lets a small document fill the memory.
    """

    def reject_document_type(*_: object) -> None:
        raise ValueError("the document has a document type")

    builder, parser = TreeBuilder(), expat.ParserCreate()
    parser.StartDoctypeDeclHandler = reject_document_type
    parser.StartElementHandler = lambda name, _: builder.start(name.rpartition(":")[2], {})
    parser.EndElementHandler = lambda name: builder.end(name.rpartition(":")[2])
    parser.CharacterDataHandler = builder.data
    parser.Parse(content.decode(errors="replace").strip(" \t\r\n\0"), True)
    return builder.close()


def _text(element: Element, path: str) -> str:
    return element.findtext(path, "").strip()


def _entry(external_port: int) -> dict[str, str | int]:
    """Return the arguments that identify a mapping. An empty host admits all clients."""
    return {"NewRemoteHost": "", "NewExternalPort": external_port, "NewProtocol": "TCP"}


async def _add_first_available(call: _Call, target: tuple[str, int], first_port: int, seconds: int) -> int:
    """Add or renew a mapping to the address and port `target`, and return its external port."""
    last_error = RejectedError("its ports are taken")
    for candidate in range(first_port, min(first_port + PORTS_MAX, 65536)):
        try:
            entry = await call("GetSpecificPortMappingEntry", _entry(candidate))
        except _ActionError:
            entry = None
        if entry is not None and _target_of(entry) != target:
            continue  # A router would let this device replace another program's mapping.
        try:
            await _add(call, target, candidate, seconds)
        except _ActionError as error:
            if error.code != _PORT_IS_TAKEN:
                raise
            if entry is None:
                last_error = error
                continue
            # The router does not renew this device's own mapping, so replace it before it expires. 0 is permanent.
            if 0 < int(_text(entry, ".//NewLeaseDuration") or 0) < seconds / 2:
                await call("DeletePortMapping", _entry(candidate))
                await _add(call, target, candidate, seconds)
        return candidate
    raise last_error


def _target_of(entry: Element) -> tuple[str, int]:
    return _text(entry, ".//NewInternalClient"), int(_text(entry, ".//NewInternalPort") or 0)


async def _add(call: _Call, target: tuple[str, int], external_port: int, seconds: int) -> None:
    """Add a mapping, which is permanent if the router supports no leases."""
    own_address, port = target
    arguments: dict[str, str | int] = {
        **_entry(external_port),
        "NewInternalPort": port,
        "NewInternalClient": own_address,
        "NewEnabled": 1,
        "NewPortMappingDescription": "Trimaran",
    }
    try:
        await call("AddPortMapping", arguments | {"NewLeaseDuration": seconds})
    except _ActionError as error:
        if error.code not in _ONLY_PERMANENT_LEASES:
            raise
        await call("AddPortMapping", arguments | {"NewLeaseDuration": 0})
