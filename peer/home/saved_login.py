"""The login key that is saved in a home, or in the staging folder of `join`.

`start` and `join` create an account without a password, so this key is the only way into it. They save the key, and
the name of its *pending* user, before they send the request. A repeated command can then complete the login.
"""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from cluster.api.certificates import CertificateError
from cluster.api.logins import Login
from peer.errors import not_signed_in_error
from peer.home.home import LOGIN_FILE, PENDING_USER_FILE, last_signed_in_user
from trimaran.system.durable_files import write_durably


class SavedLogin(NamedTuple):
    user: str
    login: Login


def load_login(home: Path) -> Login:
    """Return the home's login key and certificate. Raises `TrimaranError` if there is none."""
    try:
        return Login.load(home / LOGIN_FILE)
    except CertificateError as error:
        raise not_signed_in_error() from error


def pending_user(home: Path) -> str | None:
    """Return the user whose login was begun but not completed, or None."""
    file = home / PENDING_USER_FILE
    return file.read_text(encoding="utf-8") if file.exists() else None


def saved_login(home: Path) -> SavedLogin | None:
    """Return the login key with its user, or None. The device may be logged out, and the key may be revoked."""
    user = pending_user(home) or last_signed_in_user(home)
    return SavedLogin(user, load_login(home)) if user and (home / LOGIN_FILE).exists() else None


def save_pending_login(home: Path, user: str, pem: bytes) -> SavedLogin:
    """Save a login key for `user`, replacing any earlier one. Blocks. Raises `OSError`."""
    write_durably(home / PENDING_USER_FILE, user.encode(), mode=0o600)
    return SavedLogin(user, Login.save(home / LOGIN_FILE, pem))


def delete_login(home: Path) -> None:
    (home / LOGIN_FILE).unlink(missing_ok=True)
