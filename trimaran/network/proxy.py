"""Connections through the proxy that `HTTPS_PROXY` or `ALL_PROXY` names, with HTTP CONNECT or SOCKS."""

from __future__ import annotations

import os
import socket
from typing import Final
from urllib.request import proxy_bypass_environment  # type: ignore[attr-defined]

from python_socks import ProxyConnectionError, ProxyError, ProxyType
from python_socks.async_.asyncio import Proxy
from yarl import URL

from trimaran.network.addresses import is_loopback

_SCHEMES: Final = {"http": "http", "socks5": "socks5", "socks5h": "socks5"}
_SOCKS_PORT: Final = 1080


class ProxyFailedError(OSError):
    """The proxy is misconfigured or unreachable, or has rejected a connection. The message has no credentials."""


def uses_proxy(host: str) -> bool:
    """Return whether a proxy is set, and `NO_PROXY` does not exempt the host."""
    return bool(_setting()) and not (
        is_loopback(host) or proxy_bypass_environment(host, {"no": _variable("no_proxy")})
    )


def proxy_for(host: str) -> URL | None:
    """Return the proxy for a host, or None if it uses none. Raises `ProxyFailedError`."""
    if not uses_proxy(host):
        return None
    text = _setting()
    try:
        url = URL(text if "://" in text else f"http://{text}")
        return url.with_scheme(_SCHEMES[url.scheme]).with_port(url.port or _SOCKS_PORT)
    except ValueError, KeyError:
        raise ProxyFailedError("HTTPS_PROXY must be like http://HOST:PORT or socks5://HOST:PORT") from None


def describe_proxy(proxy: URL) -> str:
    return f"the proxy {proxy.host_subcomponent}:{proxy.port}"


async def open_tunnel(proxy: URL, proxy_ip: str, host: str, port: int) -> socket.socket:
    """Return a non-blocking socket that leads to a host, whose name the proxy resolves. Raises `OSError`."""
    assert proxy.port is not None
    client = Proxy(
        ProxyType[proxy.scheme.upper()], proxy_ip, proxy.port, proxy.user, proxy.password, rdns=True
    )
    try:
        return await client.connect(host, port)
    except ProxyConnectionError as error:
        raise ProxyFailedError(f"{describe_proxy(proxy)} is unreachable") from error
    except (ProxyError, ValueError) as error:
        if getattr(error, "error_code", None) in (401, 407):
            raise ProxyFailedError(
                f"{describe_proxy(proxy)} rejects the user name or password, or Basic authentication "
                "(NTLM and Kerberos are not supported)"
            ) from error
        raise ProxyFailedError(f"{describe_proxy(proxy)} has answered {str(error)[:100]!a}") from error


def _setting() -> str:
    return _variable("https_proxy") or _variable("all_proxy")


def _variable(name: str) -> str:
    """Read an environment variable. As in curl, the lower-case name takes precedence."""
    return os.environ.get(name) or os.environ.get(name.upper(), "")
