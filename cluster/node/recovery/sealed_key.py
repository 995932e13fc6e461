"""Passphrase encryption of the CA key in a snapshot file, using scrypt and Fernet."""

from __future__ import annotations

import secrets
from base64 import urlsafe_b64decode, urlsafe_b64encode

from cryptography.fernet import Fernet, InvalidToken
from cryptography.hazmat.primitives.kdf.scrypt import Scrypt

from cluster.node.errors import ConfigError

_SALT_BYTES = 16


def seal(key_pem: bytes, passphrase: str) -> str:
    """Encrypt the key. Return `SALT.TOKEN`: the base64url salt and the Fernet token."""
    salt = secrets.token_bytes(_SALT_BYTES)
    return urlsafe_b64encode(salt).decode() + "." + _cipher(passphrase, salt).encrypt(key_pem).decode()


def unseal(sealed: str, passphrase: str) -> bytes:
    """Decrypt the result of `seal`. Raises `ConfigError` if the passphrase is wrong."""
    salt, _, encrypted = sealed.partition(".")
    try:
        return _cipher(passphrase, urlsafe_b64decode(salt)).decrypt(encrypted.encode())
    except InvalidToken, ValueError:
        raise ConfigError("the passphrase does not decrypt the CA key in this snapshot") from None


def _cipher(passphrase: str, salt: bytes) -> Fernet:
    # These parameters take about 0.2 seconds.
    key = Scrypt(salt=salt, length=32, n=1 << 16, r=8, p=1).derive(passphrase.encode())
    return Fernet(urlsafe_b64encode(key))
