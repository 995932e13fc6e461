"""Access to the page: codes, which admit a browser once, and tokens, which admit it from then on.

`site.py` checks every request with this module. A code is part of the address that `trimaran ui` prints. The page
exchanges it for a token at once, and keeps the token in the memory of its tab. There are no cookies, because a browser
sends the cookies of 127.0.0.1 to the programs of all users on all ports of this machine.

Codes and tokens end when the server stops. Any user of the machine can then take its port, and open tabs would hand
their tokens to that user.
"""

from __future__ import annotations

import hashlib
import os
import secrets
import socket
import struct
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

CODE_SECONDS: Final = 600.0
TOKEN_SECONDS: Final = 30 * 86_400.0
TOKENS_MAX: Final = 32
# Linux's tables of sockets, and what stands before an IPv4 address in each (RFC 4291, 2.5.5.2).
_SOCKET_TABLES: Final = (("/proc/net/tcp", b""), ("/proc/net/tcp6", bytes(10) + b"\xff\xff"))
_READINGS_MAX: Final = 3  # a reading can skip a socket while others are being closed


class PageAccess:
    def __init__(self) -> None:
        # When each ends (Unix time), by its hash; the oldest first.
        self._codes: dict[str, float] = {}
        self._tokens: dict[str, float] = {}

    def new_code(self) -> str:
        now = time.time()
        self._codes = {code: end for code, end in self._codes.items() if end > now}
        code = secrets.token_urlsafe(16)
        self._codes[_hash(code)] = now + CODE_SECONDS
        return code

    def enter(self, code: str) -> str | None:
        """Return a token for a code, which is void from then on. None if the code was used, or is too old."""
        now = time.time()
        if self._codes.pop(_hash(code), 0.0) < now:
            return None
        token = secrets.token_urlsafe(32)
        self._tokens[_hash(token)] = now + TOKEN_SECONDS
        if len(self._tokens) > TOKENS_MAX:
            del self._tokens[next(iter(self._tokens))]
        return token

    def is_valid(self, token: str) -> bool:
        return time.time() < self._tokens.get(_hash(token), 0.0)

    def end_all(self) -> None:
        self._codes.clear()
        self._tokens.clear()


def is_of_this_user(client: tuple[str, int], server: tuple[str, int]) -> bool:
    """Whether a program of this user holds the connection between these IPv4 addresses and ports. Blocks.

    False if Linux does not name the user (proc_net(5)). Always True on other systems: there only the code protects.
    """
    return sys.platform != "linux" or _user_of(client, server) == os.geteuid()


def _user_of(client: tuple[str, int], server: tuple[str, int]) -> int | None:
    for table, prefix in _SOCKET_TABLES * _READINGS_MAX:
        ends = _as_listed(prefix, *client), _as_listed(prefix, *server)
        with suppress(OSError):
            for line in Path(table).read_text(encoding="ascii").splitlines()[1:]:
                _, local, remote, _, _, _, _, user_id, _, inode, *_ = line.split()
                if (local, remote) == ends and inode != "0":  # a closed socket is listed as root's
                    return int(user_id)
    return None


def _as_listed(prefix: bytes, host: str, port: int) -> str:
    words = struct.iter_unpack("=I", prefix + socket.inet_aton(host))
    return "".join(f"{word:08X}" for (word,) in words) + f":{port:04X}"


def _hash(secret: str) -> str:
    return hashlib.sha256(secret.encode(errors="replace")).hexdigest()
