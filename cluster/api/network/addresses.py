"""The addresses of peers: which URLs a peer may be reached at.

Trackers and other peers say where a peer can be reached, and any member can make them say something else. A URL with a
path, a query or another scheme would make this machine send a request of the member's choice, to any server that it
can reach. So every address from the network goes through `host_and_port` before a connection is opened to it.
"""

from __future__ import annotations

import re
from typing import Final

HELLO_PATH: Final = "/v1/hello"  # where a peer tells its id, without a token

_ADDRESS: Final = re.compile(
    r"(?P<scheme>https?)://(?:(?P<host>[A-Za-z0-9._-]{1,253})|\[(?P<ipv6>[0-9A-Fa-f:.]{2,45})\])(?::(?P<port>[0-9]{1,5}))?"
)


def host_and_port(address: str, *, is_encrypted: bool = True) -> tuple[str, int]:
    """Return the host and port of an address like `https://host:7300`. Raises ValueError if it is anything else.

    Without encryption (`--insecure`), the scheme must be `http`.
    """
    match = _ADDRESS.fullmatch(address)
    scheme, port = ("https", 443) if is_encrypted else ("http", 80)
    if match is None or match["scheme"] != scheme:
        raise ValueError(f"not an address like {scheme}://host:7300: {address[:300]!a}")
    port = int(match["port"] or port)
    if not 0 < port < 1 << 16:
        raise ValueError(f"no port between 1 and 65535: {address[:300]!a}")
    return match["host"] or match["ipv6"], port
