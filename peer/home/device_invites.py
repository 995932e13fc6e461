"""Builds the request with which a new device, or a cloned home, redeems a device invite.

A *device invite* is a one-time secret that adds a device to an existing account. The new device chooses a
random password of its own, so it never learns the account's password and can be revoked alone. The trackers
receive only a fast hash of that password, so it must have at least 128 random bits.
"""

from __future__ import annotations

from cryptography.hazmat.primitives.asymmetric import ec

from cluster.api import certificates
from cluster.api.device import device_name
from cluster.api.invite_links import hash_secret
from cluster.api.types import NewDeviceBody
from peer.home.saved_credentials import SavedCredentials


def new_device_body(secret: str, account: SavedCredentials, key: ec.EllipticCurvePrivateKey) -> NewDeviceBody:
    """Return the request that registers the device with `key`, and makes `account.password` its device password."""
    return NewDeviceBody(
        user=account.user,
        secret=secret,
        peer_id=certificates.peer_id_from_key(key.public_key()),
        csr_pem=certificates.make_peer_csr(key),
        name=device_name(),
        password_hash=hash_secret(account.password),
    )
