"""Logins for clients that call the trackers without a home."""

from __future__ import annotations

import atexit
import secrets
import shutil
import tempfile
from base64 import b64encode
from functools import cache
from hashlib import sha384
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey

from cluster.api import certificates
from cluster.api.logins import CERTIFICATE_HEADER, Login, new_login, verify_login
from cluster.client.client import TrackerClient


@cache
def peer_key(name: str) -> EllipticCurvePrivateKey:
    """Return a peer key that is derived from a name."""
    return certificates.derive_key(sha384(name.encode()).digest())


def peer_id(name: str) -> str:
    return certificates.peer_id_from_key(peer_key(name).public_key())


def peer_of(login: Login) -> str:
    return verify_login(login.der).peer_id


@cache
def _folder() -> Path:
    folder = tempfile.mkdtemp(prefix="trimaran-logins-")
    atexit.register(shutil.rmtree, folder, ignore_errors=True)
    return Path(folder)


def make_login(
    key: EllipticCurvePrivateKey | None = None,
    *,
    name: str = "test",
    access_key: tuple[str, str] | None = None,
) -> Login:
    """Return a login that is not enrolled yet, by default for a new peer key."""
    file = _folder() / f"{secrets.token_hex(8)}.pem"
    file.write_bytes(new_login(key or certificates.new_key(), name, access_key))
    return Login.load(file)


def login_headers(login: Login) -> dict[str, str]:
    """Return the header that presents a login to a tracker without TLS."""
    return {CERTIFICATE_HEADER: f":{b64encode(login.der).decode()}:"}


def header_line(login: Login) -> str:
    """Return `login_headers` as a line of a raw request, without the line break."""
    return f"{CERTIFICATE_HEADER}: {login_headers(login)[CERTIFICATE_HEADER]}"


async def log_in(
    client: TrackerClient, user: str, password: str, login: Login | None = None
) -> TrackerClient:
    """Log in, by default as a new device, and return a client for that device."""
    device = client.with_login(login or make_login())
    await device.log_in(user, password)
    return device
