"""Port mapping with UPnP's Internet Gateway Device protocol.

Importing this module takes a tenth of a second, so `PortMapping` does that only when it is needed.
"""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from ipaddress import IPv4Address
from typing import Any, Final

import aiohttp
from async_upnp_client.client import UpnpDevice, UpnpRequester, UpnpService
from async_upnp_client.client_factory import UpnpFactory
from async_upnp_client.const import HttpRequest, HttpResponse
from async_upnp_client.exceptions import UpnpActionError
from async_upnp_client.search import SsdpSearchListener
from async_upnp_client.utils import CaseInsensitiveDict
from yarl import URL

from peer.router.mapping import Mapping, NoPublicAddressError, RejectedError
from trimaran.network.own_addresses import source_address_for
from trimaran.system.machine import default_gateway

SEARCHES_MAX: Final = 2
SEARCH_SECONDS: Final = 1.2
SECONDS_MAX: Final = 15.0
RECEIVED_BYTES_MAX: Final = 512 << 10  # For all responses together. They are parsed on the event loop.
PORTS_MAX: Final = 8  # Ports to try, because other devices behind the router may hold the first few.
# Later versions of the device answer a search for the first one too.
_GATEWAY_TYPE: Final = "urn:schemas-upnp-org:device:InternetGatewayDevice:1"
_CONNECTION_TYPES: Final = (
    "urn:schemas-upnp-org:service:WANIPConnection:",
    "urn:schemas-upnp-org:service:WANPPPConnection:",
)
# A parser copies a default attribute or a namespace into every element, so a small document could fill the memory.
_EXPANDING_XML: Final = re.compile(r"""<!DOCTYPE|=\s*+(?:"[^"]{256}|'[^']{256})""")
# Error codes of WANIPConnection:1, section 2.4.16.
_PORT_IS_TAKEN: Final = 718
_ONLY_PERMANENT_LEASES: Final = 725


class _GatewayRequester(UpnpRequester):
    """Sends the HTTP requests for one mapping. Anyone in the local network can pose as the gateway."""

    def __init__(self, http: aiohttp.ClientSession, gateway: str) -> None:
        self._http = http
        self._gateway = gateway
        self._received_bytes = 0

    async def async_http_request(self, http_request: HttpRequest) -> HttpResponse:
        # The router's documents name further URLs, which must not lead to other hosts or to this one.
        if (url := URL(http_request.url)).host != self._gateway:
            raise aiohttp.InvalidURL(url)
        async with self._http.request(
            http_request.method,
            url,
            headers=http_request.headers,
            data=http_request.body,
            allow_redirects=False,
        ) as response:
            body = b""
            async for part in response.content.iter_any():
                self._received_bytes += len(part)
                if self._received_bytes > RECEIVED_BYTES_MAX:
                    raise aiohttp.ClientPayloadError("the responses are too large")
                body += part
        text = body.decode(errors="replace")
        return HttpResponse(response.status, response.headers, "" if _EXPANDING_XML.search(text) else text)


async def request_mapping(port: int, external_port: int, seconds: int) -> Mapping:
    """Forward the first available port from `external_port` upwards. With 0 `seconds`, remove that mapping instead.

    Raises `OSError` with a reason for the user.
    """
    gateway = await asyncio.to_thread(default_gateway)
    own_address = source_address_for(gateway)
    location = await _find_description(gateway, own_address)
    try:
        async with (
            asyncio.timeout(SECONDS_MAX),
            aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(force_close=True),  # Many routers drop a reused connection.
                auto_decompress=False,
                skip_auto_headers=["Accept-Encoding"],
            ) as http,
        ):
            factory = UpnpFactory(_GatewayRequester(http, gateway), non_strict=True)
            service, host = await _find_connection(await factory.async_create_device(location))
            if seconds:
                external_port = await _add(service, own_address, port, external_port, seconds)
            else:
                await service.async_call_action("DeletePortMapping", **_entry(external_port))
    except RejectedError:
        raise
    except Exception as error:  # The library raises many kinds of error for a malformed document.
        raise RejectedError("it has rejected the UPnP request, or its response is not understood") from error
    return Mapping(host, external_port, seconds)


async def _find_description(gateway: str, own_address: str) -> str:
    """Return the URL of the gateway's description, from an SSDP search. Raises `OSError`."""
    location: asyncio.Future[str] = asyncio.Future()

    async def on_response(headers: CaseInsensitiveDict) -> None:
        url = headers.get("location", "")
        if url.startswith((f"http://{gateway}:", f"http://{gateway}/")) and not location.done():
            location.set_result(url)

    listener = SsdpSearchListener(
        async_callback=on_response,
        source=(own_address, 0),
        timeout=1,  # The longest delay of a response.
        search_target=_GATEWAY_TYPE,
    )
    await listener.async_start()
    try:
        for _ in range(SEARCHES_MAX):
            listener.async_search()
            if (await asyncio.wait([location], timeout=SEARCH_SECONDS))[0]:
                return location.result()
    finally:
        listener.async_stop()
    raise OSError("it does not answer UPnP")


async def _find_connection(router: UpnpDevice) -> tuple[UpnpService, str]:
    """Return the service of the router's active connection, and its external address. Raises `OSError`."""
    for service in router.all_services:
        if service.service_type.startswith(_CONNECTION_TYPES):
            with suppress(UpnpActionError, ValueError):
                response = await service.async_call_action("GetExternalIPAddress")
                if not (address := IPv4Address(response["NewExternalIPAddress"])).is_unspecified:
                    return service, str(address)
    raise NoPublicAddressError("it reports no external address by UPnP")


def _entry(external_port: int) -> dict[str, Any]:
    """Return the arguments that identify a mapping. An empty host admits all clients."""
    return {"NewRemoteHost": "", "NewExternalPort": external_port, "NewProtocol": "TCP"}


async def _add(service: UpnpService, own_address: str, port: int, first_port: int, seconds: int) -> int:
    """Add or renew a mapping, and return its external port."""

    async def add(external_port: int, lease_seconds: int) -> None:
        await service.async_call_action(
            "AddPortMapping",
            **_entry(external_port),
            NewInternalClient=own_address,
            NewInternalPort=port,
            NewEnabled=True,
            NewPortMappingDescription="Trimaran",
            NewLeaseDuration=lease_seconds,
        )

    for candidate in range(first_port, min(first_port + PORTS_MAX, 65536)):
        if await _is_taken(service, candidate, (own_address, port)):
            continue
        try:
            await add(candidate, seconds)
        except UpnpActionError as error:
            if error.error_code == _PORT_IS_TAKEN:
                continue
            if error.error_code != _ONLY_PERMANENT_LEASES:
                raise
            await add(candidate, 0)
        return candidate
    raise RejectedError("its ports are taken")


async def _is_taken(service: UpnpService, external_port: int, own_target: tuple[str, int]) -> bool:
    """Return whether a port leads elsewhere. A router would let this device replace another program's mapping."""
    try:
        entry = await service.async_call_action("GetSpecificPortMappingEntry", **_entry(external_port))
    except UpnpActionError:
        return False
    return (entry["NewInternalClient"], entry["NewInternalPort"]) != own_target
