"""Logins for clients that call the trackers without a home."""

from __future__ import annotations

import atexit
import secrets
import shutil
import tempfile
from functools import cache
from hashlib import sha384
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey

from cluster.api import certificates
from cluster.api.logins import Login, new_login, verify_login
from cluster.client.client import TrackerClient

_peer_keys: dict[Login, EllipticCurvePrivateKey] = {}


@cache
def peer_key(name: str) -> EllipticCurvePrivateKey:
    """Return a peer key that is derived from a name."""
    return certificates.derive_key(sha384(name.encode()).digest())


def peer_id(name: str) -> str:
    return certificates.peer_id_from_key(peer_key(name).public_key())


def peer_of(login: Login) -> str:
    return verify_login(login.der).peer_id


@cache
def key_folder() -> Path:
    """Return a directory for keys and certificates, which lasts as long as this process."""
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
    file = key_folder() / f"{secrets.token_hex(8)}.pem"
    key = key or certificates.new_key()
    file.write_bytes(new_login(key, name, access_key))
    login = Login.load(file)
    _peer_keys[login] = key
    return login


def peer_key_of(login: Login) -> EllipticCurvePrivateKey:
    """Return the peer key of a login from `make_login`."""
    return _peer_keys[login]


async def log_in(
    client: TrackerClient, user: str, password: str, login: Login | None = None
) -> TrackerClient:
    """Log in, by default as a new device, and return a client for that device."""
    device = client.with_login(login or make_login())
    await device.log_in(user, password)
    return device
