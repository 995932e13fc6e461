"""Finds the step at which a connection to a tracker fails: name, proxy, TCP, TLS, clock or certificate.

The requests carry no credentials, so the first one can skip the verification, and learn the time in spite of a wrong
clock. Nothing that they return is trusted.
"""

from __future__ import annotations

import asyncio
import errno
import os
import socket
import ssl
import time
from contextlib import suppress
from email.utils import parsedate_to_datetime
from typing import Final

import aiohttp
from yarl import URL

from cluster.client.http_exchange import classify_failure
from trimaran.formatting import format_count
from trimaran.hints import command_line
from trimaran.network.addresses import is_ip_address, is_loopback, is_private
from trimaran.network.dialing import open_directly, open_through_proxy
from trimaran.network.lifo_connector import tracker_dialer
from trimaran.network.own_addresses import LOOPBACK, default_route_addresses
from trimaran.network.peer_session import SingleUseConnector, peer_session
from trimaran.network.proxy import describe_proxy, proxy_for
from trimaran.network.resolver import CachingResolver
from trimaran.reports import NetworkCheck, NetworkStep
from trimaran.system.features import GUARDS_LOCAL_NETWORK

CLOCK_ERROR_SECONDS_MAX: Final = 3600  # Certificates tolerate a day, so a smaller error is never the cause.
# A step's timeout grows by this many round trips, so that a slow network does not look broken.
ROUND_TRIPS_PER_STEP: Final = 3
SLOW_ROUND_TRIP_SECONDS: Final = 0.7
_RESTART_HINT: Final = f"The daemon reads it only when it starts, so then run `{command_line('stop')}` and `{command_line('start')}`."
_PROXY_HINT: Final = (
    f"Many proxies allow only port 443. Check the address and any password in HTTPS_PROXY. {_RESTART_HINT}"
)
_LOCAL_NETWORK_HINT: Final = (
    "If the tracker's device is on and in this network, macOS blocks the connection. "
    "Allow Trimaran, Python or your terminal in System Settings > Privacy & Security > Local Network."
)
_MTU_HINT: Final = (
    "Either the tracker is stalled, or the network drops large packets, as some hotspots and VPNs do. "
    "For the latter, lower the MTU of this device's network interface to 1280."
)


async def check_tracker(url: str, tls: ssl.SSLContext | None, step_seconds: float) -> NetworkCheck:
    """Test the way to a tracker. Without `tls`, its certificate is not checked."""
    diagnosis = _Diagnosis(URL(url), step_seconds)
    is_reachable = await diagnosis.run(tls)
    return NetworkCheck(kind="tracker", target=url, is_reachable=is_reachable, steps=diagnosis.steps)


def describe_failure(check: NetworkCheck) -> str:
    """Return the first failed step of an unreachable tracker and its remedy, in whole sentences."""
    step = next(step for step in check.steps if not step.is_ok)
    return f"The {step.name} check for {check.target} failed: {step.detail}. {step.hint}".strip()


def _describe_missing_route(host: str) -> str | None:
    """Return advice if this device has no network, or lacks the IP version of a host."""
    has_ipv4, has_ipv6 = (address != LOOPBACK for address in default_route_addresses())
    if not has_ipv4 and not has_ipv6:
        return "Connect this device to a network."
    if (has_ipv4 and has_ipv6) or (is_ip_address(host) and (":" in host) == has_ipv6):
        return None
    present, missing = ("IPv4", "IPv6") if has_ipv4 else ("IPv6", "IPv4")
    return (
        f"This network has only {present}, and that address needs {missing}. Use another network, or a VPN."
    )


