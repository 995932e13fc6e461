"""Authentication for the web UI: one-time login codes, bearer tokens, and a check of the client's OS user.

The URL that `trimaran ui` prints contains a login code. The browser exchanges the code for a token, and keeps
the token in the tab's session storage. Cookies are not used, because a browser sends the cookies of a host to
every port, including the ports of other users' programs.

Codes and tokens exist only in memory. After the server stops, any local user can bind its port and collect
the tokens of open tabs, so a token must not outlive the server.

A token may act as an operator of the cluster only in the first `OPERATOR_SECONDS` after its code was created, as with
sudo. Only a program of the OS user can create a code, so a token that is stolen later cannot hand out the CA's key.
"""

from __future__ import annotations

import os
import secrets
import socket
import struct
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from cluster.api.invite_links import hash_secret
from peer.caches import evict_oldest

CODE_SECONDS: Final = 600.0
TOKEN_SECONDS: Final = 30 * 86_400.0
OPERATOR_SECONDS: Final = 900.0
TOKENS_MAX: Final = 32
# Linux's socket tables, each with the prefix that it puts before an IPv4 address (RFC 4291, 2.5.5.2).
_SOCKET_TABLES: Final = (("/proc/net/tcp", b""), ("/proc/net/tcp6", bytes(10) + b"\xff\xff"))
_TABLE_READS_MAX: Final = 3  # A read can miss a socket while other sockets are being closed.


class _Validity(NamedTuple):
    """The Unix times at which a code or token expires, and at which it stops acting as an operator."""

    expiry: float = 0.0
    operator_until: float = 0.0


class WebUiAuth:
    """Issues and validates login codes and tokens. Use it only on the event loop."""

    def __init__(self) -> None:
        # Both map the SHA-256 of a secret to its validity, oldest first.
        self._codes: dict[str, _Validity] = {}
        self._tokens: dict[str, _Validity] = {}

    def new_code(self, operator_until: float | None) -> str:
        """Return a login code that can be used once within `CODE_SECONDS`.

        A code that a tab asks for must get that tab's `operator_until`, or the tab could extend its own permissions.
        """
        now = time.time()
        self._codes = {digest: valid for digest, valid in self._codes.items() if valid.expiry > now}
        code = secrets.token_urlsafe(16)
        if operator_until is None:
            operator_until = now + OPERATOR_SECONDS
        self._codes[hash_secret(code)] = _Validity(now + CODE_SECONDS, operator_until)
        return code

    def exchange_code(self, code: str) -> str | None:
        """Exchange a login code for a token. Return None if the code is unknown, used or expired.

        When there are more than `TOKENS_MAX` tokens, the oldest is revoked.
        """
        now = time.time()
        validity = self._codes.pop(hash_secret(code), _Validity())
        if validity.expiry < now:
            return None
        token = secrets.token_urlsafe(32)
        self._tokens[hash_secret(token)] = validity._replace(expiry=now + TOKEN_SECONDS)
        evict_oldest(self._tokens, TOKENS_MAX)
        return token

    def is_valid(self, token: str) -> bool:
        return time.time() < self._tokens.get(hash_secret(token), _Validity()).expiry

    def operator_until(self, token: str) -> float:
        """Return the Unix time until which a token may act as an operator."""
        return self._tokens.get(hash_secret(token), _Validity()).operator_until

    def revoke_credentials(self) -> None:
        self._codes.clear()
        self._tokens.clear()


def is_same_user(client: tuple[str, int], server: tuple[str, int]) -> bool:
    """Return whether the client's socket belongs to the OS user who runs this process. Blocks.

    `client` and `server` are the (IP address, port) endpoints of a local TCP connection. On Linux the
    owner comes from the socket tables in proc_net(5), and an unknown owner gives False. On other systems
    the result is always True, so only codes and tokens protect the web UI.
    """
    return sys.platform != "linux" or _socket_owner(client, server) == os.geteuid()


def _socket_owner(client: tuple[str, int], server: tuple[str, int]) -> int | None:
    for table, prefix in _SOCKET_TABLES * _TABLE_READS_MAX:
        endpoints = _proc_address(prefix, *client), _proc_address(prefix, *server)
        with suppress(OSError):
            for line in Path(table).read_text(encoding="ascii").splitlines()[1:]:
                _, local, remote, _, _, _, _, user_id, _, inode, *_ = line.split()
                if (local, remote) == endpoints and inode != "0":  # Linux lists a closed socket as root's.
                    return int(user_id)
    return None


def _proc_address(prefix: bytes, host: str, port: int) -> str:
    """Format an endpoint as the socket tables do: hexadecimal words in host byte order, then the port."""
    address = socket.inet_pton(socket.AF_INET6, host) if ":" in host else prefix + socket.inet_aton(host)
    words = struct.iter_unpack("=I", address)
    return "".join(f"{word:08X}" for (word,) in words) + f":{port:04X}"
