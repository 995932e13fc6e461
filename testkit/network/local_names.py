"""Keeps the tests' own process from asking a name server, which may be slow or absent."""

from __future__ import annotations

import socket
from typing import Any

from trimaran.network.addresses import is_ip_address


def resolve_only_local_names() -> None:
    """Make the lookup of any name but `localhost` fail at once, such as those of the in-memory trackers."""
    look_up = socket.getaddrinfo

    def look_up_locally(host: str | bytes | None, *arguments: Any, **options: Any) -> Any:
        name = host.decode() if isinstance(host, bytes) else host
        if name and not is_ip_address(name) and not f".{name}".endswith(".localhost"):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return look_up(host, *arguments, **options)

    socket.getaddrinfo = look_up_locally