class _Diagnosis:
    def __init__(self, url: URL, step_seconds: float) -> None:
        assert url.raw_host and url.port
        self.steps: list[NetworkStep] = []
        self._url, self._host, self._port = url / "healthz", url.raw_host, url.port
        self._seconds = step_seconds
        self._resolve = CachingResolver()
        self._addresses = [self._host]  # The host's IP addresses, once its name is resolved.

    async def run(self, tls: ssl.SSLContext | None) -> bool:
        opened = await self._open_through_proxy() or await self._open_directly()
        if opened is None or not await self._check_response(opened):
            return False
        return tls is None or await self._check_certificate(tls)

    def _passed(self, name: str, detail: str = "", hint: str = "") -> None:
        self.steps.append(NetworkStep(name=name, is_ok=True, detail=detail, hint=hint))

    def _failed(self, name: str, detail: str, hint: str) -> None:
        self.steps.append(NetworkStep(name=name, is_ok=False, detail=detail, hint=hint))

    async def _open_through_proxy(self) -> socket.socket | None:
        try:
            if (proxy := proxy_for(self._host)) is None:
                return None
            async with asyncio.timeout(self._seconds):
                opened = await open_through_proxy(self._host, self._port, self._resolve)
        except OSError as error:
            self._failed(
                "proxy", str(error) or "no answer from the proxy, or from the tracker behind it", _PROXY_HINT
            )
            return None
        self._passed("proxy", f"connected through {describe_proxy(proxy)}")
        return opened

    async def _open_directly(self) -> socket.socket | None:
        if not is_ip_address(self._host):
            try:
                async with asyncio.timeout(self._seconds):
                    self._addresses = list(await self._resolve(self._host))
                self._passed("name", ", ".join(self._addresses))
            except OSError, UnicodeError:
                self._failed(
                    "name", f"{self._host} cannot be resolved", "Check the name, the network and any VPN."
                )
                return None
        started_at = time.monotonic()
        try:
            async with asyncio.timeout(self._seconds):
                opened = await open_directly(self._host, self._port, self._resolve)
        except OSError as error:
            self._failed(
                "TCP", os.strerror(error.errno).lower() if error.errno else "no answer", self._tcp_hint(error)
            )
            return None
        round_trip_seconds = time.monotonic() - started_at
        self._seconds += ROUND_TRIPS_PER_STEP * round_trip_seconds
        hint = ""
        if round_trip_seconds > SLOW_ROUND_TRIP_SECONDS:
            hint = f"This network is slow: connecting took {round_trip_seconds:.1f} seconds, so requests may time out."
        self._passed("TCP", f"{round_trip_seconds * 1000:.0f} ms", hint)
        return opened

    def _tcp_hint(self, error: OSError) -> str:
        if error.errno == errno.ENETUNREACH and (advice := _describe_missing_route(self._host)):
            return advice
        if (
            GUARDS_LOCAL_NETWORK
            and error.errno == errno.EHOSTUNREACH
            and any(map(is_private, self._addresses))
        ):
            return _LOCAL_NETWORK_HINT
        if isinstance(error, ConnectionRefusedError):
            hairpin = (
                " If it is this network's own public address, the router may accept it only from outside."
            )
            is_public = not (is_private(self._host) or is_loopback(self._host))
            return f"No tracker is running at that address.{hairpin if is_public else ''}"
        if is_private(self._host):
            return "That address works only within the tracker's network, and while its device is on."
        return (
            f"The tracker may be off, or a firewall may block port {self._port}. "
            f"If this network requires a proxy, set HTTPS_PROXY. {_RESTART_HINT}"
        )

    async def _check_response(self, opened: socket.socket) -> bool:
        try:
            async with (
                asyncio.timeout(self._seconds),
                peer_session(SingleUseConnector(lambda _, handshake: handshake(opened))) as http,
                http.get(self._url, ssl=False, allow_redirects=False) as response,
            ):
                date = response.headers.get("Date", "")
        except TimeoutError:
            self._failed("TLS", "TCP connects, but the handshake gets no answer", _MTU_HINT)
            return False
        except aiohttp.ClientError, OSError:
            self._failed(
                "TLS", "the handshake failed", "Another program, or a network's login page, answers there."
            )
            return False
        self._passed("TLS")
        with suppress(
            ValueError, OverflowError
        ):  # The certificate's check says more about a server without a date.
            self._check_clock(time.time() - parsedate_to_datetime(date).timestamp())
        return True

    def _check_clock(self, ahead_seconds: float) -> None:
        if abs(ahead_seconds) < CLOCK_ERROR_SECONDS_MAX:
            self._passed("clock")
            return
        hours = format_count(round(abs(ahead_seconds) / 3600), "hour")
        direction = "ahead of" if ahead_seconds > 0 else "behind"
        self._failed(
            "clock", f"this device is {hours} {direction} the tracker", "Correct the clock that is wrong."
        )

    async def _check_certificate(self, tls: ssl.SSLContext) -> bool:
        try:
            async with (
                asyncio.timeout(2 * self._seconds),
                peer_session(SingleUseConnector(tracker_dialer())) as http,
            ):
                (await http.get(self._url, ssl=tls, allow_redirects=False)).close()
        except (aiohttp.ClientError, OSError) as error:
            hint = (
                "If this network has a login page, open it in a browser. A wrong clock, another cluster, or a proxy "
                "or load balancer that decrypts TLS can cause that too."
            )
            self._failed("certificate", classify_failure(error).message, hint)
            return False
        self._passed("certificate")
        return True
