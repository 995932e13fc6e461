"""Lets both ends of a connection prove that they know a secret, with an HMAC of both ends' nonces."""

from __future__ import annotations

import hmac
import secrets
import socket
from collections.abc import Awaitable, Callable
from typing import NamedTuple

_NONCE_BYTES = _PROOF_BYTES = 32


def _proof(secret: bytes, role: bytes, nonces: bytes) -> bytes:
    return hmac.digest(secret, role + nonces, "sha256")


class Listener(NamedTuple):
    socket: socket.socket
    secret: bytes

    async def authenticate(
        self, read: Callable[[int], Awaitable[bytes]], write: Callable[[bytes], None]
    ) -> bool:
        nonces = await read(_NONCE_BYTES) + secrets.token_bytes(_NONCE_BYTES)
        write(nonces[_NONCE_BYTES:] + _proof(self.secret, b"daemon", nonces))
        return hmac.compare_digest(await read(_PROOF_BYTES), _proof(self.secret, b"client", nonces))


def authenticate_daemon(connection: socket.socket, secret: bytes) -> bool:
    """Run the client's part, and return whether the daemon knows the secret. Raises `OSError`."""
    connection.sendall(nonce := secrets.token_bytes(_NONCE_BYTES))
    with connection.makefile("rb") as stream:  # The daemon sends nothing further until it has got a call.
        response = stream.read(_NONCE_BYTES + _PROOF_BYTES)
    nonces = nonce + response[:_NONCE_BYTES]
    if not hmac.compare_digest(response[_NONCE_BYTES:], _proof(secret, b"daemon", nonces)):
        return False
    connection.sendall(_proof(secret, b"client", nonces))
    return True
