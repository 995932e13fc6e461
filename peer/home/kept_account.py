"""The account whose password nobody typed: `HOME/account.json`, readable by its owner only.

`trimaran start` and `trimaran join` make the account for a name. The background peer signs in with it, also after a
session has expired. `trimaran passwd` replaces the random password by one that the user chooses, and deletes the file.

After a device link, the password is not that of the account, but one that only this computer has. The home of an
access key keeps that key as its password.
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


class KeptAccount(msgspec.Struct, frozen=True):
    user: str
    password: str


def kept_account(home: Path) -> KeptAccount | None:
    """The account whose password the home keeps; None if the user knows the password, or there is no account."""
    try:
        return msgspec.json.decode((home / ACCOUNT_FILE).read_bytes(), type=KeptAccount)
    except (OSError, msgspec.DecodeError):
        return None


def keep_new_account(home: Path, user: str) -> KeptAccount:
    """Choose a random password for `user`, and keep both in the home, before any tracker learns them."""
    account = KeptAccount(user, secrets.token_urlsafe(24))
    keep_account(home, account)
    return account


def keep_account(home: Path, account: KeptAccount) -> None:
    home.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_durably(home / ACCOUNT_FILE, msgspec.json.encode(account), mode=0o600)


def forget_account(home: Path) -> None:
    (home / ACCOUNT_FILE).unlink(missing_ok=True)


async def sign_in_if_needed(
    login: Callable[[str, str], Awaitable[object]],
    register: Callable[[str, str, str], Awaitable[object]],
    home: Path,
) -> None:
    """Sign in with the kept account if the home was never signed in, or if its session has expired.

    Only the first sign-in registers the account, so a deleted user stays deleted.
    A user who signed out stays signed out.
    """
    account, sign_in = kept_account(home), load_sign_in(home)
    if account is None:
        return
    if sign_in is None:
        if has_signed_in(home):
            return
    elif not sign_in.expires_at or datetime.fromisoformat(sign_in.expires_at) > datetime.now(UTC):
        return
    try:
        await login(account.user, account.password)
    except TrimaranError as error:
        if error.code != "bad-credentials" or sign_in is not None:
            raise
        # The home's new tracker is closed to strangers. It was given the hash of this password as its first account invite.
        await register(account.user, account.password, account.password)
        await login(account.user, account.password)
