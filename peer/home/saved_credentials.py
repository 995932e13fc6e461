"""The saved credentials in `HOME/account.json` (mode 0600), with which the daemon logs in unattended.

The password is one of three things: a random account password that `start` or `join` generated, a password for this
device only from a device invite, or an access key. `trimaran passwd` sets a password that the user chooses, and
deletes the file.

`HOME` is the directory with the device's keys and settings. A *device invite* adds a device to an existing
account, and an *access key* is a group's credential for devices without an account. The file may hold the
only copy of a password. Callers must send it only to the home's own cluster.
"""

from __future__ import annotations

import secrets
from collections.abc import Awaitable, Callable
from datetime import UTC, datetime
from pathlib import Path

import msgspec

from cluster.api.durable_files import write_durably
from peer.home.home import ACCOUNT_FILE, has_signed_in
from peer.home.identity import load_sign_in
from trimaran.errors import TrimaranError


class SavedCredentials(msgspec.Struct, frozen=True):
    user: str
    password: str


def saved_credentials(home: Path) -> SavedCredentials | None:
    """Return the saved credentials, or None if the home has none."""
    try:
        return msgspec.json.decode((home / ACCOUNT_FILE).read_bytes(), type=SavedCredentials)
    except (OSError, msgspec.DecodeError):
        return None


def generate_credentials(home: Path, user: str) -> SavedCredentials:
    """Generate and save a random password for `user`. Call this before registering, so that a crash cannot lose it."""
    account = SavedCredentials(user, secrets.token_urlsafe(24))
    save_credentials(home, account)
    return account


def save_credentials(home: Path, account: SavedCredentials) -> None:
    """Write the credentials durably, replacing any earlier ones. Blocks. Raises `OSError`."""
    home.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_durably(home / ACCOUNT_FILE, msgspec.json.encode(account), mode=0o600)


def delete_credentials(home: Path) -> None:
    (home / ACCOUNT_FILE).unlink(missing_ok=True)


async def sign_in_if_needed(
    login: Callable[[str, str], Awaitable[object]],
    register: Callable[[str, str, str], Awaitable[object]],
    home: Path,
) -> None:
    """Log in with the saved credentials if the home has never logged in, or if its session has expired.

    The callbacks are `login(user, password)` and `register(user, password, invite)`. Only the first login
    registers the account, so a deleted user stays deleted. A user who logged out stays logged out.
    """
    account, sign_in = saved_credentials(home), load_sign_in(home)
    if account is None:
        return
    if sign_in is None:
        if has_signed_in(home):  # There was a login and it is gone, so the user has logged out.
            return
    elif not sign_in.expires_at or datetime.fromisoformat(sign_in.expires_at) > datetime.now(UTC):
        return  # The session is still valid. An empty `expires_at` means that it never expires.
    try:
        await login(account.user, account.password)
    except TrimaranError as error:
        if error.code != "bad-credentials" or sign_in is not None:
            raise
        # The home's new tracker requires an invite to register, and was given this password's hash as the first
        # invite.
        await register(account.user, account.password, account.password)
        await login(account.user, account.password)
